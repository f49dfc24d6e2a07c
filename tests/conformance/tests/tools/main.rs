//! Exports as other projects' programs see them.

mod fio;
mod image_locks;
mod nbdcopy;
mod nbdinfo;
mod qemu_img;
mod qemu_io;
