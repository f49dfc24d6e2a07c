//! Local files do all that a disk must do, over NBD and over vhost-user-blk.

use spline_conformance::behaviours::BEHAVIOURS;
use spline_conformance::disk_server::{DiskServer, Frontend, try_all};
use spline_harness::Rig;

#[test]
fn nbd_on_files() -> anyhow::Result<()> {
    try_all(&DiskServer::ours(Frontend::Nbd, Rig::file()?), &BEHAVIOURS)
}

#[test]
fn vhost_on_files() -> anyhow::Result<()> {
    try_all(&DiskServer::ours(Frontend::Vhost, Rig::file()?), &BEHAVIOURS)
}
