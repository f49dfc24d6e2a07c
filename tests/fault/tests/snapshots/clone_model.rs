//! `clone_is_its_model`: a family of volumes, snapshots and clones is changed at random through
//! NBD, and compared with copies in memory. `SPLINE_SEED` repeats the steps of a run,
//! `SPLINE_ROUNDS` makes it longer.

use anyhow::{Context, ensure};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use spline_fault::operator::list;
use spline_fault::volume_io;
use spline_harness::nbd::{Connection, Kind};
use spline_harness::{Cluster, Export, Tool, rounds, seed, tool};
use std::ops::Range;

const WINDOW: u64 = 256 << 10;
/// Data is written only in windows that begin here: at the start, around the end of a chunk, and
/// around the end of a segment.
const WINDOWS: [u64; 3] = [0, (16 << 20) - WINDOW / 2, (1 << 30) - WINDOW / 2];
/// Most layers that the cluster allows.
const DEPTH_MAX: usize = 8;

#[derive(Clone, Copy, Debug)]
enum Step {
    Cut,
    CloneSnapshot,
    CloneVolume,
    Resize,
    Rollback,
    Flatten,
    DeleteSnapshot,
    DeleteVolume,
}

/// What a volume or a snapshot must contain.
#[derive(Clone)]
struct Model {
    name: String,
    size: u64,
    windows: [Vec<u8>; 3],
    /// It has no more layers than this.
    depth: usize,
}

impl Model {
    /// The parts of the windows that lie in a range, each with its offset.
    fn parts(&mut self, range: Range<u64>) -> impl Iterator<Item = (u64, &mut [u8])> {
        WINDOWS.into_iter().zip(&mut self.windows).filter_map(move |(at, window)| {
            let (start, end) = (range.start.max(at), range.end.min(at + WINDOW));
            (start < end).then(|| (start, &mut window[(start - at) as usize..(end - at) as usize]))
        })
    }

    /// A range in a window, with any alignment.
    fn pick(&self, random: &mut StdRng) -> Range<u64> {
        let window = WINDOWS[random.random_range(0..WINDOWS.partition_point(|at| *at < self.size))];
        let (end, unit) =
            (self.size.min(window + WINDOW), [1, 512, 4096][random.random_range(0..3)]);
        let start = random.random_range(window..end) / unit * unit;
        let most: u64 = [600, 9000, 9000, 100_000][random.random_range(0..4)];
        start..end.min(start + random.random_range(1..most).next_multiple_of(unit))
    }
}

/// An export stays open as long as it can, so that its session has old layers and cached covers.
struct OpenVolume {
    model: Model,
    client: Connection,
    export: Export,
}

impl OpenVolume {
    fn new(cluster: &Cluster, model: Model) -> anyhow::Result<Self> {
        let export = cluster.export(&model.name, false)?;
        let client = export.connect()?;
        ensure!(
            client.size() == model.size,
            "{}: size={} expected={}",
            model.name,
            client.size(),
            model.size
        );
        Ok(Self { model, client, export })
    }

    fn compare(&mut self, range: Range<u64>) -> anyhow::Result<()> {
        for (at, expected) in self.model.parts(range) {
            let name = &self.export.volume;
            let read = self.client.read(at, expected.len() as u32).context(name.clone())?;
            let first = || {
                (at..)
                    .zip(read.iter().zip(&*expected))
                    .find(|(_, (read, expected))| read != expected)
            };
            ensure!(read == *expected, "{name} differs: (offset, (read, expected))={:?}", first());
        }
        Ok(())
    }

    fn write(&mut self, range: Range<u64>, random: &mut StdRng) -> anyhow::Result<()> {
        self.model.parts(range).try_for_each(|(at, data)| {
            random.fill(data);
            self.client.write(at, data)
        })
    }

