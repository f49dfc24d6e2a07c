//! All metadata servers are lost, and come back from an old copy. Sometimes the catalogue of before
//! is restored next.
//!
//! Of what is newer than the copy, this may be lost, and nothing else:
//!
//! - The name of a snapshot, and the name and size of a volume that is closed.
//! - The layer of a clone that is closed, of a volume that was restored from a backup and of all
//!   clones above that, and of the snapshots of these and of a flattened clone. Then a cell that
//!   the clone has not changed may give an I/O error. None gives other data.
//!
//! Deleted volumes and snapshots may come back, and so may sessions, for one lease. After the
//! catalogue is restored, nothing is lost.

use super::{Fixture, SavedContent};
use anyhow::{Context, ensure};
use rand::RngExt;
use serde_json::Value;
use spline_fault::operator::list;
use spline_fault::stamp_load;
use spline_fault::volume_io;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::{Export, tool, wait_calmly};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// The copy, in the cluster's directory.
const COPY: &str = "metadata-copy";

/// Where a volume comes from. Times are values of the counter of names.
#[derive(Clone, Default)]
pub(super) struct Origin {
    pub(super) created: u64,
    /// When the newest volume among it and its ancestors was restored from a backup; 0 if none was.
    pub(super) restored: u64,
    /// The stamps of its layer; empty if it is no clone.
    pub(super) inherited: Vec<u64>,
    pub(super) may_be_flat: bool,
}

/// A volume that is closed during the restore.
struct ClosedVolume {
    at: usize,
    id: Value,
    content: SavedContent,
}

/// What there was before the restore.
struct StateBefore {
    closed: Vec<ClosedVolume>,
    /// The rows of `snapshot ls`, by full name.
    snapshots: BTreeMap<String, Value>,
}

impl Fixture {
    pub(super) fn copy_metadata(&mut self) -> anyhow::Result<()> {
        self.copied = self.names;
        self.spline(&["mds", "backup", &self.cluster.dir().join(COPY).to_string_lossy()]).map(drop)
    }

    pub(super) fn restore_metadata(&mut self) -> anyhow::Result<()> {
        let snapshots = list(&self.spline(&["snapshot", "ls"])?)
            .iter()
            .map(|row| (full_name(row), row.clone()))
            .collect();
        let before = StateBefore { closed: self.close_some()?, snapshots };
        // The catalogue follows only after some seconds.
        let probe = (self.is_soak && self.random.random_ratio(1, 3)).then(|| self.name("probe"));
        if let Some(probe) = &probe {
            self.spline(&["volume", "create", probe, "1M"])?;
            self.catalogue_with(probe, |file| file == "catalogue")?;
        }

        let mut known = self.copied;
        self.restore_from(&self.cluster.dir().join(COPY))?;
        self.check_restored(&before, known)?;
        if let Some(probe) = &probe {
            let is_aside = |file: &str| {
                file.strip_prefix("catalogue.").is_some_and(|end| end.parse::<u64>().is_ok())
            };
            self.restore_from(&self.catalogue_with(probe, is_aside)?)?;
            known = self.names;
            self.check_restored(&before, known)?;
        }

        self.tidy_up(before, known)?;
        for at in 1..3 {
            self.cluster.metadata_server(at).start()?;
        }
        self.restores += 1;
        wait_calmly("the others to join", RECOVERY_LIMIT, || {
            self.cluster.wait_for_metadata_group().map(Some)
        })?;
        self.cluster.wait_for_heartbeats()
    }

    /// Closes the disks whose clients might get errors, and others at random. Returns them in the
    /// order of their places.
    fn close_some(&mut self) -> anyhow::Result<Vec<ClosedVolume>> {
        let mut closed = Vec::new();
        for at in (0..self.disks.len()).rev() {
            let disk = &mut self.disks[at];
            if disk.origin.restored > self.copied || self.random.random_ratio(1, 4) {
                let (timeline, now) = (disk.load.finish()?, std::time::Instant::now());
                let (stamps, origin) = (stamp_load::read_all(&disk.export)?, disk.origin.clone());
                timeline.point(&stamps, now..=now).map_err(anyhow::Error::msg)?;
                let name = self.stop(at)?;
                let id = self.spline(&["volume", "info", &name])?["id"].clone();
                closed.insert(
                    0,
                    ClosedVolume { at, id, content: SavedContent { name, stamps, origin, cut: 0 } },
                );
            }
        }
        Ok(closed)
    }

    /// Waits for a catalogue of the first chunkserver that has this volume.
    fn catalogue_with(
        &self,
        volume: &str,
        is_wanted: impl Fn(&str) -> bool,
    ) -> anyhow::Result<PathBuf> {
        wait_calmly("a catalogue", RECOVERY_LIMIT, || {
            for file in fs::read_dir(self.cluster.data_dir(0))? {
                let file = file?;
                if is_wanted(&file.file_name().to_string_lossy())
                    && String::from_utf8_lossy(&fs::read(file.path())?).contains(volume)
                {
                    return Ok(Some(file.path()));
                }
            }
            Ok(None)
        })
    }

    /// Leaves one metadata server, which has recovered and heard of all open volumes.
    fn restore_from(&mut self, source: &Path) -> anyhow::Result<()> {
        for at in self.cluster.metadata_servers() {
            self.cluster.metadata_server(at).kill9()?;
            fs::remove_dir_all(self.cluster.metadata_dir(at))?;
            fs::create_dir(self.cluster.metadata_dir(at))?;
        }
        tool::run(self.cluster.mds.command().args(["restore", "--go-back"]).arg(source))?;
        self.cluster.mds.start()?;

        for disk in &self.disks {
            self.spline(&["snapshot", "ls", &disk.export.volume])?;
        }
        wait_calmly("the recovery", RECOVERY_LIMIT, || {
            let status = self.cluster.status_json()?;
            let warnings = &status["warnings"];
            ensure!(
                list(warnings).iter().all(|warning| warning["kind"] != "recovering"),
                "{warnings}"
            );
            Ok(warnings.as_array().map(drop))
        })
    }

