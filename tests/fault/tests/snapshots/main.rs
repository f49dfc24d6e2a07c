//! Snapshots, clones and backups, with real processes. One file for each aspect.

mod history;
mod stage;
