//! Tests that need loop devices or Ceph.

mod file_volumes;
mod rbd;
