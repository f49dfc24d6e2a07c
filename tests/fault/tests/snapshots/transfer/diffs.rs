//! Diffs: those made here record by record, and those that Ceph's own `rbd` writes and reads.

use super::{begin, compare, end};
use anyhow::ensure;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use serde_json::Value;
use spline_fault::shell::{Shell, ensure_refusal};
use spline_fault::volume_io;
use spline_harness::nbd::Kind;
use spline_harness::{Ceph, rounds, seed};
use std::ops::Range;

const MIB: usize = 1 << 20;

/// A volume that gets diffs, and the content that it must have after the newest.
struct Follower {
    sh: Shell,
    model: Vec<u8>,
}

impl Follower {
    /// Writes the file `diff`. Each record fills its range with one byte.
    fn diff(
        &mut self,
        [from, to]: [&str; 2],
        size: usize,
        records: &[(Range<usize>, u8)],
    ) -> anyhow::Result<Vec<u8>> {
        let mut bytes = b"rbd diff v1\n".to_vec();
        for (tag, name) in
            [(b"f", from), (b"t", to)].into_iter().filter(|(_, name)| !name.is_empty())
        {
            bytes.extend([&tag[..], &(name.len() as u32).to_le_bytes(), name.as_bytes()].concat());
        }
        bytes.extend([&b"s"[..], &size.to_le_bytes()].concat());
        self.model.resize(size, 0);
        for (range, byte) in records {
            let data = vec![*byte; range.len()];
            self.model[range.clone()].copy_from_slice(&data);
            let (tag, data) = if *byte == 0 { (b"z", &[][..]) } else { (b"w", &data[..]) };
            bytes.extend(
                [&tag[..], &range.start.to_le_bytes(), &range.len().to_le_bytes(), data].concat(),
            );
        }
        bytes.push(b'e');
        std::fs::write(self.sh.0.dir().join("model"), &self.model)?;
        std::fs::write(self.sh.0.dir().join("diff"), &bytes)?;
        Ok(bytes)
    }

    /// Loads the diff twice, and checks the result.
    fn load(&self, result: &str) -> anyhow::Result<()> {
        for existed in [false, true] {
            assert_eq!(self.sh.json("volume load diff vm1")?["existed"], existed, "{result}");
        }
        compare(&self.sh, result, "model")
    }
}

#[test]
fn records_keep_their_order_and_chains_their_content() -> anyhow::Result<()> {
    let (mut it, seed) = (Follower { sh: Shell(volume_io::start()?), model: Vec::new() }, seed()?);
    println!("seed={seed}");
    let (mut random, mut from) = (StdRng::seed_from_u64(seed), String::new());

    for round in 0..rounds(3) {
        // Around the border of two chunks. The image grows, then loses its second chunk.
        let (size, to) =
            ([16 * MIB + 100_001, 17 * MIB, 16 * MIB - 7][round % 3], format!("s{round}"));
        let mut record = |_| {
            let start = random.random_range(size - 300_000..size);
            (start..size.min(start + (1 << random.random_range(0..18))), random.random_range(0..5))
        };
        let diff = it.diff([&from, &to], size, &(0..40).map(&mut record).collect::<Vec<_>>())?;
        let part = &diff[..random.random_range(12..diff.len())];
        ensure_refusal(
            &begin(&it.sh, "volume load - vm1", part)?.wait_with_output()?,
            1,
            "breaks off",
        )?;
        it.load(&format!("vm1@{to}"))?;
        let since = if from.is_empty() { String::new() } else { format!("--from {from}") };
        it.sh.script(&format!(
            "spline volume save vm1@{to} - --format rbd-diff {since} | spline volume load - copy"
        ))?;
        compare(&it.sh, &format!("copy@{to}"), "model")?;
        if !from.is_empty() {
            it.diff([&from, &to], size, &[])?;
            it.sh.refuses("volume load diff vm1", 3, "is not what this would make")?;
        }
        from = to;
    }
    Ok(())
}

