//! Snapshots, clones, backups, mirrors, pools and the trash, with real processes. One file for each
//! aspect.

mod backups;
mod clone_model;
mod commands;
mod encryption;
mod exports;
mod history;
mod in_place;
mod lost_cluster;
mod mirrors;
mod old_metadata;
mod pools;
mod schedules;
mod system;
mod tasks;
mod transfer;
mod trash;
