//! Tests that take many minutes. Only `make soak` runs them.

mod a_day;
mod disks_come_and_go;
