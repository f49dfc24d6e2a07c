//! Tests that mount a small file system.

mod disk_full;
mod file_systems;
mod grey;
mod random_faults;
