//! One file system on a volume in memory, with mounts that the tests play message by message.

mod directory_tier;
mod full_pool;
mod lending;
mod memory_pool;
mod memory_volume;
mod obstacles;
mod protocol;
mod rig;
mod rights;
mod storage;
mod tier;