    /// Checks closed volumes and all snapshots, and gives these their names back. The source knows
    /// all up to the time `known`.
    fn check_restored(&mut self, before: &StateBefore, known: u64) -> anyhow::Result<()> {
        self.declare_found_plain()?;
        for ClosedVolume { id, content, .. } in &before.closed {
            let name = self.volume_with(id)?;
            ensure!(
                content.origin.created > known || name == content.name,
                "{} is back as {name}",
                content.name
            );
            // The copy may say that it is open on the other gateway.
            if !self.spline(&["volume", "info", &name])?["session"].is_null() {
                self.cluster.wait_until_lease_is_over(&name)?;
            }
            self.check_remains(&name, content, content.origin.created > known)?;
        }

        let rows = self.spline(&["snapshot", "ls"])?;
        for kept in self.snapshots.clone() {
            let old = before
                .snapshots
                .get(&kept.name)
                .with_context(|| format!("{} was not listed", kept.name))?;
            let row = list(&rows)
                .iter()
                .find(|row| row["volume_id"] == old["volume_id"] && row["era"] == old["era"]);
            let row = row.with_context(|| format!("a snapshot is lost: {old} now={rows}"))?;
            ensure!(
                kept.cut > known || full_name(row) == kept.name,
                "{} is back as {row}",
                kept.name
            );
            if row["name"] != old["name"] {
                self.spline(&["snapshot", "rename", &full_name(row), text(&old["name"])])?;
            }
            let name = format!("{}@{}", text(&row["volume"]), text(&old["name"]));
            self.check_remains(&name, &kept, before.may_lose_layer(&kept, known))?;
        }
        Ok(())
    }

    /// Also the deleted volumes of which only snapshots were found.
    fn declare_found_plain(&self) -> anyhow::Result<()> {
        let volumes = self.spline(&["volume", "ls"])?;
        let snapshots = self.spline(&["snapshot", "ls"])?;
        let names = list(&volumes).iter().map(|row| text(&row["name"]));
        let owners = list(&snapshots).iter().map(|row| text(&row["volume"]));
        for name in names.chain(owners).filter(|name| name.starts_with("found-")) {
            self.spline(&["volume", "set", name, "encrypted=false"])?;
        }
        Ok(())
    }

    fn volume_with(&self, id: &Value) -> anyhow::Result<String> {
        let volumes = self.spline(&["volume", "ls"])?;
        let volume = list(&volumes).iter().find(|volume| volume["id"] == *id);
        Ok(text(
            &volume.with_context(|| format!("a volume is lost: id={id} now={volumes}"))?["name"],
        )
        .to_owned())
    }

    fn check_remains(
        &mut self,
        name: &str,
        kept: &SavedContent,
        may_lose_layer: bool,
    ) -> anyhow::Result<()> {
        let export = Export::start(self.cluster.dir(), &self.gateways[0], name, true)?;
        let found = if may_lose_layer {
            stamp_load::read_each(&export)
        } else {
            stamp_load::read_all(&export).map(|all| all.into_iter().map(Some).collect())
        };
        let found =
            found.with_context(|| format!("after a restore: name={name} was={}", kept.name))?;
        for (cell, (found, wanted)) in found.into_iter().zip(&kept.stamps).enumerate() {
            let may_fail = may_lose_layer && kept.origin.inherited.get(cell) == Some(wanted);
            ensure!(
                found.map_or(may_fail, |found| found == *wanted),
                "a restore has changed a cell: name={name} was={} cell={cell} before={wanted} \
                 now={found:?}",
                kept.name
            );
            self.lost_cells += usize::from(found.is_none());
        }
        volume_io::close(&self.cluster, export)
    }

    /// Deletes what has come back and what may be damaged. Closed volumes are opened again, or
    /// replaced.
    fn tidy_up(&mut self, before: StateBefore, known: u64) -> anyhow::Result<()> {
        self.snapshots.retain(|kept| !before.may_lose_layer(kept, known));
        for ClosedVolume { at, content, .. } in before.closed {
            if content.origin.created > known {
                self.add_disk(at)?
            } else {
                self.resume(at, &content.name, &content, content.origin.clone())?
            }
        }

        let open: Vec<_> = self.disks.iter().map(|disk| disk.export.volume.clone()).collect();
        self.snapshots.retain(|kept| open.iter().any(|volume| volume == kept.volume()));
        for name in list(&self.spline(&["snapshot", "ls"])?).iter().map(full_name) {
            if self.snapshots.iter().all(|kept| kept.name != name) {
                self.spline(&["snapshot", "rm", &name, "--yes"])?;
            }
        }
        for name in
            list(&self.spline(&["volume", "ls"])?).iter().map(|volume| text(&volume["name"]))
        {
            if open.iter().all(|volume| volume != name) {
                self.spline(&["volume", "rm", name, "--snapshots", "delete", "--yes", "--force"])?;
            }
        }
        Ok(())
    }
}

impl StateBefore {
    fn may_lose_layer(&self, snapshot: &SavedContent, known: u64) -> bool {
        let Origin { created, restored, may_be_flat, .. } = snapshot.origin;
        let is_closed = self.closed.iter().any(|closed| closed.content.name == snapshot.volume());
        restored > known
            || (created > known
                && !snapshot.origin.inherited.is_empty()
                && (is_closed || may_be_flat))
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn full_name(snapshot: &Value) -> String {
    format!("{}@{}", text(&snapshot["volume"]), text(&snapshot["name"]))
}
