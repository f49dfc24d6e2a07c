//! An image with a partition table and a boot loader is converted to a volume, and boots with
//! QEMU's BIOS.
//!
//! The boot loader is minimal: the master boot record loads the first sector of its partition,
//! which prints a line on the serial port. If the volume has another block size than the image was
//! made for, neither is found.

use anyhow::Context;
use spline_harness::guest::{BootSource, Machine};
use spline_harness::vhost::VhostExport;
use spline_harness::{Cluster, Guest, Tool};
use std::os::unix::fs::FileExt;
use std::path::Path;

const SECTOR: u64 = 512;
const IMAGE: u64 = 2 << 20;
/// Start of the partition in sectors. As in old images, it is not aligned.
pub(crate) const START: u32 = 63;
/// Its length, in sectors.
pub(crate) const SECTORS: u32 = 4000;
/// The text that the boot sector of the partition prints.
pub(crate) const SAID: &str = "booted from the partition";

/// Loaded at 0x7c00. Reads the first sector of the first partition to 0x7e00 with the BIOS (int
/// 13h, function 42h), and jumps there.
#[rustfmt::skip]
const MASTER_BOOT_RECORD: [u8; 0x32] = [
    0x31, 0xc0,                   // xor ax, ax
    0x8e, 0xd8,                   // mov ds, ax
    0x8e, 0xd0,                   // mov ss, ax
    0xbc, 0x00, 0x7c,             // mov sp, 0x7c00
    0x66, 0xa1, 0xc6, 0x7d,       // mov eax, [0x7dc6]    the partition's first sector
    0x66, 0xa3, 0x2a, 0x7c,       // mov [0x7c2a], eax    into the packet
    0xbe, 0x22, 0x7c,             // mov si, 0x7c22       the packet
    0xb4, 0x42,                   // mov ah, 0x42
    0xcd, 0x13,                   // int 0x13
    0x72, 0x05,                   // jc stop
    0xea, 0x00, 0x7e, 0x00, 0x00, // jmp 0:0x7e00
    0xf4, 0xeb, 0xfd,             // stop: hlt; jmp stop
    0x10, 0x00, 0x01, 0x00,       // packet: its size, one sector
    0x00, 0x7e, 0x00, 0x00,       // to 0:0x7e00
    0, 0, 0, 0, 0, 0, 0, 0,       // from this sector
];

/// Loaded at 0x7e00. Writes the text after it to the serial port. The BIOS writes the rest of its
/// own output there from the timer's interrupt, which would split the text.
#[rustfmt::skip]
const BOOT_SECTOR: [u8; 16] = [
    0xfa,             // cli
    0xbe, 0x10, 0x7e, // mov si, 0x7e10
    0xba, 0xf8, 0x03, // mov dx, 0x3f8
    0xac,             // next: lodsb
    0xee,             // out dx, al
    0x84, 0xc0,       // test al, al
    0x75, 0xfa,       // jnz next
    0xf4, 0xeb, 0xfd, // stop: hlt; jmp stop
];

/// Creates the image, in the format of images for download.
fn image(dir: &Path) -> anyhow::Result<String> {
    let (raw, qcow2) = (dir.join("image.raw"), dir.join("image.qcow2"));
    let file = std::fs::File::create(&raw)?;
    file.set_len(IMAGE)?;
    file.write_all_at(&MASTER_BOOT_RECORD, 0)?;
    // Active, without cylinders and heads, type Linux, then start and length.
    let entry = [&[0x80, 0, 0, 0, 0x83, 0, 0, 0][..], &START.to_le_bytes(), &SECTORS.to_le_bytes()]
        .concat();
    file.write_all_at(&entry, 446)?;
    file.write_all_at(&[0x55, 0xaa], 510)?;
    let text = format!("{SAID}\n\0");
    file.write_all_at(&[&BOOT_SECTOR, text.as_bytes()].concat(), u64::from(START) * SECTOR)?;
    let (raw, qcow2) = (raw.to_string_lossy().into_owned(), qcow2.to_string_lossy().into_owned());
    Tool::new("qemu-img").args(["convert", "-f", "raw", "-O", "qcow2", &raw, &qcow2]).run()?;
    Ok(qcow2)
}

/// Creates a volume and converts the image to it, as a user does.
pub(crate) fn create(cluster: &Cluster, volume: &str) -> anyhow::Result<()> {
    let mut export = cluster.serve(volume, "64M")?;
    let image = image(cluster.dir())?;
    Tool::new("qemu-img")
        .args(["convert", "-n", "-f", "qcow2", "-O", "raw", &image, &export.uri()])
        .run()
        .context("convert the image")?;
    export.nebd.kill9()
}

/// Boots the guest.
pub(crate) fn boots(cluster: &Cluster, export: &VhostExport) -> anyhow::Result<()> {
    let machine = Machine { boots: BootSource::FirstDisk, ..Machine::new([(&*export.socket, 1)]) };
    let mut guest = Guest::start(cluster.dir(), "bios", &machine, "")?;
    guest.wait_for_console(SAID)
}
