//! One file system on a volume in memory, with mounts that the tests play message by message.

mod creates;
mod directory_tier;
mod full_pool;
mod lending;
mod memory_pool;
mod memory_volume;
mod obstacles;
mod overtaking;
mod protocol;
mod quotas;
mod rig;
mod rights;
mod snapshot_directories;
mod storage;
mod tier;
