//! The two tables of a directory: by name for lookups, and by position for listings.

use crate::error::{Result, ensure};
use crate::keys::RowId;
use crate::transaction::Transaction;
use crate::values::{Inode, Listed, Named, subtract};
use bytes::Bytes;
use spline_files::codec::Malformed;
use spline_files::limits::ENTRIES_MAX;
use spline_files::{DirectoryPath, Entry, Errno, Ino, Link, Subject};

const DOT_POSITION: u64 = 1;
pub(crate) const DOT_DOT_POSITION: u64 = 2;
/// Those of a directory without subdirectories: its name and `.`.
pub(crate) const EMPTY_LINKS: u32 = 2;

/// An inode under one of its names.
#[derive(Clone, Copy)]
pub(crate) struct Child {
    pub(crate) inode: Inode,
    position: u64,
}

pub(crate) fn load(tx: &mut Transaction, ino: Ino) -> Result<Inode> {
    let inode = tx.inode(ino)?;
    ensure(inode.is_directory(), Errno::NotDirectory)?;
    Ok(inode)
}

pub(crate) fn find(tx: &mut Transaction, link: &Link) -> Result<Option<Child>> {
    let Some(Named { ino, position }) = tx.get(name_id(link))? else { return Ok(None) };
    Ok(Some(Child { inode: tx.find_inode(ino)?.ok_or(Malformed("name"))?, position }))
}

/// The directory at a path. Symbolic links are not followed.
pub(crate) fn resolve(tx: &mut Transaction, path: &DirectoryPath) -> Result<Inode> {
    path.names().try_fold(load(tx, Ino::ROOT)?, |directory, name| {
        let child = find(tx, &Link { directory: directory.ino, name })?.ok_or(Errno::NotFound)?;
        ensure(child.inode.is_directory(), Errno::NotDirectory).map(|()| child.inode)
    })
}

/// Lets a name stand for `new` instead of `old`. The caller saves the directory.
///
/// A replaced name keeps its position, so that a listing under way shows it exactly once.
pub(crate) fn set(
    tx: &mut Transaction,
    directory: &mut Inode,
    link: &Link,
    old: Option<&Child>,
    new: Option<&Inode>,
) -> Result<()> {
    ensure(directory.links > 0, Errno::NotFound)?;
    let position = old.map_or(directory.last_position + 1, |old| old.position);
    let position_id = RowId::Position { directory: link.directory, position };
    let listed = |inode: &Inode| Listed { ino: inode.ino, name: link.name.clone() };

    if let Some(old) = old {
        tx.remove(name_id(link))?;
        tx.remove_known(position_id, &listed(&old.inode))?;
        subtract(&mut directory.counts.names, 1)?;
        directory.links -= u32::from(old.inode.is_directory());
    }
    if let Some(new) = new {
        tx.insert(name_id(link), &Named { ino: new.ino, position })?;
        tx.insert(position_id, &listed(new))?;
        directory.counts.names += 1;
        directory.last_position = directory.last_position.max(position);
        let links = directory.links.checked_add(new.is_directory().into());
        directory.links = links.ok_or(Errno::TooManyLinks)?;
    }

    tx.mark_changed(Subject::Name(link.clone()));
    Ok(())
}

/// A removed directory lists nothing, because its parent may be gone.
pub(crate) fn list(tx: &mut Transaction, ino: Ino, after: u64, count: u32) -> Result<Vec<Entry>> {
    let directory = load(tx, ino)?;
    if directory.links == 0 || after >= directory.last_position {
        return Ok(Vec::new());
    }

    let dots = [
        Entry { position: DOT_POSITION, name: Bytes::from_static(b"."), ino },
        Entry {
            position: DOT_DOT_POSITION,
            name: Bytes::from_static(b".."),
            ino: directory.parent,
        },
    ];
    let rows = tx.scan::<Listed>(RowId::Position { directory: ino, position: after + 1 });
    let names = rows.map(|row| {
        let row = row?;
        Ok(Entry { position: row.number, name: row.value.name.bytes().clone(), ino: row.value.ino })
    });
    let entries = dots.into_iter().filter(|dot| dot.position > after).map(Ok).chain(names);
    entries.take(count.min(ENTRIES_MAX) as usize).collect()
}

fn name_id(link: &Link) -> RowId<'_> {
    RowId::Name { directory: link.directory, name: link.name.bytes() }
}
