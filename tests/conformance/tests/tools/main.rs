//! Exports as other projects' programs see them.

mod fio;
mod image_locks;
mod nbdcopy;
mod nbdinfo;
mod on_another_device;
mod qemu_img;
mod qemu_io;
