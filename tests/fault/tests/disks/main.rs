//! Chunkservers under faults: damaged, full, swapped and lost disks, and their repair.

mod cluster_status;
mod coding;
mod damaged_block;
mod file_descriptor_limit;
mod lost_replica;
mod maintenance;
mod old_directories;
mod partial_writes;
mod rebuilds;
mod salvage;
mod scrub;
mod soak;
mod swapped_disks;
mod system;
mod wrong_address;
