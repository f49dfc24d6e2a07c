//! A system that the benchmark does not start, as `--peer` names it. Pure.

use crate::fio::Job;
use anyhow::ensure;
use std::path::PathBuf;
use std::str::FromStr;

/// Stands for the number of a volume, from 1 on.
const VOLUME: &str = "{volume}";
/// Precedes the path of a socket.
const VHOST_USER: &str = "vhost-user:";

/// A system that runs already, and how its volumes are reached.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RunningPeer {
    pub(super) name: String,
    /// fio's arguments, or a socket behind [`VHOST_USER`].
    access: String,
}

/// The volumes of a peer.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum PeerVolumes {
    Jobs(Vec<Job>),
    /// Sockets of guests' disks.
    Disks(Vec<PathBuf>),
}

impl FromStr for RunningPeer {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts = text.split_once('=').filter(|(name, access)| {
            let is_known = access.starts_with('-') || access.starts_with(VHOST_USER);
            !name.is_empty() && !name.starts_with('-') && is_known
        });
        let (name, access) = parts.ok_or(
            "write a name and fio's arguments, such as 'Disk=--ioengine=libaio --direct=1 \
             --filename=/dev/sdx', or a name and a socket, such as 'Disk=vhost-user:/run/disk'",
        )?;
        Ok(Self { name: name.into(), access: access.into() })
    }
}

impl RunningPeer {
    /// So many of its volumes.
    pub(super) fn volumes(&self, count: usize) -> anyhow::Result<PeerVolumes> {
        ensure!(
            count == 1 || self.access.contains(VOLUME),
            "the peer has only one volume; put {VOLUME} into its arguments, or add --workload '1 \
             volume': peer={} volumes={count}",
            self.name
        );

        let each = |text: &str| {
            Vec::from_iter((1..=count).map(|number| text.replace(VOLUME, &number.to_string())))
        };
        let job = |text: &String| Job(text.split_whitespace().map(String::from).collect());
        Ok(match self.access.strip_prefix(VHOST_USER) {
            Some(socket) => PeerVolumes::Disks(each(socket).iter().map(PathBuf::from).collect()),
            None => PeerVolumes::Jobs(each(&self.access).iter().map(job).collect()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn two_volumes(text: &str) -> Option<PeerVolumes> {
        text.parse::<RunningPeer>().expect("parses").volumes(2).ok()
    }

    #[test]
    fn a_peer_is_a_name_with_arguments_or_a_socket() {
        let jobs = ["--inode=1", "--inode=2"].map(|it| Job(vec![it.into(), "--thread".into()]));
        let jobs = PeerVolumes::Jobs(jobs.into());
        assert_eq!(two_volumes("A b=--inode={volume}  --thread"), Some(jobs));

        let disks = PeerVolumes::Disks(vec!["/a b/1".into(), "/a b/2".into()]);
        assert_eq!(two_volumes("A=vhost-user:/a b/{volume}"), Some(disks));

        for wrong in ["A", "A=", "=--thread", "--ioengine=null", "A=/socket"] {
            assert!(wrong.parse::<RunningPeer>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn several_volumes_need_the_placeholder() {
        assert_eq!(two_volumes("A=--inode=1"), None);
    }
}
