//! Tests of `spline-tree` through its public interface, on rows and a disk in memory.

mod attributes;
mod calls;
mod damage;
mod fixture;
mod golden;
mod grants;
mod locks;
mod messages;
mod model;
mod mounts;
mod names;
mod properties;
mod quota_counting;
mod quotas;
mod room;
mod space;
mod strategies;
mod tier;
mod unnamed_files;
