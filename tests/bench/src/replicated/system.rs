//! The systems that are compared: how each is started, filled and measured.

use super::peer::PeerVolumes;
use super::volumes::{Frontend, Volumes};
use super::{FILL, REPLICAS, fill, grow_logs_of};
use crate::fio::{self, Length, Measurement, Workload};
use crate::guest;
use anyhow::{Context, bail};
use spline_harness::Ceph;
use std::path::PathBuf;

/// The only image of Ceph.
const IMAGE: &str = "bench";

/// A system under test.
pub(super) enum System {
    Peer { name: String, volumes: PeerVolumes },
    Ceph { cluster: Box<Ceph>, config: String },
    Ours(Box<Volumes>),
}

/// A row of a table: a system, and the way to it.
pub(super) struct Side {
    pub(super) name: String,
    /// Its index among the systems.
    pub(super) system: usize,
    /// Only our systems have a choice.
    pub(super) frontend: Frontend,
}

impl Side {
    /// Each system without TLS over NBD or as fio reaches it, and each of ours also as guests'
    /// disks.
    pub(super) fn all(systems: &[System]) -> Vec<Self> {
        let mut sides = Vec::new();
        for (at, system) in systems.iter().enumerate().filter(|(_, it)| !it.has_tls()) {
            let frontend = match system {
                System::Peer { volumes: PeerVolumes::Disks(_), .. } => Frontend::Guest,
                _ => Frontend::Nbd,
            };
            sides.push(Self { name: system.name().into(), system: at, frontend });
            if matches!(system, System::Ours(_)) {
                sides.push(Self::guests(system, at));
            }
        }
        sides
    }

    /// [`Self::all`], and for reads also guests' disks with TLS.
    pub(super) fn of(systems: &[System], workload: &Workload) -> Vec<Self> {
        let secure = systems.iter().enumerate().filter(|(_, it)| it.has_tls());
        let secure = secure.filter(|_| workload.only_reads()).map(|(at, it)| Self::guests(it, at));
        Self::all(systems).into_iter().chain(secure).collect()
    }

    fn guests(system: &System, at: usize) -> Self {
        let name = format!("{}, a guest's disk", system.name());
        Self { name, system: at, frontend: Frontend::Guest }
    }

    /// The first of `sides`, with which all are compared: those of all systems but the last.
    pub(super) fn references(sides: &[Self]) -> &[Self] {
        let last = sides.last().map_or(0, |side| side.system);
        &sides[..sides.partition_point(|side| side.system < last)]
    }

    /// Its system, ready for [`System::run`].
    pub(super) fn prepare<'a>(&self, systems: &'a mut [System]) -> anyhow::Result<&'a System> {
        for (at, system) in systems.iter_mut().enumerate() {
            if let System::Ours(volumes) = system {
                volumes.scrub(at == self.system)?;
            }
        }
        if let System::Ours(volumes) = &mut systems[self.system] {
            volumes.export(self.frontend)?;
        }
        Ok(&systems[self.system])
    }
}

impl System {
    /// Starts Ceph with an empty image.
    pub(super) fn start_ceph(bytes: u64) -> anyhow::Result<Self> {
        let ceph = Ceph::start(REPLICAS)?;
        ceph.ceph(&["config", "set", "osd", "bluestore_default_buffered_read", "false"])?;

        let (size, image) = (format!("{bytes}B"), format!("rbd/{IMAGE}"));
        let features = "layering,exclusive-lock";
        ceph.rbd(&["create", "--image-feature", features, "--size", &size, &image]).run()?;
        Ok(Self::Ceph { config: ceph.config().display().to_string(), cluster: Box::new(ceph) })
    }

    pub(super) fn name(&self) -> &str {
        match self {
            Self::Peer { name, .. } => name,
            Self::Ceph { .. } => "Ceph",
            Self::Ours(volumes) => &volumes.build,
        }
    }

    pub(super) fn has_tls(&self) -> bool {
        matches!(self, Self::Ours(volumes) if volumes.keys.is_some())
    }

    /// Its server processes, as far as they are known.
    pub(super) fn pids(&self) -> Vec<u32> {
        match self {
            Self::Peer { .. } => Vec::new(),
            Self::Ceph { cluster, .. } => cluster.pids(),
            Self::Ours(volumes) => volumes.pids(),
        }
    }

