//! Tests that take many minutes. `make nightly` and `make soak` run them.

mod a_day;
mod disks_come_and_go;
