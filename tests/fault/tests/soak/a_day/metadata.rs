//! Events of metadata servers. Each begins and ends with three of them.

use super::fixture::Fixture;
use anyhow::{Context, bail};
use rand::seq::IndexedRandom;
use spline_fault::operator::{forget, insist, list, stop, wait_for_replicas};
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::{Process, tool, wait_calmly};
use std::ffi::OsStr;

/// The newest backup, in the cluster's directory.
const BACKUP: &str = "backup";
/// During a restore, the old directory of the first server.
const SURVIVOR: &str = "survivor";

type Action = fn(&mut Process) -> anyhow::Result<()>;

impl Fixture {
    /// Segments must be allocated while the leader is away.
    fn without_leader(&mut self, leave: Action, come_back: Action) -> anyhow::Result<()> {
        let leader = self.cluster.metadata_leader()?;
        leave(self.cluster.metadata_server(leader))?;
        self.clients.go_on()?;
        come_back(self.cluster.metadata_server(leader))
    }

    pub(crate) fn kill_leader(&mut self) -> anyhow::Result<()> {
        self.without_leader(Process::kill9, Process::start)
    }

    pub(crate) fn stop_leader(&mut self) -> anyhow::Result<()> {
        self.without_leader(stop, Process::start)
    }

    pub(crate) fn freeze_leader(&mut self) -> anyhow::Result<()> {
        self.without_leader(|leader| leader.stop(), |leader| leader.cont())
    }

    pub(crate) fn cut_off_leader(&mut self) -> anyhow::Result<()> {
        self.cluster.cut_off(self.cluster.metadata_leader()?)?;
        self.clients.go_on()?;
        self.cluster.repair();
        Ok(())
    }

    pub(crate) fn restart_leader(&mut self) -> anyhow::Result<()> {
        let leader = self.cluster.metadata_leader()?;
        self.cluster.metadata_server(leader).restart()
    }

    pub(crate) fn replace_member(&mut self) -> anyhow::Result<()> {
        let old = *self.cluster.metadata_servers().choose(&mut self.random).context("no server")?;
        let new = self.cluster.add_metadata_server()?;
        self.cluster.metadata_id(new)?;
        self.interrupt()?;
        // A gateway that has just started knows one address only, until it gets an answer.
        self.clients.go_on()?;
        self.cluster.remove_metadata_member(self.cluster.metadata_id(old)?)?;
        self.cluster.metadata_server(old).wait_for_end(RECOVERY_LIMIT)?;
        self.cluster.retire_metadata_server(old)
    }

    pub(crate) fn back_up(&mut self) -> anyhow::Result<()> {
        let new = self.cluster.dir().join("backup.new");
        insist(&self.cluster, &["mds", "backup", &new.to_string_lossy()])?;
        Ok(std::fs::rename(new, self.cluster.dir().join(BACKUP))?)
    }

    pub(crate) fn restore_backup(&mut self) -> anyhow::Result<()> {
        self.restore(self.cluster.dir().join(BACKUP))
    }

    pub(crate) fn restore_survivor(&mut self) -> anyhow::Result<()> {
        self.restore(self.cluster.dir().join(SURVIVOR))
    }

    pub(crate) fn restore_catalogue(&mut self) -> anyhow::Result<()> {
        self.restore("--from-chunkservers")
    }

    /// All servers are lost. One is restored at the first address, and two new ones join it.
    fn restore(&mut self, source: impl AsRef<OsStr>) -> anyhow::Result<()> {
        let (servers, survivor) =
            (self.cluster.metadata_servers(), self.cluster.dir().join(SURVIVOR));
        servers.iter().try_for_each(|at| self.cluster.metadata_server(*at).kill9())?;
        servers[1..].iter().try_for_each(|at| self.cluster.retire_metadata_server(*at))?;
        std::fs::rename(self.cluster.metadata_dir(servers[0]), &survivor)?;
        self.clients.io_goes_on()?;
        let server = self.cluster.metadata_server(servers[0]);
        tool::run(server.command().arg("restore").arg(source))?;
        server.start()?;
        std::fs::remove_dir_all(survivor)?;
        self.interrupt()?;
        self.wait_until_recovered()?;
        // The source may know disks that have left since.
        for server in self.cluster.status()?.servers {
            if self.disks.iter().all(|disk| disk.id != server.id) {
                wait_for_replicas(&self.cluster, server.id, |count| count == 0)?;
                forget(&self.cluster, server.id)?;
            }
        }
        self.verify_closed()?;
        self.cluster.grow_metadata(3)
    }

    fn wait_until_recovered(&mut self) -> anyhow::Result<()> {
        wait_calmly("the restored server to know everything", RECOVERY_LIMIT, || {
            let status = self.cluster.status_json()?;
            let Some(warning) =
                list(&status["warnings"]).iter().find(|warning| warning["kind"] == "recovering")
            else {
                return Ok(Some(()));
            };
            // Only the operator knows that disks which have left since the backup hold nothing.
            let awaited = warning["text"]
                .as_str()
                .and_then(|text| text.split_once("for chunkservers ")?.1.split(':').next());
            let has_left = |id: &str| self.disks.iter().all(|disk| disk.id.to_string() != id);
            if awaited.is_some_and(|ids| ids.split(", ").all(has_left)) {
                self.cluster.spline(&["mds", "accept-loss", "--yes"])?;
                *self.count("restores with accept-loss") += 1;
            }
            bail!("{warning}")
        })
    }
}
