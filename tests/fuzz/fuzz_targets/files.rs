//! The messages of a mount, executed on a file system in memory. Any may be refused, but nothing
//! panics, and afterwards the checker finds no problem (`tree_is_whole`).
#![no_main]

#[path = "../../../fs/tree/tests/tree/fixture.rs"]
#[allow(dead_code, reason = "the tests of fs/tree use the rest")]
mod fixture;
#[path = "../../../fs/tree/tests/tree/messages.rs"]
mod messages;

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| messages::execute(bytes.to_vec().into()));
