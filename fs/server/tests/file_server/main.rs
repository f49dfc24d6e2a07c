//! One file system on a volume in memory, with mounts that the tests play message by message.

mod directory_tier;
mod lending;
mod memory_volume;
mod obstacles;
mod protocol;
mod rig;
mod rights;
mod storage;
mod tier;