    fn change(&mut self, random: &mut StdRng) -> anyhow::Result<()> {
        let mut range = self.model.pick(random);
        if let Some(&kind) =
            [Kind::Trim, Kind::WriteZeroes, Kind::WriteZeroesNoHole].get(random.random_range(0..7))
        {
            if kind == Kind::Trim && random.random_ratio(1, 20) {
                // Whole chunks.
                range.start = 0;
            }
            self.client.succeed(kind, range.start, (range.end - range.start) as u32, &[])?;
            self.model.parts(range.clone()).for_each(|(_, data)| data.fill(0));
        } else {
            self.write(range.clone(), random)?;
        }
        self.compare(range)?;
        self.compare(self.model.pick(random))
    }

    /// Compares content and block status, and ends the export.
    fn close(mut self, cluster: &Cluster) -> anyhow::Result<Model> {
        self.compare(0..self.model.size)?;
        let map = Tool::new("nbdinfo").args(["--json", "--map", &self.export.uri()]).json()?;
        for extent in list(&map) {
            let (at, length) =
                extent["offset"].as_u64().zip(extent["length"].as_u64()).context("an extent")?;
            let mut parts = self.model.parts(at..at + length);
            let fits = match extent["type"].as_u64() {
                Some(2 | 3) => parts.all(|(_, data)| *data == vec![0; data.len()]),
                _ => parts.map(|(_, data)| data.len() as u64).sum::<u64>() == length,
            };
            ensure!(fits, "{} has a wrong block status: {extent}", self.export.volume);
        }
        self.client.close()?;
        volume_io::close(cluster, self.export)?;
        Ok(self.model)
    }
}

struct Family<'a> {
    cluster: &'a Cluster,
    random: StdRng,
    volumes: Vec<OpenVolume>,
    snapshots: Vec<Model>,
    names: usize,
}

impl Family<'_> {
    fn spline(&self, arguments: &[&str]) -> anyhow::Result<()> {
        println!("spline {}", arguments.join(" "));
        self.cluster.spline(arguments).map(drop)
    }

    /// A larger size, which mostly ends inside a block and a window.
    fn grown(&mut self, size: u64) -> u64 {
        let base = if self.random.random_ratio(1, 5) { size.max(WINDOWS[2]) } else { size };
        base + 512 * self.random.random_range(1..200)
    }

    fn add_clone(&mut self, source: Model) -> anyhow::Result<()> {
        if source.depth < DEPTH_MAX {
            let size = if self.random.random() { self.grown(source.size) } else { source.size };
            let name = format!("v{}", self.names);
            self.spline(&["clone", &source.name, &name, "--size", &size.to_string()])?;
            self.volumes.push(OpenVolume::new(
                self.cluster,
                Model { name, size, depth: source.depth + 1, ..source },
            )?);
        }
        Ok(())
    }

    fn flatten(&mut self, at: usize) -> anyhow::Result<()> {
        let (volume, random) = (&mut self.volumes[at], &mut self.random);
        println!("spline flatten {}", volume.model.name);
        let mut command = self.cluster.command(&["flatten", &volume.model.name])?;
        let flatten = std::thread::spawn(move || tool::run(&mut command));
        (0..20).try_for_each(|_| volume.change(random))?;
        flatten.join().expect("no panic")?;
        volume.model.depth = 0;
        Ok(())
    }

    /// Takes a step with the volume `at` this place, if it is possible. Then changes and compares
    /// all volumes.
    fn step(&mut self, step: Step, at: usize) -> anyhow::Result<()> {
        self.names += 1;
        let model = self.volumes[at].model.clone();
        let own = format!("{}@", model.name);

        match step {
            Step::Cut => {
                let name = format!("{own}s{}", self.names);
                self.spline(&["snapshot", "create", &name])?;
                self.snapshots.push(Model { name, ..model });
            }
            Step::CloneSnapshot => {
                let Some(source) = self.snapshots.choose(&mut self.random) else { return Ok(()) };
                self.add_clone(source.clone())?;
            }
            Step::CloneVolume => self.add_clone(model)?,
            Step::Resize => {
                let size = self.grown(model.size);
                self.volumes.remove(at).close(self.cluster)?;
                self.spline(&["volume", "resize", &model.name, &size.to_string()])?;
                self.volumes.insert(at, OpenVolume::new(self.cluster, Model { size, ..model })?);
            }
            Step::Rollback => {
                let snapshots: Vec<_> =
                    self.snapshots.iter().filter(|it| it.name.starts_with(&own)).collect();
                let Some(&snapshot) = snapshots.choose(&mut self.random) else { return Ok(()) };
                let Model { name, size, .. } = self.volumes.remove(at).close(self.cluster)?;
                self.spline(&["snapshot", "rollback", &snapshot.name])?;
                self.volumes.insert(
                    at,
                    OpenVolume::new(self.cluster, Model { name, size, ..snapshot.clone() })?,
                );
            }
            Step::Flatten => self.flatten(at)?,
            Step::DeleteSnapshot if !self.snapshots.is_empty() => {
                let snapshot =
                    self.snapshots.remove(self.random.random_range(0..self.snapshots.len()));
                self.spline(&[
                    "snapshot",
                    "rm",
                    &OpenVolume::new(self.cluster, snapshot)?.close(self.cluster)?.name,
                ])?;
            }
            Step::DeleteVolume if self.volumes.len() > 2 => {
                self.volumes.remove(at).close(self.cluster)?;
                self.spline(&["volume", "rm", &model.name, "--snapshots", "delete", "--yes"])?;
                self.snapshots.retain(|it| !it.name.starts_with(&own));
            }
            Step::DeleteSnapshot | Step::DeleteVolume => return Ok(()),
        }

        self.volumes.iter_mut().try_for_each(|volume| {
            (0..4).try_for_each(|_| volume.change(&mut self.random))?;
            volume.compare(0..volume.model.size)
        })
    }
}

