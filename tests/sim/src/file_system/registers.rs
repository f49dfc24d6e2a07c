//! A number that one mount raises and all read, kept in data, an attribute or names. It shows stale
//! caches, and changes that are lost although they were synced, or seen by another mount.

use super::registration::{Anomalies, Registration};
use super::system_calls::{Program, link};
use crate::plan::{chance, one_of, up_to};
use crate::{coverage, trace};
use spline_fileclient::WaitFor;
use spline_files::{AttributeChanges, Errno, FileType, Ino, Link, RenameMode};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// Longer than a server takes to free a file without a name.
const OPEN_TIME_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Medium {
    /// The content of a file that is overwritten.
    Data,
    /// The user id of a file.
    Owner,
    /// The content of a file that is replaced by a rename.
    Replacement,
    /// The number of a directory's last name.
    Names,
}

/// The highest numbers that have come so far.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Marks {
    begun: u32,
    returned: u32,
    synced: u32,
    /// Another mount has read it.
    shared: u32,
}

pub(super) struct Register {
    pub(super) writer: Rc<Registration>,
    pub(super) marks: Cell<Marks>,
    medium: Medium,
    directory: Ino,
    /// Its first file.
    ino: Ino,
}

impl Register {
    pub(super) async fn create(program: &Program, name: &Link) -> Result<Self, Errno> {
        let directory = program.make(name, FileType::Directory).await?;
        let file = program.create(&link(directory, 0)).await?;
        file.write(Some(0), &0u32.to_le_bytes(), WaitFor::Commit).await?;
        Ok(Self {
            writer: Rc::clone(&program.registration),
            marks: Cell::default(),
            medium: one_of(&[Medium::Data, Medium::Owner, Medium::Replacement, Medium::Names]),
            directory,
            ino: file.ino,
        })
    }

    /// Does nothing while another program raises it.
    pub(super) async fn raise(&self, program: &Program) -> Result<(), Errno> {
        let number = self.marks.get().returned + 1;
        if self.marks.get().begun == number {
            return Ok(());
        }
        self.marks.update(|marks| Marks { begun: number, ..marks });

        let name = link(self.directory, number);
        let syncs = chance(0.2);
        match self.medium {
            Medium::Data => {
                let file = program.open(self.ino).await?;
                file.write(Some(0), &number.to_le_bytes(), WaitFor::Slot).await?;
                if syncs { file.sync().await? } else { file.close().await? }
            }
            Medium::Owner => {
                let changes = AttributeChanges { uid: Some(number), ..Default::default() };
                program.set_attributes(self.ino, changes).await?;
            }
            Medium::Replacement => {
                let file = program.create(&name).await?;
                file.write(Some(0), &number.to_le_bytes(), WaitFor::Slot).await?;
                file.close().await?;
                program.rename(&name, &link(self.directory, 0), RenameMode::Replace).await?;
            }
            Medium::Names => _ = program.make(&name, FileType::Regular).await?,
        }
        if syncs && self.medium != Medium::Data {
            program.sync().await?;
        }

        let synced = if syncs { number } else { self.marks.get().synced };
        self.marks.update(|marks| Marks { returned: number, synced, ..marks });
        Ok(())
    }

    /// Reads it, and compares that with the marks from before the read, or before a snapshot.
    pub(super) async fn check(
        &self,
        program: &Program,
        before: Marks,
        anomalies: &Anomalies,
    ) -> Result<(), Errno> {
        // Until a change has returned, caches may lack it.
        let shared = before.shared.min(before.returned);
        let found = self.read(program, shared.max(before.synced)).await?;

        let (host, Self { medium, directory, .. }) = (&program.mount.host, self);
        let text = || format!("{host} reads {found:?} of {medium:?} in {directory:?}: {before:?}");
        match found {
            Some(it) if it > self.marks.get().begun => {
                trace::violation("data_before_record", text())
            }
            Some(it) if it < before.synced => trace::violation("synced_is_durable", text()),
            Some(it) if it < shared => trace::violation("shared_is_durable", text()),
            Some(it) if it >= before.returned => {}
            _ => anomalies.add("lease_before_answer", text(), &[&self.writer]),
        }

        if let Some(number) = found.filter(|_| *host != self.writer.host) {
            self.marks.update(|marks| Marks { shared: marks.shared.max(number), ..marks });
        }
        Ok(())
    }

    /// `None` for a file without its data. Of names, it looks for those from `first` on.
    async fn read(&self, program: &Program, first: u32) -> Result<Option<u32>, Errno> {
        match self.medium {
            Medium::Owner => Ok(Some(program.attributes(self.ino).await?.owner.uid)),
            Medium::Names => {
                let mut number = first;
                while program.look_up(&link(self.directory, number)).await?.is_some() {
                    number += 1;
                }
                Ok(number.checked_sub(1))
            }
            Medium::Data | Medium::Replacement => {
                let data = program.open_name(&link(self.directory, 0)).await?.read().await?;
                Ok(data[..].try_into().ok().map(u32::from_le_bytes))
            }
        }
    }

    pub(super) fn is_replaced(&self) -> bool {
        self.medium == Medium::Replacement
    }

    /// Checks that an open file keeps its content while it is replaced.
    pub(super) async fn keep_open(&self, program: &Program) -> Result<(), Errno> {
        let file = program.open_name(&link(self.directory, 0)).await?;
        let first = file.read().await?;
        tokio::time::sleep(up_to(OPEN_TIME_MAX)).await;

        if file.read().await? != first {
            trace::violation("open_file_stays", format!("{:?} has changed", file.ino));
        }
        coverage::add("check.open_orphan", (program.attributes(file.ino).await?.links == 0).into());
        Ok(())
    }
}
