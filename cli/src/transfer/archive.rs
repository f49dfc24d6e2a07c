//! Finds the first disk in the beginning of a tar or zip archive. Pure.
//!
//! Called by `container_advice`, which has the whole archive unpacked if none is found. So whatever
//! is unusual or damaged is `None`. An ISO image often only accompanies a disk, so it is taken only
//! if the archive is seen to end without another one.

use super::container_formats::{Container, Extraction, is_disk};
use super::tar_header::{BLOCK_BYTES, is_tar, number, text};

/// Endings of the names of raw disks.
const RAW: [&str; 5] = ["raw", "img", "iso", "dd", "wic"];
/// A VMDK below this size only describes a disk that lies in other files.
const DESCRIPTOR_BYTES_MAX: u64 = 16 << 10;

/// A file in an archive.
pub(super) struct Member<'a> {
    pub(super) name: String,
    pub(super) size: Option<u64>,
    /// Of tar: its first bytes, if they are known. Of zip: an archive that begins with it.
    pub(super) head: &'a [u8],
}

impl Member<'_> {
    fn is_disk(&self) -> bool {
        let (name, base) =
            (self.name.to_ascii_lowercase(), self.name.rsplit('/').next().unwrap_or_default());
        let is_raw =
            |name: &str| name.rsplit_once('.').is_some_and(|(_, suffix)| RAW.contains(&suffix));
        let is_image = |it: Container| matches!(it.extraction, Extraction::Qemu(_));
        let is_named =
            Container::of_name(&name).is_some_and(|(it, stem)| is_image(it) || is_raw(&stem));
        // macOS adds a file with that prefix for each one.
        !base.starts_with("._") && (is_raw(&name) || is_named)
    }

    fn is_iso(&self) -> bool {
        let name = self.name.to_ascii_lowercase();
        Container::of_name(&name).map_or(name, |(_, stem)| stem).ends_with(".iso")
    }

    /// Unless it is only a part of a disk, or has a name that tools or terminals do not take as it
    /// is.
    fn usable(self) -> Option<Self> {
        let is_part = self.name.strip_suffix(".vmdk").is_some_and(|stem| {
            let unnumbered = stem.trim_end_matches(|c: char| c.is_ascii_digit());
            ["-s", "-f", "-delta"].iter().any(|end| unnumbered.ends_with(end))
                || self.size.is_some_and(|size| size < DESCRIPTOR_BYTES_MAX)
        });
        let is_odd = self.name.contains(|c: char| c.is_control() || "\\[*?\u{fffd}".contains(c));
        (!is_part && !is_odd && !self.name.starts_with('-')).then_some(self)
    }
}

pub(super) fn disk_in_tar(mut rest: &[u8]) -> Option<Member<'_>> {
    // What records have said about the next member.
    let mut long_name = None;
    let mut long_size = None;
    let mut is_sparse = false;
    let mut iso = None;

    while is_tar(rest) {
        let (header, after) = rest.split_at(BLOCK_BYTES);
        let stored = number(&header[124..136])?;
        let data = &after[..after.len().min(stored.try_into().ok()?)];
        match header[156] {
            b'L' => long_name = Some(text(data)),
            b'x' => {
                for (key, value) in
                    text(data).lines().filter_map(|line| line.split_once(' ')?.1.split_once('='))
                {
                    is_sparse |= key.starts_with("GNU.sparse.");
                    match key {
                        "GNU.sparse.name" => long_name = Some(value.into()),
                        "path" => long_name = long_name.or_else(|| Some(value.into())),
                        "GNU.sparse.realsize" | "GNU.sparse.size" => long_size = value.parse().ok(),
                        "size" => long_size = long_size.or(value.parse().ok()),
                        _ => {}
                    }
                }
            }
            kind => {
                let name = long_name.take().unwrap_or_else(|| match text(&header[345..500]) {
                    prefix if header[257..263] == *b"ustar\0" && !prefix.is_empty() => {
                        format!("{prefix}/{}", text(&header[..100]))
                    }
                    _ => text(&header[..100]),
                });
                let size = long_size.take().or(if kind == b'S' {
                    number(&header[483..495])
                } else {
                    Some(stored)
                });
                let has_holes = std::mem::take(&mut is_sparse) || kind == b'S';
                let member = Member { name, size, head: if has_holes { &[] } else { data } };
                if matches!(kind, b'0' | b'S' | 0)
                    && (has_holes || member.is_disk() || is_disk(data))
                {
                    if !member.is_iso() {
                        return member.usable();
                    }
                    iso = iso.or(Some(member));
                }
            }
        }
        rest = after.get(usize::try_from(stored).ok()?.checked_next_multiple_of(BLOCK_BYTES)?..)?;
    }

    iso.filter(|_| rest.starts_with(&[0; BLOCK_BYTES]))?.usable()
}

pub(super) fn disk_in_zip(mut rest: &[u8]) -> Option<Member<'_>> {
    // unzip translates other names.
    let is_plain = |member: &Member| member.name.is_ascii();
    let mut iso = None;

    while rest.starts_with(b"PK\x03\x04") {
        let field = |at: usize, bytes: usize| {
            Some(
                rest.get(at..at + bytes)?
                    .iter()
                    .rev()
                    .fold(0, |sum, byte| sum << 8 | usize::from(*byte)),
            )
        };
        let name_end = 30 + field(26, 2)?;
        let has_sizes = field(6, 2)? & 8 == 0;
        let size = field(22, 4)
            .map(|size| size as u64)
            .filter(|size| has_sizes && *size != u64::from(u32::MAX));
        let member = Member { name: text(rest.get(30..name_end)?), size, head: rest };
        if member.is_disk() {
            if !member.is_iso() {
                return member.usable().filter(is_plain);
            }
            iso = iso.or(Some(member));
        }
        rest = rest.get(name_end + field(28, 2)? + field(18, 4)?..)?;
    }

    iso.filter(|_| rest.starts_with(b"PK\x01\x02"))?.usable().filter(is_plain)
}