fn run(cluster: &Cluster, seed: u64) -> anyhow::Result<()> {
    use Step::*;
    let (mut random, size) = (StdRng::seed_from_u64(seed), WINDOWS[1] + 201 * 512);
    cluster.create_volume("v0", &size.to_string())?;
    let windows = WINDOWS.map(|_| vec![0; WINDOW as usize]);
    let mut first =
        OpenVolume::new(cluster, Model { name: "v0".to_owned(), size, windows, depth: 0 })?;
    first.write(0..size, &mut random)?;
    let mut family =
        Family { cluster, random, volumes: vec![first], snapshots: Vec::new(), names: 0 };

    // Each run has a chain, and a rollback that brings layers back.
    for step in [Cut, CloneSnapshot, Resize, CloneVolume, Cut, Flatten, Rollback] {
        family.step(step, family.volumes.len() - 1)?;
    }
    let mut steps = [
        Cut,
        Cut,
        CloneSnapshot,
        CloneVolume,
        Resize,
        Rollback,
        Flatten,
        DeleteSnapshot,
        DeleteVolume,
        DeleteVolume,
    ];
    for _ in 0..rounds(1) {
        steps.shuffle(&mut family.random);
        for step in steps {
            let at = family.random.random_range(0..family.volumes.len());
            family.step(step, at).with_context(|| format!("step={step:?}"))?;
        }
    }

    let snapshots = family.snapshots.into_iter().map(|snapshot| OpenVolume::new(cluster, snapshot));
    family
        .volumes
        .into_iter()
        .map(Ok)
        .chain(snapshots)
        .try_for_each(|open| open?.close(cluster).map(drop))
}

/// For each change, the simulation checks clones under faults.
mod soak {
    use super::*;

    #[test]
    fn clone_is_its_model() -> anyhow::Result<()> {
        let (cluster, seed) = (volume_io::start()?, seed()?);
        let _worker = cluster.start_worker("")?;
        println!("SPLINE_SEED={seed}");
        run(&cluster, seed).with_context(|| format!("SPLINE_SEED={seed}\n{}", cluster.logs()))
    }
}
