//! Snapshots, clones and backups, with real processes. One file for each aspect.

mod backup_fixture;
mod backups;
mod clone_model;
mod commands;
mod exports;
mod history;
mod lost_cluster;
mod old_metadata;
mod replicas;
mod schedules;
mod system;
mod tasks;
mod transfer;
mod volume_io;
