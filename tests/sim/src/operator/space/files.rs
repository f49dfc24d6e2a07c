//! The scenarios of a file system whose pool or tenant is small.

use super::{GARBAGE_STEP_SLOTS, Space};
use crate::cluster::Role;
use crate::file_system::{BulkFiles, Mount};
use crate::operator::shared_files::{create_file_system, cut, find, mount, run_checker, unmount};
use crate::operator::tier;
use crate::plan::{any, chance};
use crate::{coverage, ownership};
use anyhow::ensure;
use spline_chunkserver::store::slab::SLOT_BYTES;
use spline_types::VolumeName;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// The files at the start. Each has the slots of one step of garbage.
const FILES: u64 = 16;
const FILE_SLOTS: u64 = GARBAGE_STEP_SLOTS;
/// By so much journal and database may grow during a run.
const METADATA_SLOTS: u64 = 48;
/// The fill without the garbage.
const GARBAGE_FROM_PERCENT: u64 = 70;
/// A guest takes a new slot after so many files.
const GUEST_EVERY: u64 = 4;
/// The most new files on a full pool. A tier may make room for all of them.
const NEW_FILES_MAX: u64 = 32;
/// Longer than a heartbeat takes.
const PAUSE: Duration = Duration::from_millis(1500);

struct FileSystem<'a> {
    space: &'a Space,
    name: VolumeName,
    mount: Rc<Mount>,
    files: BulkFiles,
    /// What its volume has stored with the first files.
    slots: u64,
}

impl<'a> FileSystem<'a> {
    async fn create(space: &'a Space) -> Self {
        let calls = &space.calls;
        let name = create_file_system(calls, &space.prefix("shared")).await;
        let node = any(calls.cluster.with_role(Role::Mount)).expect("there is one");
        let mount = mount(calls, node, &find(calls, &name).await);
        let files = BulkFiles::new(&mount, FILE_SLOTS);
        let mut new = Self { space, name, mount, files, slots: 0 };
        for _ in 0..FILES {
            new.add_file().await;
        }

        // The size of an empty file system is not the simulation's to know.
        sleep(PAUSE).await;
        let measure = async || {
            let slots = calls.mds.get(&new.name).await?.bytes_stored / SLOT_BYTES;
            ensure!(slots >= FILES * FILE_SLOTS, "stored={slots}");
            Ok(slots)
        };
        let slots = calls.persist("measure the file system", measure).await;
        new.slots = slots;
        space.ownership().add(space.account, &new.name, new.metadata_slots());

        if calls.cluster.plan.has_tier() {
            tier::turn_on(calls, &new.name).await;
        }
        new
    }

    fn metadata_slots(&self) -> u64 {
        self.slots - FILES * FILE_SLOTS + METADATA_SLOTS
    }

    /// Runs a write, which may be refused but must not hang. Returns whether it has succeeded.
    async fn write(&self, what: &str, write: impl Future<Output = bool>) -> bool {
        let Space { calls, account, .. } = self.space;
        let is_written = self.space.calls.within_limit("deleting_works", what, write).await;
        if !is_written {
            let what = format!("a program that wants to {what}");
            ownership::judge_refusal(&calls.cluster, *account, what);
            coverage::add("refusal.program", 1);
        }
        is_written
    }

    async fn add_file(&self) -> bool {
        self.space.ownership().add(self.space.account, &self.name, FILE_SLOTS);
        self.write("write a new file", self.files.add()).await
    }

    async fn check(self) {
        let calls = &self.space.calls;
        self.space.calls.until_calm().await;
        self.space.calls.within_limit("liveness", "read all files", self.files.check()).await;
        unmount(calls, &self.mount).await;
        run_checker(calls, &cut(calls, &self.name).await).await;
    }
}

/// The old data of files is garbage, for which neither the program nor a guest may be refused.
pub(super) async fn make_garbage(space: &Space, begin_faults: impl FnOnce()) {
    let file_system = FileSystem::create(space).await;
    let filler = space.fill_to(GARBAGE_FROM_PERCENT).await;
    begin_faults();

    let files = &file_system.files;
    let step = async |number: u64| {
        if chance(0.5) {
            file_system.write("overwrite a file", files.write_again(number as usize)).await;
        } else {
            file_system.write("replace a file", files.replace()).await;
        }
        if number.is_multiple_of(GUEST_EVERY) {
            filler.grow(1).await;
        }
    };
    space.make_garbage(step).await;

    filler.close().await;
    file_system.check().await;
}

/// A volume takes all space. Writes are then refused, while reads, listings and `rm` go on.
pub(super) async fn run_out_of_space(space: &Space, begin_faults: impl FnOnce()) {
    let (calls, file_system) = (&space.calls, FileSystem::create(space).await);
    let FileSystem { name, files, .. } = &file_system;
    let mut snapshot = None;
    if chance(0.5) {
        let made = cut(calls, name).await;
        space.ownership().add(space.account, &made, file_system.metadata_slots());
        snapshot = Some(made);
    }
    let filler = space.fill_to(0).await;
    filler.take_all_space().await;
    begin_faults();

    let mut added = 0;
    while added < NEW_FILES_MAX && file_system.add_file().await {
        added += 1;
    }
    space.calls.within_limit("deleting_works", "list and read all files", files.check()).await;
    space.calls.within_limit("deleting_works", "remove all files", files.remove_all()).await;
    if let Some(snapshot) = snapshot {
        let delete = async || calls.mds.delete_snapshot(snapshot.as_str()).await;
        let deleted = calls.persist("delete the snapshot", delete);
        space.calls.within_limit("deleting_works", &format!("delete {snapshot}"), deleted).await;
    }
    // The other half is for what journal and database have taken since.
    space.see_shrink(name, file_system.slots - FILES * FILE_SLOTS / 2).await;
    coverage::add("check.rm_when_full", 1);

    space.delete(filler).await;
    while !file_system.add_file().await {
        sleep(PAUSE).await;
    }
    file_system.check().await;
}
