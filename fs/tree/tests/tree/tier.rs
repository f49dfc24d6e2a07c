//! The rows of a tier, with changes between all steps that a file server makes.

use crate::calls::*;
use crate::fixture::*;
use crate::model::Model;
use crate::strategies::*;
use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use spline_files::limits::BLOCK_BYTES;
use spline_files::*;
use spline_tree::*;

const ALL: usize = usize::MAX;

#[derive(Clone, Copy, Debug)]
enum Work {
    Pack,
    Upload,
    Abandon,
    Evict,
    Download,
    Cache,
    Compact,
    DropCached,
    Delete,
    Clean,
}

/// What a file server holds in memory between its steps.
#[derive(Default)]
struct Server {
    objects: u64,
    packed: Vec<(ObjectId, Vec<u8>)>,
    downloaded: Vec<(ColdExtent, Bytes)>,
}

impl Fixture {
    fn tier<T>(&mut self, call: impl FnOnce(&mut Tier) -> Result<T, Error>) -> T {
        self.run(|tree| call(&mut tree.tier())).unwrap()
    }

    fn begin_tier(&mut self) {
        let place = TierPlace { store: "s".into(), folder: "c/tier-1".into() };
        let settings = TierSettings { place, after_seconds: 5, keep_seconds: 6, is_on: true };
        self.tier(|tier| tier.configure(settings));
        while self.tier(|tier| tier.queue_older_data(7)) {}
    }

    fn regions(&mut self) -> Vec<Region> {
        let first = self.tier(|tier| tier.oldest(Region::default()));
        std::iter::successors(first, |it| self.tier(|tier| tier.oldest(it.successor()))).collect()
    }

    fn stored_extents(&mut self) -> Vec<ColdExtent> {
        let ids = Vec::from_iter(self.store.keys().copied());
        ids.into_iter().flat_map(|id| self.tier(|tier| tier.extents_in(id, 0, ALL))).collect()
    }

    fn tier_usage(&mut self) -> TierUsage {
        self.tier(|tier| tier.usage()).unwrap()
    }
}

impl Server {
    fn begin_object(&mut self, fs: &mut Fixture) -> ObjectId {
        self.objects += 1;
        let name = ObjectName { version: 1, owner: 2, era: 3, id: ObjectId(self.objects) };
        fs.tier(|tier| tier.begin(name));
        name.id
    }

    fn upload(fs: &mut Fixture, id: ObjectId, data: Vec<u8>) {
        fs.tier(|tier| tier.mark_uploaded(id, data.len() as u64));
        fs.store.insert(id, data.into());
    }

    fn pack(&mut self, fs: &mut Fixture) {
        let (id, mut data) = (self.begin_object(fs), Vec::new());
        for region in fs.regions() {
            let mut next = Some(region.range().start);
            while let Some(start) = next {
                let range = FileRange { ino: region.ino, range: start..region.range().end };
                let packed = fs.tier(|tier| tier.pack(range, id, data.len() as u64));
                data.extend(fs.execute(packed.plan));
                next = packed.rest;
            }
        }
        self.packed.push((id, data));
    }

    fn compact(&mut self, fs: &mut Fixture) {
        let (id, parts) = (self.begin_object(fs), std::mem::take(&mut self.downloaded));
        Self::upload(fs, id, parts.iter().flat_map(|(_, data)| data.to_vec()).collect());

        let mut offset = 0;
        for (whole, _) in parts {
            let mut next = Some(whole);
            while let Some(it) = next {
                next = fs.tier(|tier| tier.relocate(it, id, offset + it.start - whole.start));
            }
            offset += whole.length();
        }
        while fs.tier(|tier| tier.complete(id)) {}
    }

