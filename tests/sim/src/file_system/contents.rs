//! Files of which every byte is known, because one program changes them, and repeats its changes
//! until they are durable. So they can be compared with any snapshot, rollback or backup.

use super::mount::Mount;
use super::system_calls::{Program, link};
use crate::plan::{chance, draw, one_of};
use crate::{coverage, trace};
use spline_fileclient::WaitFor;
use spline_files::{AttributeChanges, Change, Errno, Fallocate, Ino};
use std::collections::BTreeMap;
use std::rc::Rc;

const FILES: u32 = 5;
/// A file has a few frames of an object.
const OFFSET_MAX: usize = 150_000;
const LENGTH_MAX: usize = 70_000;

enum Action {
    Write(Vec<u8>),
    Punch(usize),
    Truncate,
    Remove,
}

/// Several of them have the same result if they are repeated from the first on.
pub(crate) struct Edit {
    file: u32,
    offset: usize,
    action: Action,
}

#[derive(Clone, Default)]
pub(crate) struct Contents(BTreeMap<u32, Vec<u8>>);

impl Edit {
    pub(crate) fn draw() -> Self {
        let unit = one_of(&[1, 4096]);
        let length = draw(1..=LENGTH_MAX / one_of(&[1, 10])).next_multiple_of(unit);
        let action = match draw(0..10) {
            0 => Action::Remove,
            1 => Action::Truncate,
            2 => Action::Punch(length),
            // No other place has these bytes, and no shift of them.
            _ => Action::Write(rand::random_iter().take(length).collect()),
        };
        let offset = if chance(0.3) { 0 } else { draw(0..OFFSET_MAX) / unit * unit };
        Self { file: draw(0..FILES), offset, action }
    }

    async fn make(&self, program: &Program) -> Result<(), Errno> {
        let (name, offset) = (link(Ino::ROOT, self.file), self.offset as u64);
        let file = match program.open_name(&name).await {
            Err(Errno::NotFound) => program.create(&name).await?,
            opened => opened?,
        };

        let ino = file.ino;
        match &self.action {
            Action::Write(data) => file.write(Some(offset), data, WaitFor::Slot).await?,
            Action::Punch(length) => {
                let length = *length as u64;
                let punch = Fallocate { ino, offset, length, punches: true, keeps_size: true };
                program.change(Change::Fallocate(punch)).await?;
            }
            Action::Truncate => {
                let changes = AttributeChanges { size: Some(offset), ..Default::default() };
                program.set_attributes(ino, changes).await?;
            }
            Action::Remove => program.change(Change::Unlink(name)).await?,
        }
        file.close().await
    }
}

/// Returns whether the program has ended. Only the loss of its mount may keep it from that.
async fn run(mount: &Rc<Mount>, main: impl AsyncFnOnce(&Program) -> Result<(), Errno>) -> bool {
    let program = Program::on(mount);
    match main(&program).await {
        Err(errno) if !program.registration.is_lost.get() => {
            trace::violation("availability", format!("a call on {}: {errno:?}", mount.host))
        }
        ended => ended.is_ok(),
    }
}

impl Contents {
    /// Returns whether the edits are durable. If not, they must be repeated.
    pub(crate) async fn edit(&mut self, mount: &Rc<Mount>, edits: &[Edit]) -> bool {
        let make = async |program: &Program| {
            for edit in edits {
                edit.make(program).await?;
            }
            program.sync().await
        };

        let is_durable = run(mount, make).await;
        edits.iter().filter(|_| is_durable).for_each(|edit| self.apply(edit));
        is_durable
    }

    fn apply(&mut self, &Edit { file, offset, ref action }: &Edit) {
        let data = self.0.entry(file).or_default();
        match action {
            Action::Write(new) => {
                data.resize(data.len().max(offset + new.len()), 0);
                data[offset..][..new.len()].copy_from_slice(new);
            }
            Action::Punch(length) => {
                data.iter_mut().skip(offset).take(*length).for_each(|it| *it = 0)
            }
            Action::Truncate => data.resize(offset, 0),
            Action::Remove => drop(self.0.remove(&file)),
        }
    }

    /// Returns whether all files were read.
    pub(crate) async fn compare(&self, mount: &Rc<Mount>) -> bool {
        let compare = async |program: &Program| {
            for file in 0..FILES {
                let found = match program.open_name(&link(Ino::ROOT, file)).await {
                    Err(Errno::NotFound) => None,
                    opened => Some(opened?.read().await?),
                };
                let wanted = self.0.get(&file).map(Vec::as_slice);
                if found.as_deref() != wanted {
                    let lengths = [found.as_deref(), wanted].map(|it| it.map(<[u8]>::len));
                    let text = format!("file {file} differs on {}: {lengths:?}", mount.host);
                    trace::violation("cold_data_is_kept", text);
                }
                coverage::add("check.tiered_file", 1);
            }
            Ok(())
        };
        run(mount, compare).await
    }

    /// Returns whether no file is left.
    pub(crate) async fn remove_all(mount: &Rc<Mount>) -> bool {
        run(mount, async |program| program.empty(Ino::ROOT).await).await
    }
}
