//! The limit of mappings counts for a whole process, so this test has one of its own.

use rustix::fs::{MemfdFlags, ftruncate, memfd_create};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use spline_virtqueue::inflight_record::QueueRecord;
use spline_virtqueue::memory::{MapError, Mapping};
use std::os::fd::AsFd;

const PAGE: u64 = 4096;

#[test]
fn a_record_is_mapped_beside_more_memory_than_one_guest_may_have() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("raises the limit");
    let file = memfd_create("guest", MemfdFlags::CLOEXEC).expect("a file");
    ftruncate(&file, PAGE).expect("grows");

    let mut mappings = Vec::new();
    let refused = loop {
        match Mapping::shared(file.as_fd(), 0, PAGE) {
            Ok(mapping) => mappings.push(mapping),
            Err(error) => break error,
        }
    };

    let count = mappings.len();
    assert!(matches!(refused, MapError::TooMany), "raise `ulimit -Hn`: mapped={count} {refused}");
    QueueRecord::create(8).expect("is mapped");
}
