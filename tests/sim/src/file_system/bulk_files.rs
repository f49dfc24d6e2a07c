//! Large files of one program, whose writes may be refused for space. A file has the same bytes
//! all its life, so it stays right however much of a refused write takes effect.

use super::large_files::LargeFiles;
use super::mount::Mount;
use super::system_calls::Program;
use crate::guest::BURST;
use crate::{kernel, trace};
use spline_files::{Errno, Ino};
use std::cell::RefCell;
use std::rc::Rc;

pub(crate) struct BulkFiles {
    mount: Rc<Mount>,
    /// Of each file.
    parts: u64,
    files: RefCell<Rc<LargeFiles>>,
}

impl BulkFiles {
    pub(crate) fn new(mount: &Rc<Mount>, parts: u64) -> Self {
        Self { mount: Rc::clone(mount), parts, files: RefCell::default() }
    }

    fn files(&self) -> Rc<LargeFiles> {
        self.files.borrow().clone()
    }

    fn program(&self) -> Program {
        kernel::with(|kernel| kernel.scheduler.announce(BURST, usize::MAX));
        Program::on(&self.mount)
    }

    /// Writes and syncs a new file. Returns false if there is no space.
    pub(crate) async fn add(&self) -> bool {
        let added = self.files().add_with_parts(&self.program(), self.parts).await;
        has_found_space(added.map(drop))
    }

    /// Likewise with each file in turn.
    pub(crate) async fn write_again(&self, turn: usize) -> bool {
        let (program, files) = (self.program(), self.files().living());
        let written = async {
            files[turn % files.len()].write_again(&program).await?;
            program.sync().await
        };
        has_found_space(written.await)
    }

    /// Removes the oldest file, and adds one as [`Self::add`] does.
    pub(crate) async fn replace(&self) -> bool {
        let (program, files) = (self.program(), self.files().living());
        files[0].delete(&program).await.unwrap_or_else(|errno| fail("rm", errno));
        self.add().await
    }

    /// Lists the files, and reads those that were synced.
    pub(crate) async fn check(&self) {
        let (program, files) = (self.program(), self.files().living());
        let listed = program.list(Ino::ROOT).await.unwrap_or_else(|it| fail("a listing", it));
        if listed.len() < files.len() {
            let text = format!("{} of {} files are listed", listed.len(), files.len());
            trace::violation("synced_is_durable", text);
        }
        for file in files {
            file.check(&program).await.unwrap_or_else(|errno| fail("a read", errno));
        }
    }

    /// Also removes those that were refused halfway.
    pub(crate) async fn remove_all(&self) {
        self.program().empty(Ino::ROOT).await.unwrap_or_else(|errno| fail("rm", errno));
        self.files.replace(Rc::default());
    }
}

fn has_found_space(written: Result<(), Errno>) -> bool {
    match written {
        Ok(()) => true,
        Err(Errno::NoSpace) => false,
        Err(errno) => fail("a write", errno),
    }
}

fn fail(what: &str, errno: Errno) -> ! {
    let name = if matches!(errno, Errno::NoSpace) { "deleting_works" } else { "availability" };
    trace::violation(name, format!("{what} has failed: {errno:?}"))
}