#[test]
fn a_diff_goes_on_after_its_own_writes_and_no_others() -> anyhow::Result<()> {
    let mut it = Follower { sh: Shell(volume_io::start()?), model: Vec::new() };
    it.diff(["", "a"], MIB, &[(0..MIB, 1)])?;
    it.load("vm1@a")?;
    let records: Vec<_> =
        (0..100).map(|at| (at * 15_000..at * 15_000 + 3001, at as u8 % 4)).collect();
    let (diff, sh) = (it.diff(["a", "b"], 2 * MIB, &records)?, &it.sh);
    sh.refuses("volume load diff other", 4, "other@a")?;
    let export = sh.0.export("vm1", false)?;
    sh.refuses("volume load diff vm1", 5, "volume is open")?;
    volume_io::close(&sh.0, export)?;

    let broken = begin(sh, "volume load - vm1", &diff[..diff.len() / 4])?.wait_with_output()?;
    ensure_refusal(&broken, 1, "load it again")?;
    assert_eq!(sh.json("volume info vm1")?["health"], "incomplete");
    for line in ["snapshot create vm1@half", "clone vm1 half", "volume save vm1 half"] {
        sh.refuses(line, 1, "snapshot rollback vm1@a")?;
    }
    sh.script("spline snapshot rollback vm1@a --yes")?;

    // A guest changes a byte: in two records, and beside them.
    for offset in [30_000, 900_000, 33_001] {
        let mut content = volume_io::content(&sh.0, "vm1")?;
        let before = std::mem::replace(&mut content[offset], 9);
        volume_io::write(&sh.0, "vm1", offset as u64, &[9])?;
        sh.refuses("volume load diff vm1", 3, "snapshot rollback vm1@a")?;
        ensure!(
            volume_io::content(&sh.0, "vm1")? == content,
            "a refused diff has written: offset={offset}"
        );
        volume_io::write(&sh.0, "vm1", offset as u64, &[before])?;
    }
    for (signal, quarters) in [(Signal::INT, 2), (Signal::KILL, 3)] {
        let load = begin(sh, "volume load - vm1", &diff[..diff.len() * quarters / 4])?;
        sh.until("volume info vm1", |volume| {
            !volume["session"].is_null() && volume["overwrite"]["snapshot"] == "vm1@a"
        })?;
        if signal == Signal::INT {
            sh.refuses("volume load diff vm1", 5, "by=load:")?;
        }
        ensure!(!end(load, signal)?.status.success());
        assert_eq!(sh.names("snap ls vm1")?, "a");
    }
    it.load("vm1@b")?;

    it.diff(["b", ""], 2 * MIB, &[(5..6, 8)])?;
    it.load("vm1")?;
    // The older diff does not undo that.
    ensure!(begin(&it.sh, "volume load - vm1", &diff)?.wait_with_output()?.status.success());
    compare(&it.sh, "vm1", "model")?;
    assert_eq!(it.sh.json("volume save vm1 small --from b")?["data_bytes"], 4096);
    for names in [["a", "b"], ["", "a"], ["", "c"]] {
        it.diff(names, MIB, &[(0..1, 7)])?;
        it.sh.refuses("volume load diff vm1", 3, "exists")?;
    }
    assert_eq!(it.sh.names("snap ls vm1")?, "a b");
    it.sh.script("spline volume rm vm1 -y --snapshots keep; spline volume create vm1 1M")?;
    it.diff(["", "a"], MIB, &[(0..MIB, 1)])?;
    it.sh.refuses("volume load diff vm1", 3, "deleted volume")
}

/// The offsets and lengths that `snapshot diff` lists, and whether they are coarse.
fn listed(sh: &Shell, name: &str, from: &str) -> anyhow::Result<(Vec<[u64; 2]>, bool)> {
    let diff = sh.json(&format!("snapshot diff {name} --from {from}"))?;
    let numbers = |range: &Value| ["offset", "length"].map(|it| range[it].as_u64().unwrap_or(0));
    let ranges: Vec<_> = diff["ranges"].as_array().into_iter().flatten().map(numbers).collect();
    ensure!(
        diff["changed_bytes"] == ranges.iter().map(|[_, length]| length).sum::<u64>(),
        "{diff}"
    );
    Ok((ranges, diff["coarse"] == true))
}

#[test]
fn diffs_name_the_written_blocks_of_volumes_and_clones() -> anyhow::Result<()> {
    const FAR: u64 = 40 << 30;
    const BORDER: u64 = 16 << 20;
    let mut sh = Shell(volume_io::start()?);
    sh.script("spline volume create vm1 50G")?;
    volume_io::write(&sh.0, "vm1", BORDER - (1 << 20), &vec![1; 2 * MIB])?;
    sh.script(
        "spline snapshot create vm1@a; spline clone vm1@a vm2; spline snapshot create vm2@a",
    )?;

    for volume in ["vm1", "vm2"] {
        let export = sh.0.export(volume, false)?;
        let mut client = export.connect()?;
        client.succeed(Kind::Write, BORDER - 512, 1024, &[2; 1024])?;
        sh.json(&format!("snapshot create {volume}@gone"))?;
        client.succeed(Kind::Trim, BORDER + 65_536, 8192, &[])?;
        client.succeed(Kind::Write, FAR, 512, &[3; 512])?;
        sh.script(&format!("spline snapshot create {volume}@b; spline snapshot rm {volume}@gone"))?;
        client.close()?;
        volume_io::close(&sh.0, export)?;
    }

    // Also from other leaders, which have read the change bits from their disks.
    sh.0.restart_all()?;
    sh.0.wait_until_led()?;
    let written = vec![[BORDER - 4096, 8192], [BORDER + 65_536, 8192], [FAR, 4096]];
    for volume in ["vm1", "vm2"] {
        assert_eq!(listed(&sh, &format!("{volume}@b"), "a")?, (written.clone(), false), "{volume}");
    }
    assert!(
        sh.script("spline snapshot diff vm1@b --from vm1@a")?
            .contains("20 KiB of 50 GiB changed, in 3 ranges")
    );

    let reads = |sh: &Shell| sh.0.metric_of_all("spline_chunkserver_requests_total{op=\"read\"");
    let before = reads(&sh);
    assert_eq!(sh.json("volume save vm1@b a-b --from a")?["data_bytes"], 3 * 4096);
    assert!((5.0..=8.0).contains(&(reads(&sh) - before)), "one for each run and snapshot");

    sh.script("spline snapshot rollback vm1@a; spline snapshot create vm1@c")?;
    let (ranges, is_coarse) = listed(&sh, "vm1@c", "b")?;
    assert_eq!((ranges, is_coarse), (vec![[BORDER - (1 << 20), 2 << 20], [FAR, 4096]], true));

    sh.refuses("snapshot diff vm1@a --from b", 1, "must be older")?;
    sh.refuses("snapshot diff vm1@b --from vm2@a", 2, "one volume")?;
    sh.refuses("snapshot diff vm1@b --from gone", 4, "vm1@gone")
}

