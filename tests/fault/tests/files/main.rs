//! Shared file systems through two real mounts. Needs root.

mod faults;
mod fixture;
mod loads;
mod sessions;

mod system {
    mod failover;
    mod locks;
    mod posix;
    mod volumes;
}

mod soak {
    mod full;
    mod guest;
    mod outages;
    mod suites;
}