    fn work(&mut self, fs: &mut Fixture, work: Work) {
        match work {
            Work::Pack => self.pack(fs),
            Work::Upload | Work::Abandon => {
                let Some((id, data)) = self.packed.pop() else { return };
                if let Work::Upload = work {
                    Self::upload(fs, id, data);
                }
                while fs.tier(|tier| tier.complete(id)) {}
            }
            Work::Evict => {
                for region in fs.regions() {
                    let mut next = Some(region.range().start);
                    while let Some(offset) = next {
                        next = fs.tier(|tier| tier.evict(region, offset));
                    }
                }
            }
            Work::Download => {
                let extents = fs.stored_extents().into_iter();
                self.downloaded = extents.map(|it| (it, fs.download(it))).collect();
            }
            Work::Cache => {
                for (whole, data) in std::mem::take(&mut self.downloaded) {
                    let mut next = Some(whole);
                    while let Some(it) = next {
                        let data = data.slice((it.start - whole.start) as usize..);
                        next = fs.tier(|tier| tier.cache(it, &data, 8));
                    }
                }
            }
            Work::Compact => self.compact(fs),
            Work::DropCached => {
                for extent in fs.stored_extents() {
                    fs.tier(|tier| tier.drop_cached(extent));
                }
            }
            Work::Delete => {
                for it in fs.tier(|tier| tier.objects(ObjectClass::Unused, ObjectId(0), ALL)) {
                    fs.tier(|tier| tier.remove(it.name.id));
                    fs.store.remove(&it.name.id);
                }
            }
            Work::Clean => fs.clean(),
        }
    }

    fn run(&mut self, fs: &mut Fixture, works: &[Work]) {
        works.iter().for_each(|work| self.work(fs, *work));
    }
}

const TO_STORE: &[Work] = &[Work::Pack, Work::Upload, Work::Evict];
const BACK: &[Work] = &[Work::Download, Work::Cache, Work::Clean, Work::DropCached, Work::Delete];

