//! Tests that take many minutes. Only `make soak` runs them.

mod libvirt;
