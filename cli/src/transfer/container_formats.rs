//! The containers in which disks travel, and how they are known: by their first bytes, their last
//! bytes, or their names. Pure.
//!
//! Invariant: what has a partition table or a common file system is a disk, whatever an earlier use
//! has left in its first bytes.

use super::tar_header::is_tar;
use Extraction::{Advice, Convert, Extract, Packed, Qemu, Tar, Zip};

/// Bytes at the start by which containers are known. An ISO image shows only after 32 KiB.
pub(super) const HEAD_BYTES: u64 = 36 << 10;
/// Bytes at the end by which others are known.
pub(super) const TAIL_BYTES: usize = 512;

/// Something that is not a raw disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Container {
    /// What people call it, with its article.
    pub(super) what: &'static str,
    pub(super) extraction: Extraction,
    /// Endings of its names, separated by spaces.
    suffixes: &'static str,
    /// It begins with one of these.
    magics: &'static [&'static [u8]],
}

/// How the disk gets out.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Extraction {
    /// This program packs a stream, and unpacks it with `-dc`.
    Packed(&'static str),
    Tar,
    Zip,
    /// qemu-img knows it by this name.
    Qemu(&'static str),
    /// This command makes the raw image `{out}` of the file `{in}`.
    Convert(&'static str),
    /// This command fills the new directory `{out}` from the file `{in}`.
    Extract(&'static str),
    /// No command can be given.
    Advice(&'static str),
}

const fn known(
    what: &'static str,
    suffixes: &'static str,
    magics: &'static [&'static [u8]],
    extraction: Extraction,
) -> Container {
    Container { what, extraction, suffixes, magics }
}

pub(super) const TAR: Container = known("a tar archive", "tar", &[], Tar);
const VHD: Container = known("a VHD image", "vhd vpc", &[b"conectix"], Qemu("vpc"));
const VDI: Container = known("a VDI image", "vdi", &[], Qemu("vdi"));
const DMG: Container = known("a DMG image", "dmg", &[], Qemu("dmg"));
const LZMA: Container = known("an lzma file", "lzma", &[], Packed("lzma"));
const BROTLI: Container = known("a Brotli file", "br", &[], Packed("brotli"));
pub(super) const COMPRESS: Container =
    known("a file of compress", "z", &[b"\x1f\x9d\x90"], Packed("gzip"));
const ENCRYPTED: Container = known(
    "an encrypted file",
    "gpg pgp age",
    &[b"age-encryption.org/", b"-----BEGIN AGE ", b"-----BEGIN PGP MESSAGE", b"Salted__"],
    Advice("decrypt it first"),
);
const VMDK: Container = known("a VMDK image", "vmdk", &[b"KDMV", b"COWD"], Qemu("vmdk"));
const CPIO: Container = known(
    "a cpio archive",
    "cpio",
    &[],
    Extract("mkdir {out} && cpio -id --no-absolute-filenames -D {out} < {in}"),
);
const XVA: Container = known(
    "an XVA export of Xen",
    "xva",
    &[],
    Convert(
        "mkdir {out}.d && tar -xf {in} -C {out}.d && xva-img -p disk-export {out}.d/Ref:*/ {out}",
    ),
);
const ZFS: Container = known(
    "a stream of zfs send",
    "",
    &[],
    Advice("receive it with zfs receive, and load its device in /dev/zvol"),
);
const PAGE: Container = known(
    "a web page or other text",
    "",
    &[],
    Advice("read it; if a download has failed, repeat it with curl -fL"),
);

const ALL: &[Container] = &[
    known("a gzip file", "gz gzip", &[b"\x1f\x8b\x08"], Packed("gzip")),
    COMPRESS,
    known("an xz file", "xz", &[b"\xfd7zXZ\0"], Packed("xz")),
    known("a zstd file", "zst zstd", &[b"\x28\xb5\x2f\xfd", b"\x50\x2a\x4d\x18"], Packed("zstd")),
    known("a bzip2 file", "bz2", &[b"BZh"], Packed("bzip2")),
    known("an lz4 file", "lz4", &[b"\x04\x22\x4d\x18", b"\x02\x21\x4c\x18"], Packed("lz4")),
    known("an lzop file", "lzo", &[b"\x89LZO\0\r\n"], Packed("lzop")),
    known("an lzip file", "lz", &[b"LZIP\x01"], Packed("lzip")),
    LZMA,
    BROTLI,
    known("a qcow image", "", &[b"QFI\xfb\0\0\0\x01"], Qemu("qcow")),
    known("a qcow2 image", "qcow2 qcow qc2", &[b"QFI\xfb"], Qemu("qcow2")),
    known("a QED image", "qed", &[b"QED\0"], Qemu("qed")),
    known("a VHDX image", "vhdx", &[b"vhdxfile"], Qemu("vhdx")),
    known(
        "a checkpoint of Hyper-V",
        "avhdx avhd",
        &[],
        Advice("merge it into its parent with Merge-VHD"),
    ),
    known(
        "a Parallels image",
        "hds",
        &[b"WithoutFreeSpace", b"WithouFreSpacExt"],
        Qemu("parallels"),
    ),
    known("a Bochs image", "", &[b"Bochs Virtual HD Image"], Qemu("bochs")),
    known("a cloop image", "", &[b"#!/bin/sh\n#V2.0 Format"], Qemu("cloop")),
    VMDK,
    VHD,
    VDI,
    DMG,
    known(
        "an Android sparse image",
        "simg",
        &[b"\x3a\xff\x26\xed"],
        Convert("simg2img {in} {out}"),
    ),
    known(
        "an image of ntfsclone",
        "",
        &[b"\0ntfsclone-image"],
        Convert("ntfsclone -r -o {out} {in}"),
    ),
    known(
        "an image of Partclone",
        "",
        &[b"partclone-image"],
        Convert("partclone.restore --restore_raw_file -s {in} -o {out}"),
    ),
    known(
        "an EWF image",
        "e01",
        &[b"EVF\t\r\n\xff\0"],
        Convert("ewfexport -u -f raw -t - {in} > {out}"),
    ),
    TAR,
    known("an OVA archive", "ova", &[], Tar),
    XVA,
    CPIO,
    known("a zip archive", "zip", &[b"PK\x03\x04", b"PK\x07\x08", b"PK\x05\x06"], Zip),
    known("a 7z archive", "7z", &[b"7z\xbc\xaf\x27\x1c"], Extract("7z x -o{out} {in}")),
    known("a RAR archive", "rar", &[b"Rar!\x1a\x07"], Extract("unrar x {in} {out}/")),
    known("a cabinet archive", "cab", &[b"MSCF\0\0\0\0"], Extract("7z x -o{out} {in}")),
    known("an ar archive", "", &[b"!<arch>\n"], Extract("mkdir {out} && ar x --output {out} {in}")),
    known(
        "a VMA backup of Proxmox",
        "vma",
        &[b"VMA\0\0\0\0\x01"],
        Extract("vma extract {in} {out}"),
    ),
    known(
        "from rbd export --export-format 2",
        "",
        &[b"rbd image v"],
        Advice(
            "export it without that flag, or with rbd export-diff for each snapshot; rbd import \
             --export-format 2 brings it back into Ceph",
        ),
    ),
    known(
        "a WIM archive",
        "wim",
        &[b"MSWIM\0\0\0"],
        Advice("it has files and no disk, apply it to a file system with wimlib-imagex"),
    ),
    ENCRYPTED,
    known(
        "a pointer of Git LFS",
        "",
        &[b"version https://git-lfs"],
        Advice("fetch the image with git lfs pull"),
    ),
];

/// Those that may begin with anything, so that only the name tells.
const WITHOUT_MAGIC: [Container; 4] = [LZMA, BROTLI, COMPRESS, ENCRYPTED];

/// How the answers of web servers begin, in lower case.
const PAGES: [&str; 9] = ["<", "{\"", "{\n", "http/", "401 ", "403 ", "404 ", "404:", "not found"];

impl Container {
    /// What these first bytes belong to; `None` for a raw disk.
    pub(super) fn of_head(head: &[u8]) -> Option<Self> {
        if is_disk(head) {
            return None;
        }
        // First, because it begins with a name, which may look like anything.
        if is_tar(head) {
            return Some(if has(head, 0, b"ova.xml\0") { XVA } else { TAR });
        }

        let listed = ALL.iter().find(|it| it.magics.iter().any(|magic| head.starts_with(magic)));
        let others = [
            (VDI, has(head, 64, b"\x7f\x10\xda\xbe")),
            (LZMA, has(head, 0, b"]\0\0") && has(head, 5, &[0xff; 8])),
            (ZFS, has(head, 8, b"\xac\xcb\xba\xf5\x02\0\0\0")),
            (CPIO, is_cpio(head)),
        ];
        listed
            .copied()
            .or_else(|| others.iter().find(|(_, is)| *is).map(|(it, _)| *it))
            .or_else(|| of_text(head))
    }

    /// Like [`Self::of_head`], for a file with this name.
    pub(super) fn of_file(head: &[u8], name: &str) -> Option<Self> {
        let named = Self::of_name(name).map(|(it, _)| it);
        Self::of_head(head).or(named.filter(|it| WITHOUT_MAGIC.contains(it) && !is_disk(head)))
    }

    /// What the last bytes of so many belong to. Such a container may begin like a raw disk.
    pub(super) fn of_tail(tail: &[u8], length: u64) -> Option<Self> {
        let before = length.checked_sub(TAIL_BYTES as u64)?;
        // A disk to which a smaller VHD was once written does not end with it.
        let is_fixed_vhd = has(tail, 0, b"conectix") && has(tail, 48, &before.to_be_bytes());
        is_fixed_vhd
            .then_some(VHD)
            .or_else(|| has(tail, 0, b"koly\0\0\0\x04\0\0\x02\0").then_some(DMG))
    }

    /// What a name promises, and the name without that ending.
    pub(super) fn of_name(name: &str) -> Option<(Self, String)> {
        let (stem, suffix) = name.rsplit_once('.')?;
        let (suffix, rest) = match suffix.to_ascii_lowercase().as_str() {
            "tgz" => ("gz".into(), ".tar"),
            "txz" => ("xz".into(), ".tar"),
            "tzst" => ("zst".into(), ".tar"),
            "tbz" | "tbz2" => ("bz2".into(), ".tar"),
            other => (other.to_owned(), ""),
        };
        let found =
            ALL.iter().find(|it| it.suffixes.split_whitespace().any(|known| known == suffix))?;
        Some((*found, format!("{stem}{rest}")))
    }

    /// What is inside of another container, of which only the first bytes are known, if any.
    pub(super) fn inside(head: &[u8], name: &str) -> Option<Self> {
        let named = Self::of_name(name).map(|(it, _)| it);
        Self::of_file(head, name).or(named.filter(|it| head.is_empty() || [VHD, DMG].contains(it)))
    }
}

/// Whether it has a partition table, or the mark of ISO 9660, UDF, ext4 or LVM. Their tools leave
/// the first bytes as they were.
pub(super) fn is_disk(head: &[u8]) -> bool {
    let has_table =
        has(head, 510, b"\x55\xaa") && (0..4).all(|entry| head[446 + 16 * entry] & 0x7f == 0);
    // The revision and the upper bytes of the block size, because two bytes alone are found in one
    // packed file of 65,536.
    let is_ext =
        has(head, 1080, b"\x53\xef") && has(head, 1049, &[0; 3]) && has(head, 1101, &[0; 3]);
    has_table
        || is_ext
        || has(head, 512, b"LABELONE")
        || has(head, 32769, b"CD001")
        || has(head, 32769, b"BEA01")
}

fn has(bytes: &[u8], offset: usize, magic: &[u8]) -> bool {
    bytes.get(offset..).is_some_and(|rest| rest.starts_with(magic))
}

fn is_cpio(head: &[u8]) -> bool {
    match head {
        [b'0', b'7', b'0', b'7', b'0', ..] => {
            head.get(..76).is_some_and(|it| it.iter().all(u8::is_ascii_hexdigit))
        }
        // The binary format, whose name must be as long as the header says.
        [0xc7, 0x71, ..] if head.len() > 26 => {
            let name_bytes = head[26..].iter().position(|byte| *byte == 0).map(|end| end + 1);
            name_bytes == Some(u16::from_le_bytes([head[20], head[21]]).into())
        }
        _ => false,
    }
}

fn of_text(head: &[u8]) -> Option<Container> {
    let text = String::from_utf8_lossy(head).to_ascii_lowercase().replace('\r', "");
    let text = text.trim_start_matches('\u{feff}').trim_start();
    let is_text = !text.contains(|c: char| c.is_ascii_control() && !c.is_ascii_whitespace());
    let is_descriptor =
        text.starts_with("# disk descriptorfile") || (is_text && text.contains("\ncreatetype="));
    let is_page = is_text && PAGES.iter().any(|start| text.starts_with(start));
    is_descriptor.then_some(VMDK).or(is_page.then_some(PAGE))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(parts: &[(usize, &[u8])]) -> Vec<u8> {
        let mut head = vec![0; HEAD_BYTES as usize];
        for (offset, bytes) in parts {
            head[*offset..][..bytes.len()].copy_from_slice(bytes);
        }
        head
    }

    #[test]
    fn containers_are_known_by_their_first_bytes() {
        for (head, what) in [
            (&b"Rar!\x1a\x07\x01\0"[..], "RAR"),
            (b"7z\xbc\xaf\x27\x1c\0\x04", "7z"),
            (b"VMA\0\0\0\0\x01", "VMA"),
            (b"\x3a\xff\x26\xed\x01\0", "Android"),
            (b"rbd image v2\n", "rbd export"),
            (b"\xc7\x71\0\0\0\0\xa4\x81\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0a\0", "cpio"),
            (&[b"070701", &[b'0'; 104][..]].concat(), "cpio"),
            (b"\xef\xbb\xbf\r\n# Disk DescriptorFile\r\nversion=1", "VMDK"),
            (b"version=1\ncreateType=\"vmfs\"\n", "VMDK"),
            (b"\n<!DOCTYPE html>\n<title>Nicht m\xf6glich</title>", "web page"),
            (b"<?xml version=\"1.0\"?><Error><Code>AccessDenied</Code></Error>", "web page"),
            (b"404: Not Found", "web page"),
        ] {
            let found = Container::of_head(head).expect(what);
            assert!(found.what.contains(what), "{what}: {found:?}");
        }
    }

    #[test]
    fn a_disk_is_a_disk_whatever_it_begins_with() {
        let marks: [(usize, &[u8]); 4] =
            [(510, b"\x55\xaa"), (1080, b"\x53\xef"), (512, b"LABELONE"), (32769, b"CD001")];
        for magic in ALL.iter().flat_map(|it| it.magics) {
            assert!(Container::of_head(&disk(&[(0, magic)])).is_some(), "{magic:?}");
            for mark in marks {
                assert_eq!(
                    Container::of_head(&disk(&[(0, magic), mark])),
                    None,
                    "{magic:?} {mark:?}"
                );
            }
        }
        for head in [
            disk(&[]),
            disk(&[(0, b"<html>")]),
            disk(&[(257, b"ustar")]),
            disk(&[(0, b"\xc7\x71")]),
        ] {
            assert_eq!(Container::of_head(&head), None);
        }
    }

    #[test]
    fn a_footer_counts_only_if_it_fits_the_length() {
        let footer = disk(&[(0, b"conectix"), (48, &(1u64 << 20).to_be_bytes())]);
        assert_eq!(Container::of_tail(&footer, (1 << 20) + 512), Some(VHD));
        assert_eq!(Container::of_tail(&footer, 2 << 20), None);
    }

    #[test]
    fn the_name_decides_only_where_no_magic_can() {
        let (unknown, table) = (disk(&[(0, b"\x8c\x0d\x04\x09")]), disk(&[(510, b"\x55\xaa")]));
        for name in ["d.img.gpg", "k.img.lzma", "x.img.br", "x.img.Z"] {
            assert!(Container::of_file(&unknown, name).is_some(), "{name}");
            assert!(Container::inside(&unknown, name).is_some(), "{name}");
            assert_eq!(Container::of_file(&table, name), None, "{name}");
        }
        assert_eq!(Container::of_file(&unknown, "raw.gz"), None);
        assert!(Container::of_name("x.avhdx").is_some());
    }
}
