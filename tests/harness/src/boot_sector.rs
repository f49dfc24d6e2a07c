//! The smallest guest: a boot sector that writes itself to the next sector of its disk. It uses the
//! firmware, and so virtio. Then it ends QEMU with the debug-exit device, with [`WROTE`] or another
//! status.

/// Bytes of a sector.
pub const BYTES: usize = 512;
/// What the firmware expects at the end of a boot sector.
const SIGNATURE: [u8; 2] = [0x55, 0xaa];
const CODE: [u8; 28] = [
    0x31, 0xc0, // xor ax, ax
    0x8e, 0xc0, // mov es, ax
    0xbb, 0x00, 0x7c, // mov bx, 0x7c00: where the firmware has put this sector
    0xb8, 0x01, 0x03, // mov ax, 0x0301: write one sector
    0xb9, 0x02, 0x00, // mov cx, 2: cylinder 0, the second sector
    0xb6, 0x00, // mov dh, 0: head 0 of the disk that was booted
    0xcd, 0x13, // int 0x13
    0xb0, 0x10, // mov al, 0x10
    0x73, 0x02, // jnc: written
    0xb0, 0x11, // mov al, 0x11
    0xe6, 0xf4, // out 0xf4, al
    0xf4, // hlt
    0xeb, 0xfd, // back to hlt
];
/// Exit status of QEMU after 0x10 was written to its debug-exit device: twice this number plus one.
pub const WROTE: i32 = 0x21;
/// QEMU's arguments for that device.
pub const DEBUG_EXIT: &str = "-display none -no-reboot -device isa-debug-exit,iobase=0xf4,iosize=4";

/// The first sector of the guest's disk.
pub fn bytes() -> Vec<u8> {
    let mut sector = CODE.to_vec();
    sector.resize(BYTES - SIGNATURE.len(), 0);
    sector.extend(SIGNATURE);
    sector
}