#[derive(Clone, Debug)]
enum Step {
    Change(Change),
    Work(&'static [Work]),
}

fn step() -> impl Strategy<Value = Step> {
    use Work::*;
    let works: &[&[Work]] = &[
        TO_STORE,
        TO_STORE,
        &[Pack],
        &[Upload],
        &[Abandon],
        &[Evict],
        &[Download],
        &[Download],
        &[Cache],
        &[Compact],
        &[DropCached],
        &[Delete],
        &[Clean],
    ];
    prop_oneof![
        9 => data_change(small(), small()).prop_map(Step::Change),
        1 => name_change().prop_map(Step::Change),
        10 => select(works.to_vec()).prop_map(Step::Work),
    ]
}

proptest! {
    #![proptest_config(crate::properties::config())]

    #[test]
    fn no_step_of_a_tier_changes_a_file_and_all_data_comes_back(steps in vec(step(), 1..60)) {
        let (mut fs, mut model, mut server) = (Fixture::new(), Model::new(), Server::default());
        fs.begin_tier();
        for step in prelude().map(Step::Change).into_iter().chain(steps) {
            match step {
                Step::Change(change) => assert_eq!(model.change(&change), fs.change(change).map(drop)),
                Step::Work(works) => server.run(&mut fs, works),
            }
            if fs.run(|tree| tree.orphans(Ino(0), 1)).unwrap().is_empty() {
                model.clean();
            }
            model.assert_equals(&mut fs);
        }

        while !server.packed.is_empty() {
            server.work(&mut fs, Work::Abandon);
        }
        server.run(&mut fs, BACK);
        while fs.tier(|tier| tier.forget()) {}
        model.clean();
        model.assert_equals(&mut fs);
        assert!(fs.store.is_empty() && fs.tier(|tier| tier.state()).is_none());
    }
}

#[test]
fn cold_data_takes_no_space_but_counts_for_its_file_and_its_quota() {
    let (mut fs, mut server) = (Fixture::large(), Server::default());
    let directory = fs.limited("q", Some(8 * BLOCK_BYTES), None);
    let (ino, free_bytes) = (fs.make(directory, "f", FileType::Regular), fs.free_bytes());
    fs.apply(write(ino, 0, vec![1; 8 * BLOCK]));
    fs.begin_tier();
    let before = fs.stat(ino);

    server.run(&mut fs, &[TO_STORE, &[Work::Clean]].concat());

    let usage = fs.tier_usage();
    assert_eq!((usage.hot_bytes, usage.cold_bytes, usage.objects), (0, 8 * BLOCK_BYTES, 1));
    assert!(fs.free_bytes() + MIB > free_bytes && fs.regions().is_empty());
    assert_eq!(fs.stat(ino), before);
    assert_eq!(
        fs.query(Query::Seek { ino, offset: 0, finds_hole: true }),
        Ok(Value::Offset(before.size))
    );
    assert_eq!(fs.change(write(ino, before.size, "x")), Err(Errno::QuotaExceeded));
    let Ok(Value::Usage(statfs)) = fs.query(Query::Usage(ROOT)) else { panic!("no usage") };
    assert!(statfs.free_bytes > 1 << 50);

    // At its limit it may still be overwritten.
    fs.apply(write(ino, 9, "x"));
    fs.apply(write(ino, 0, vec![2; BLOCK + 100]));
    fs.apply(write(ino, 0, vec![2; 5 * BLOCK]));
    assert_eq!(fs.tier_usage().dead_bytes, 5 * BLOCK_BYTES);
    assert_eq!(fs.tier(|tier| tier.objects(ObjectClass::Sparse, ObjectId(0), ALL)).len(), 1);
    fs.assert_whole();
}

#[test]
fn a_file_with_very_many_cold_extents_is_changed_in_bounded_steps() {
    let (mut fs, mut server) = (Fixture::large(), Server::default());
    fs.begin_tier();
    let ino = fs.fragmented("f", 1400);
    let data = fs.read(ino, 0, MIB as u32).unwrap();
    server.run(&mut fs, TO_STORE);
    assert!(fs.read(ino, 0, MIB as u32).unwrap() == data);

    fs.apply(punch(ino, 0, 3 * MIB));
    fs.apply(truncate(ino, 1));
    fs.apply(truncate(ino, 8 * MIB));
    assert!(fs.read(ino, 4 * MIB, MIB as u32).unwrap().iter().all(|byte| *byte == 0));
    server.run(&mut fs, &[Work::Clean, Work::Delete]);
    assert!(fs.store.is_empty());
    fs.assert_whole();
}

/// With an object in each stage, a death, cold and cached extents, and hot data.
pub(crate) fn sample() -> Fixture {
    let (mut fs, mut server) = (Fixture::new(), Server::default());
    fs.begin_tier();
    let ino = fs.file("f");
    fs.apply(write(ino, 0, vec![1; 3 * BLOCK]));
    server.run(&mut fs, TO_STORE);
    fs.apply(write(ino, 0, vec![2; 2 * BLOCK + 1]));
    server.work(&mut fs, Work::Pack);

    let filling = server.begin_object(&mut fs);
    Server::upload(&mut fs, filling, vec![3]);
    let (name, history) =
        (ObjectName { id: ObjectId(9), ..Default::default() }, History { owner: 2, generation: 4 });
    fs.tier(|tier| tier.add_listed(name, 10));
    fs.tier(|tier| tier.set_death(name.id, Death { history, era: 11, seconds: 12 }));
    fs.tier(|tier| tier.set_history(history, 13));
    fs.assert_whole();
    fs
}

#[test]
fn a_backup_needs_the_objects_of_files_and_an_older_one_those_that_died_after_it() {
    let (mut fs, mut server) = (Fixture::large(), Server::default());
    fs.begin_tier();
    fs.tier(|tier| tier.set_history(History { owner: 2, generation: 0 }, 0));
    let inos = ["dead", "cold", "cached"].map(|name| {
        let ino = fs.make(ROOT, name, FileType::Regular);
        fs.apply(write(ino, 0, vec![1; BLOCK]));
        server.run(&mut fs, if name == "cached" { &TO_STORE[..2] } else { TO_STORE });
        ino
    });
    server.work(&mut fs, Work::Pack);
    fs.apply(write(inos[0], 0, vec![2; BLOCK]));
    let death = Death { history: History::default(), era: 5, seconds: 0 };
    fs.tier(|tier| tier.set_death(ObjectId(1), death));

    let mut needed = |from, era| {
        let found = fs.tier(|tier| tier.needed_objects(from, era));
        assert_eq!((&*found.folder, found.next), ("c/tier-1", None));
        Vec::from_iter(found.objects.iter().map(|it| (it.id, it.is_dispensable)))
    };
    assert_eq!(needed(0, None), [(2, false), (3, true)]);
    assert_eq!(needed(3, None), [(3, true)]);
    assert_eq!(needed(0, Some(4)), [(1, false), (2, false), (3, false)]);
    assert_eq!(needed(0, Some(5)), [(2, false), (3, false)]);
    assert!(needed(0, Some(2)).is_empty());
}
