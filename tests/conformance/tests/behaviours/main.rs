//! Behaviours of a disk, one file for each. All of them are tested over NBD and vhost-user-blk,
//! with files, a cluster and images of Ceph, and also with qemu-storage-daemon, to show that the
//! tests are right.

mod data_persists;
mod discarded;
mod flushed;
mod many_in_flight;
mod past_the_end;
mod random;
mod read_only;
mod reported_properties;
mod scattered;
mod several_queues;
mod sizes_and_alignments;
mod zeroed;

use spline_conformance::disk_server::{Behaviour, DiskServer, Frontend, try_all};
use spline_harness::{Ceph, Cluster, Rig, rounds, tempdir};

const BEHAVIOURS: [Behaviour; 12] = [
    ("reported properties", reported_properties::check),
    ("sizes and alignments", sizes_and_alignments::check),
    ("scattered", scattered::check),
    ("many in flight", many_in_flight::check),
    ("several queues", several_queues::check),
    ("flushed", flushed::check),
    ("discarded", discarded::check),
    ("zeroed", zeroed::check),
    ("past the end", past_the_end::check),
    ("read-only", read_only::check),
    ("data persists", data_persists::check),
    ("random", random::check),
];

#[test]
fn nbd_on_files() -> anyhow::Result<()> {
    try_all(&DiskServer::ours(Frontend::Nbd, Rig::file()?), &BEHAVIOURS)
}

#[test]
fn nbd_on_a_cluster() -> anyhow::Result<()> {
    try_all(&DiskServer::ours(Frontend::Nbd, Rig::cluster()?), &BEHAVIOURS)
}

#[test]
fn vhost_on_files() -> anyhow::Result<()> {
    try_all(&DiskServer::ours(Frontend::Vhost, Rig::file()?), &BEHAVIOURS)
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
