//! `backup_restores` with real workers, and a real S3 server behind a faulty proxy.

use anyhow::{Context, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_fault::{eventually, retry, volume_io};
use spline_harness::s3::{BUCKET, Fault, Proxy, SECRET_KEY, Server, keys};
use spline_harness::{Cluster, Process, ensure_error, rounds, seed, wait_calmly, wait_until};
use std::collections::BTreeMap;

const EIGHTH: usize = 2 << 20;
/// Tests write and compare so many bytes at the start of each segment.
const WINDOW: usize = 4 * EIGHTH;

/// The windows of a volume.
type Content = Vec<Vec<u8>>;

struct Fixture {
    cluster: Cluster,
    proxy: Proxy,
    _server: Server,
    dice: StdRng,
    volumes: BTreeMap<&'static str, Content>,
    /// The backups that must count.
    backups: BTreeMap<String, Content>,
}

impl Fixture {
    /// With the store `s3a`, and one worker.
    fn start() -> anyhow::Result<(Self, Process)> {
        let (server, seed) = (Server::start()?, seed()?);
        println!("SPLINE_SEED={seed}");
        let (cluster, proxy, dice) =
            (volume_io::start()?, Proxy::start(server.address)?, StdRng::seed_from_u64(seed));
        let mut fixture = Self {
            cluster,
            proxy,
            _server: server,
            dice,
            volumes: BTreeMap::new(),
            backups: BTreeMap::new(),
        };
        let worker = fixture.worker(1)?;
        retry("the store to be added", || fixture.add_store("s3a"))?;
        fixture.proxy.begin_faults(fixture.dice.random());
        Ok((fixture, worker))
    }

    fn worker(&self, tasks: u32) -> anyhow::Result<Process> {
        self.cluster.start_worker(&format!(
            "tasks = {tasks}\n{}{}",
            keys("s3a", SECRET_KEY),
            keys("mistyped", "wrong")
        ))
    }

    fn spline(&self, command: &str) -> anyhow::Result<Value> {
        self.cluster.run(command)
    }

    fn add_store(&self, name: &str) -> anyhow::Result<Value> {
        self.spline(&format!(
            "backup store add {name} s3://{BUCKET}/env=prod/{name} --endpoint http://{}",
            self.proxy.address
        ))
    }

    /// Makes a volume with data in each eighth of its windows.
    fn create(&mut self, volume: &'static str, segments: usize) -> anyhow::Result<()> {
        self.cluster
            .create_volume(volume, &format!("{}M", (segments - 1) * 1024 + (WINDOW >> 20)))?;
        self.volumes.insert(volume, vec![vec![0; WINDOW]; segments]);
        self.change(volume, &[0, 1, 2, 3])
    }

    fn change(&mut self, volume: &str, eighths: &[usize]) -> anyhow::Result<()> {
        let export = self.cluster.export(volume, false)?;
        let mut client = export.connect()?;
        for (segment, window) in
            self.volumes.get_mut(volume).context("no volume")?.iter_mut().enumerate()
        {
            for eighth in eighths {
                let offset = eighth * EIGHTH + self.dice.random_range(0..256) * 4096;
                let data = &mut window[offset..][..128 << 10];
                self.dice.fill(data);
                client.write(((segment << 30) + offset) as u64, data)?;
            }
        }
        client.close()?;
        volume_io::close(&self.cluster, export)
    }

    /// Returns the ids of the backup and of its task.
    fn begin(&mut self, volume: &str) -> anyhow::Result<(String, u64)> {
        let begun = self.spline(&format!("backup create {volume} --to s3a --no-wait"))?;
        let id = begun["id"].as_str().context("no id")?;
        self.backups.insert(id.into(), self.volumes[volume].clone());
        Ok((id.into(), begun["task"].as_u64().context("no task")?))
    }

    fn wait(&self, task: u64) -> anyhow::Result<Value> {
        self.spline(&format!("task wait {task}"))
    }

    fn delete_and_sweep(&mut self, id: &str) -> anyhow::Result<()> {
        self.backups.remove(id);
        self.spline(&format!("backup rm {id} --yes"))?;
        self.spline("backup sweep").map(drop)
    }

    /// Restores every backup that counts. There must be no others.
    fn restore_all(&mut self) -> anyhow::Result<()> {
        let listed = self.spline("backup ls")?;
        let kept: Vec<_> = listed
            .as_array()
            .context("no list")?
            .iter()
            .filter(|one| one["deleted"] == false)
            .collect();
        ensure!(
            kept.len() == self.backups.len() && kept.iter().all(|one| one["damaged_objects"] == 0),
            "{listed}"
        );

        for ((id, content), how) in self.backups.iter().zip(["--lazy", "--wait"].iter().cycle()) {
            let volume = format!("restored-{}", self.dice.random::<u32>());
            self.spline(&format!("backup restore {id} {volume} {how}"))?;
            let export = self.cluster.export(&volume, true)?;
            let mut client = export.connect()?;
            for (segment, window) in (0..).zip(content) {
                let read = client.read(segment << 30, WINDOW as u32)?;
                ensure!(read == *window, "backup_restores: backup={id} segment={segment} {how}");
            }
            client.close()?;
            volume_io::close(&self.cluster, export)?;
            self.spline(&format!("volume rm {volume} --yes"))?;
        }
        Ok(())
    }

    /// Faults that outlast a few repetitions neither hide backups nor damage them, and refusals
    /// name their cause.
    fn meet_lasting_faults(&self, id: &str) -> anyhow::Result<()> {
        let (list, verify) =
            (|| self.spline("backup ls"), || self.spline(&format!("backup verify {id}")));
        let listed = wait_until("the pins of deleted volumes to go", RECOVERY_LIMIT, || {
            let is_unpinned = |backup: &Value| backup["pins"] == Value::Array(Vec::new());
            Ok(Some(list()?)
                .filter(|listed| listed.as_array().is_some_and(|all| all.iter().all(is_unpinned))))
        })?;
        for fault in [Fault::Page, Fault::Unfinished] {
            assert_eq!(self.proxy.during(fault, "?", 4, list)?, listed, "{fault:?}");
        }
        for fault in [Fault::Away, Fault::Page] {
            self.proxy.during(fault, "/s/", 4, verify)?;
        }

        let remove = || self.spline(&format!("backup rm {id} --yes"));
        for (refusal, words) in [
            (self.proxy.during(Fault::Archived, "/b/", usize::MAX, verify), "archive"),
            (self.proxy.during(Fault::Denied, "", usize::MAX, remove), "denies writes"),
            (
                self.proxy.during(Fault::Full, "", usize::MAX, || {
                    self.spline("backup create vm1 --to s3a")
                }),
                "is full",
            ),
        ] {
            ensure_error(refusal, words)?;
        }
        Ok(())
    }

    fn delete_all(&mut self) -> anyhow::Result<()> {
        while let Some((id, _)) = self.backups.pop_first() {
            self.spline(&format!("backup rm {id} --yes"))?;
        }
        wait_calmly("only marks of deletion to be left", RECOVERY_LIMIT, || {
            self.spline("backup sweep")?;
            let kept = self.proxy.objects("/x/") + self.proxy.objects("/store.id");
            Ok((self.proxy.objects("/") == kept).then_some(()))
        })
    }
}

#[test]
fn backups_restore_though_the_store_lies_and_their_bases_are_deleted() -> anyhow::Result<()> {
    let (mut fixture, _first) = Fixture::start()?;
    let _second = fixture.worker(2)?;
    fixture.create("vm1", 1)?;
    let (mut base, task) = fixture.begin("vm1")?;
    fixture.wait(task)?;

    for round in 0..rounds(2) {
        fixture.change("vm1", &[round % 4])?;
        // The base goes before the manifest arrives, or before the pin does.
        let (pattern, builds_on) = [("/b/", base.as_str()), ("-backup-", "")][round % 2];
        fixture.proxy.hold("PUT", pattern);
        let (id, task) = fixture.begin("vm1")?;
        let put = fixture.proxy.held()?;
        fixture.delete_and_sweep(&base)?;
        drop(put);
        let task = fixture.wait(task)?;
        ensure!(task["outcome"]["base"] == builds_on, "{task}");
        fixture.spline("backup sweep")?;
        fixture.restore_all()?;
        base = id;
    }

    fixture.spline("backup verify")?;
    assert_eq!(fixture.proxy.end_faults()?, [], "faults that never happened");
    fixture.meet_lasting_faults(&base)?;

    ensure_error(fixture.add_store("mistyped"), "check the keys")?;
    fixture.delete_all()
}

#[test]
fn backups_restore_after_one_worker_is_killed_and_one_suspended() -> anyhow::Result<()> {
    let (mut fixture, mut killed) = Fixture::start()?;
    fixture.create("large", 2)?;
    fixture.create("small", 1)?;
    let (base, task) = fixture.begin("small")?;
    fixture.wait(task)?;
    fixture.change("small", &[1])?;

    // One worker stops in the second segment, the other with its manifest under way. Each has room
    // for one task.
    fixture.proxy.hold("PUT", "-1-0 ");
    let (large, large_task) = fixture.begin("large")?;
    let data = fixture.proxy.held()?;
    let lists = format!("/s/{large}/");
    eventually("the first list", || Ok(fixture.proxy.objects(&lists) == 1))?;
    let mut suspended = fixture.worker(1)?;
    fixture.proxy.hold("PUT", "/b/");
    let (small, small_task) = fixture.begin("small")?;
    let manifest = fixture.proxy.held()?;
    killed.kill9()?;
    suspended.stop()?;

    let _third = fixture.worker(2)?;
    fixture.delete_and_sweep(&base)?;
    let (large_task, small_task) = (fixture.wait(large_task)?, fixture.wait(small_task)?);
    ensure!(large_task["attempt"] == 2 && small_task["attempt"] == 2, "{large_task} {small_task}");
    ensure!(
        large_task["progress"]["read_bytes"] == WINDOW,
        "the first segment was read again: {large_task}"
    );
    fixture.spline("backup sweep")?;

    // The manifest that arrives now names objects of the deleted base.
    drop((data, manifest));
    suspended.cont()?;
    let manifests = format!("/b/{small}");
    eventually("the late manifest", || Ok(fixture.proxy.objects(&manifests) == 2))?;
    fixture.change("small", &[2])?;
    let (_, task) = fixture.begin("small")?;
    ensure!(fixture.wait(task)?["outcome"]["base"] == *small);
    fixture.spline("backup sweep")?;
    fixture.restore_all()?;
    suspended.assert_running()?;
    fixture.proxy.end_faults()?;
    fixture.delete_all()
}
