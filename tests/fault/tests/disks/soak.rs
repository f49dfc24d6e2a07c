//! Clusters of small disks that fill up. These tests write too much for each run of the others.

mod checked_volume;
mod copies;
mod full_cluster;
mod returning_disk;

/// The setting of each small disk. Guests may take all but its two spare chunks.
const SMALL_DISK: &str = "capacity = \"256M\"\n";
const GUEST_MIB: u64 = 224;
const MIB: u64 = 1 << 20;