    /// Prepares a system for small writes. Call it before [`System::fill`].
    pub(super) fn grow_logs(&self, span: u64) -> anyhow::Result<()> {
        match self {
            Self::Ours(volumes) => grow_logs_of(&volumes.jobs(), span),
            Self::Peer { .. } | Self::Ceph { .. } => Ok(()),
        }
    }

    /// Writes the first `span` bytes of each volume.
    pub(super) fn fill(&self, span: u64) -> anyhow::Result<()> {
        match self {
            Self::Peer { volumes: PeerVolumes::Jobs(jobs), .. } => fill(jobs, span),
            Self::Peer { volumes: PeerVolumes::Disks(sockets), .. } => {
                sockets.iter().try_for_each(|socket| guest::write_whole(socket, span))
            }
            Self::Ceph { config, .. } => fio::fill_image(config, IMAGE, &FILL, span),
            Self::Ours(volumes) => fill(&volumes.jobs(), span),
        }
        .with_context(|| format!("filling {}", self.name()))
    }

    /// Runs a workload on all its volumes at once.
    pub(super) fn run(
        &self,
        workload: &Workload,
        span: u64,
        length: Length,
    ) -> anyhow::Result<Measurement> {
        match self {
            Self::Peer { volumes: PeerVolumes::Jobs(jobs), .. } => {
                fio::run_jobs(jobs, workload, span, length)
            }
            Self::Peer { volumes: PeerVolumes::Disks(sockets), .. } => {
                let sockets = Vec::from_iter(sockets.iter().map(PathBuf::as_path));
                guest::run_many(&sockets, workload, span, length)
            }
            Self::Ours(volumes) => volumes.run(workload, span, length),
            Self::Ceph { config, .. } => {
                fio::run_on_image_for(config, IMAGE, workload, span, length)
            }
        }
        .with_context(|| format!("{} on {}", workload.name, self.name()))
    }

    /// Cuts `VOLUME@SNAPSHOT`.
    pub(super) fn snapshot(&self, name: &str) -> anyhow::Result<()> {
        match self {
            Self::Ceph { cluster, .. } => cluster.rbd(&["snap", "create", name]).run().map(drop),
            Self::Ours(volumes) => volumes.cluster.spline(&["snapshot", "create", name]).map(drop),
            Self::Peer { .. } => {
                bail!("no snapshot can be made of {}", self.name())
            }
        }
    }

    pub(super) fn delete_snapshot(&self, name: &str) -> anyhow::Result<()> {
        match self {
            Self::Ceph { cluster, .. } => cluster.rbd(&["snap", "rm", name]).run().map(drop),
            Self::Ours(volumes) => volumes.cluster.spline(&["snapshot", "rm", name]).map(drop),
            Self::Peer { .. } => bail!("{} has no snapshots", self.name()),
        }
    }

    /// Whether each replica takes no more space than these bytes, as far as that is known.
    pub(super) fn has_only(&self, bytes: u64) -> anyhow::Result<bool> {
        let Self::Ours(volumes) = self else { return Ok(true) };
        let used = |at| volumes.cluster.metric(at, "spline_chunkserver_used_bytes");
        let all = (0..volumes.cluster.chunkservers.len()).map(used).sum::<anyhow::Result<f64>>()?;
        Ok(all <= (REPLICAS as u64 * bytes) as f64)
    }

    /// What its leaders have sent to their followers so far, if it is ours.
    pub(super) fn replication(&self) -> anyhow::Result<Option<Replication>> {
        let Self::Ours(volumes) = self else { return Ok(None) };
        let cluster = &volumes.cluster;
        let sum = |name: &str| -> anyhow::Result<f64> {
            (0..cluster.chunkservers.len()).map(|at| cluster.metric(at, name)).sum()
        };

        let followers = (REPLICAS - 1) as f64;
        Ok(Some(Replication {
            entries: sum("spline_raft_entries_sent_total")? / followers,
            appends: sum("spline_raft_appends_sent_total")?,
        }))
    }
}

/// The work of Raft in a cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Replication {
    /// Log entries.
    pub(super) entries: f64,
    /// Append messages, to all followers together.
    pub(super) appends: f64,
}
