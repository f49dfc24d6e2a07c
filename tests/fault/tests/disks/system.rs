//! Tests that mount a small file system.

mod disk_full;
mod random_faults;
