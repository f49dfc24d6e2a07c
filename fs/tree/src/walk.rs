//! Goes through the files below a path, one bounded step at a time. Changes nothing.
//!
//! Its cursor comes from an operator. So any numbers in it must do no harm.

use crate::error::{Result, ensure};
use crate::keys::RowId;
use crate::transaction::Transaction;
use crate::values::{Inode, Listed};
use crate::{directories, extents};
use spline_files::limits::{IO_BYTES_MAX, LIST_ITEMS_MAX};
use spline_files::{DirectoryPath, Errno, FileType, Ino, Link, WalkLevel};
use std::ops::Range;

/// A read has up to so many bytes, and begins at a multiple of them.
const RANGE_BYTES: u64 = IO_BYTES_MAX as u64;

/// Bytes of one file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileRange {
    /// The file.
    pub ino: Ino,
    /// Its offsets.
    pub range: Range<u64>,
}

impl FileRange {
    /// The aligned MiB in which an offset lies.
    pub fn around(ino: Ino, offset: u64) -> Self {
        let start = offset - offset % RANGE_BYTES;
        Self { ino, range: start..start.saturating_add(RANGE_BYTES) }
    }
}

/// The cursor at the start of a directory or a file.
pub(crate) fn begin(tx: &mut Transaction, path: &DirectoryPath) -> Result<Vec<WalkLevel>> {
    let ino = path.names().try_fold(Ino::ROOT, |directory, name| {
        let child = directories::find(tx, &Link { directory, name })?;
        Result::<_>::Ok(child.ok_or(Errno::NotFound)?.inode.ino)
    })?;
    Ok(vec![WalkLevel { ino, at: 0 }])
}

/// Returns the regular file at which the cursor stands. Otherwise it moves on by one name.
pub(crate) fn file_at(tx: &mut Transaction, cursor: &mut Vec<WalkLevel>) -> Result<Option<Inode>> {
    let Some(WalkLevel { ino, at }) = cursor.pop() else { return Ok(None) };
    let Some(inode) = tx.find_inode(ino)? else { return Ok(None) };
    if inode.mode.is(FileType::Regular) {
        cursor.push(WalkLevel { ino, at });
        return Ok(Some(inode));
    }

    let position = at.saturating_add(1);
    let next =
        tx.scan::<Listed>(RowId::Position { directory: ino, position }).next().transpose()?;
    if let Some(next) = next {
        ensure(cursor.len() + 2 <= LIST_ITEMS_MAX, Errno::Loop)?;
        cursor.push(WalkLevel { ino, at: next.number });
        cursor.push(WalkLevel { ino: next.value.ino, at: 0 });
    }
    Ok(None)
}

/// Moves the cursor on by one name, or behind the next MiB with data, which it returns.
pub(crate) fn next_range(
    tx: &mut Transaction,
    cursor: &mut Vec<WalkLevel>,
) -> Result<Option<FileRange>> {
    let (Some(file), Some(level)) = (file_at(tx, cursor)?, cursor.last_mut()) else {
        return Ok(None);
    };
    let Some(offset) = extents::next_data(tx, &file, level.at.min(file.size))? else {
        cursor.pop();
        return Ok(None);
    };

    let FileRange { ino, range } = FileRange::around(file.ino, offset);
    level.at = range.end;
    Ok(Some(FileRange { ino, range: range.start..range.end.min(file.size) }))
}

/// The path of the file at which the cursor stands, for people.
pub(crate) fn path_of(
    tx: &mut Transaction,
    start: &DirectoryPath,
    cursor: &[WalkLevel],
) -> Result<String> {
    let mut path = start.to_string().trim_end_matches('/').to_owned();
    for &WalkLevel { ino: directory, at: position } in
        cursor.split_last().map_or(&[][..], |it| it.1)
    {
        let listed = tx.get::<Listed>(RowId::Position { directory, position })?;
        path.push('/');
        path.push_str(
            &listed.map_or("?".into(), |it| String::from_utf8_lossy(it.name.bytes()).into_owned()),
        );
    }
    Ok(path)
}