mod system {
    use super::*;

    #[test]
    fn rbd_imports_a_chain_of_diffs() -> anyhow::Result<()> {
        const SIZE: u64 = 18 << 20;
        let (ceph, sh, seed) = (Ceph::start(1)?, Shell(volume_io::start()?), seed()?);
        let script = |text: &str| {
            sh.script(&format!("export CEPH_CONF='{}'; {text}", ceph.config().display()))
        };
        println!("seed={seed}");
        script(&format!(
            "head -c {SIZE} /dev/urandom | spline volume load - vm1; spline snapshot create vm1@0
             rbd create new --size 1M --image-feature layering
             spline volume save vm1@0 - --format rbd-diff | rbd import-diff - new"
        ))?;

        let (export, mut random) = (sh.0.export("vm1", false)?, StdRng::seed_from_u64(seed));
        let mut client = export.connect()?;
        for number in 1..=20 {
            for change in 0..30 {
                // Around the border of two chunks, so that the changes often meet.
                let offset = (15 << 20) + random.random_range(0..4096) * 512;
                let length = 512 << random.random_range(0..9);
                match random.random_range(0..6) {
                    0 => client.succeed(Kind::Trim, offset, length, &[])?,
                    _ => client.succeed(
                        Kind::Write,
                        offset,
                        length,
                        &vec![random.random(); length as usize],
                    )?,
                };
                if change == 15 {
                    sh.json("snapshot create vm1@between")?;
                }
            }
            let from = number - 1;
            script(&format!(
                "spline snapshot create vm1@{number}; spline snapshot rm vm1@between
                 spline volume save vm1@{number} - --from {from} | rbd import-diff - new
                 spline snapshot rm vm1@{from}"
            ))?;
        }

        client.close()?;
        volume_io::close(&sh.0, export)?;
        script("rbd export new image")?;
        compare(&sh, "vm1", "image")
    }

    #[test]
    fn diffs_go_from_rbd_and_back() -> anyhow::Result<()> {
        let ceph = Ceph::start(1)?;
        let sh = Shell(volume_io::start()?);
        let script = |text: &str| {
            sh.script(&format!("export CEPH_CONF='{}'; {text}", ceph.config().display()))
        };

        script(
            "head -c 1M /dev/urandom > a; truncate -s 16M a; head -c 1M /dev/urandom >> a; rbd \
             import a old; rbd snap create old@a
         rbd resize old --size 8M --allow-shrink; rbd resize old --size 24M
         rbd bench old --io-type write --io-pattern rand --io-size 1536 --io-total 48K
         rbd snap create old@b; rbd export old@b b
         rbd export-diff old@a - | spline volume load - vm1
         for round in 1 2; do rbd export-diff --from-snap a old@b - | spline volume load - vm1; \
             done
         rbd create new --size 1M
         spline volume save vm1@a - --format rbd-diff | rbd import-diff - new
         spline volume save vm1@b a-b --from a; rbd import-diff a-b new
         rbd export new@a - | cmp - a; rbd export new@b - | cmp - b
         rbd export --export-format 2 old all",
        )?;
        sh.refuses("volume load all vm2", 1, "export-diff")?;

        // rbd writes version 2 only inside such a file: a diff for each snapshot, and one for the
        // rest.
        let all = std::fs::read(sh.0.dir().join("all"))?;
        let starts: Vec<_> = (0..all.len())
            .filter(|at| all[*at..].starts_with(b"rbd diff v2\n"))
            .chain([all.len()])
            .collect();
        for diff in starts.windows(2) {
            std::fs::write(sh.0.dir().join("diff"), &all[diff[0]..diff[1]])?;
            sh.json("volume load diff vm2")?;
        }

        [("vm1@a", "a"), ("vm1@b", "b"), ("vm2@a", "a"), ("vm2", "b")]
            .iter()
            .try_for_each(|(name, file)| compare(&sh, name, file))
    }
}
