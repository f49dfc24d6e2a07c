//! The behaviours of a disk over NBD and vhost-user-blk, with a cluster and images of Ceph, and
//! also with qemu-storage-daemon, to show that the tests are right. tests/smoke has them on files.

use spline_conformance::behaviours::BEHAVIOURS;
use spline_conformance::disk_server::{DiskServer, Frontend, try_all};
use spline_harness::{Ceph, Cluster, Rig, rounds, tempdir};

#[test]
fn nbd_on_a_cluster() -> anyhow::Result<()> {
    try_all(&DiskServer::ours(Frontend::Nbd, Rig::cluster()?), &BEHAVIOURS)
}

#[test]
fn vhost_on_a_cluster() -> anyhow::Result<()> {
    try_all(&DiskServer::ours(Frontend::Vhost, Rig::cluster()?), &BEHAVIOURS)
}

#[test]
fn nbd_on_encrypted_volumes() -> anyhow::Result<()> {
    let rig = Rig::Cluster(Box::new(Cluster::start()?.encrypted()?));
    try_all(&DiskServer::ours(Frontend::Nbd, rig), &BEHAVIOURS)
}

#[test]
fn vhost_of_qemu_storage_daemon() -> anyhow::Result<()> {
    let dir = tempdir()?;
    try_all(&DiskServer::storage_daemon(dir.path()), &BEHAVIOURS)
}

mod system {
    use super::*;

    #[test]
    fn rbd_images() -> anyhow::Result<()> {
        let ceph = Ceph::start(1)?;
        let mut server = DiskServer::ours(Frontend::Vhost, Rig::rbd(ceph, "")?);
        try_all(&server, &BEHAVIOURS)?;
        // tests/fault uses NBD, so only the longer runs test everything twice.
        if rounds(1) > 1 {
            server.switch_to(Frontend::Nbd);
            try_all(&server, &BEHAVIOURS)?;
        }
        Ok(())
    }
}
