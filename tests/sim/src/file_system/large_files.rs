//! Files whose data takes the direct path. Each has the same bytes all its life, also when it is
//! written again, and no other file has them. So any other result of a read, even on an evicted
//! mount, shows space that was reused without a fence (`reuse_after_fence`).

use super::system_calls::{Program, link};
use crate::plan::{any, chance, draw};
use crate::{coverage, trace};
use spline_fileclient::WaitFor;
use spline_files::limits::{PART_BYTES, SMALL_FILE_BYTES_MAX};
use spline_files::{Change, Errno, Ino, Link};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// Before this they have a hole, which costs a run nothing.
const START: u64 = SMALL_FILE_BYTES_MAX;
const LIVING_MAX: usize = 3;

pub(super) struct LargeFile {
    number: u32,
    parts: u64,
    /// Its unlink has begun.
    is_deleted: Cell<bool>,
}

impl LargeFile {
    fn link(&self) -> Link {
        link(Ino::ROOT, format!("large{}", self.number))
    }

    fn part(&self, part: u64) -> Vec<u8> {
        let word = [self.number.to_le_bytes(), (!part as u32).to_le_bytes()].concat();
        word.repeat(PART_BYTES as usize / word.len())
    }

    /// Gives it new extents, and retires its old ones.
    pub(super) async fn write_again(&self, program: &Program) -> Result<(), Errno> {
        let written = async {
            let file = program.open_name(&self.link()).await?;
            for part in 0..self.parts {
                file.write(Some(START + part * PART_BYTES), &self.part(part), WaitFor::Slot)
                    .await?;
            }
            file.close().await
        };
        self.unless_deleted(written.await)
    }

    pub(super) async fn check(&self, program: &Program) -> Result<(), Errno> {
        let checked = async {
            let file = program.open_name(&self.link()).await?;
            for part in 0..self.parts {
                let found = file.read_at(START + part * PART_BYTES, PART_BYTES as u32).await?;
                if found != self.part(part) {
                    let (number, length) = (self.number, found.len());
                    let begins = &found[..length.min(8)];
                    let text =
                        format!("large{number} differs: part={part} read={length} {begins:?}");
                    trace::violation("reuse_after_fence", text);
                }
                coverage::add("check.large_file", 1);
            }
            Ok(())
        };
        self.unless_deleted(checked.await)
    }

    pub(super) async fn delete(&self, program: &Program) -> Result<(), Errno> {
        if self.is_deleted.replace(true) {
            return Ok(());
        }
        program.change(Change::Unlink(self.link())).await
    }

    fn unless_deleted(&self, result: Result<(), Errno>) -> Result<(), Errno> {
        match result {
            Err(Errno::NotFound | Errno::Stale) if self.is_deleted.get() => Ok(()),
            result => result,
        }
    }
}

/// All that were durably written.
#[derive(Default)]
pub(crate) struct LargeFiles {
    files: RefCell<Vec<Rc<LargeFile>>>,
    created: Cell<u32>,
}

impl LargeFiles {
    pub(super) fn living(&self) -> Vec<Rc<LargeFile>> {
        self.files.borrow().iter().filter(|file| !file.is_deleted.get()).cloned().collect()
    }

    pub(super) async fn add(&self, program: &Program) -> Result<Rc<LargeFile>, Errno> {
        self.add_with_parts(program, draw(1..=2)).await
    }

    pub(super) async fn add_with_parts(
        &self,
        program: &Program,
        parts: u64,
    ) -> Result<Rc<LargeFile>, Errno> {
        self.created.update(|count| count + 1);
        let number = self.created.get();
        let new = Rc::new(LargeFile { number, parts, is_deleted: Cell::new(false) });

        let file = program.create(&new.link()).await?;
        new.write_again(program).await?;
        file.sync().await?;
        self.files.borrow_mut().push(Rc::clone(&new));
        Ok(new)
    }

    pub(super) async fn step(&self, program: &Program) -> Result<(), Errno> {
        let living = self.living();
        match any(living.iter()).filter(|_| living.len() >= LIVING_MAX || chance(0.7)) {
            None => self.add(program).await.map(drop),
            Some(file) if chance(0.15) => file.delete(program).await,
            Some(file) if chance(0.25) => file.write_again(program).await,
            Some(file) => file.check(program).await,
        }
    }
}
