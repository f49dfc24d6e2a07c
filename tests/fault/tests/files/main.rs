//! Shared file systems through two real mounts. Needs root.

mod faults;
mod fixture;
mod history;
mod lent_epochs;
mod loads;
mod sessions;
mod tiered;

mod system {
    mod direct_path;
    mod failover;
    mod handles;
    mod handover;
    mod locks;
    mod mount_role;
    mod parts;
    mod posix;
    mod snapshot_directories;
    mod syncs;
    mod tier;
    mod tier_backups;
    mod volumes;
}

mod soak {
    mod full;
    mod guest;
    mod history;
    mod nfs;
    mod outages;
    mod samba;
    mod suites;
    mod tier;
    mod tier_backups;
    mod virtio_fs;
}
