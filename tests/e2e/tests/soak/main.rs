//! Tests that take many minutes. `make nightly` and `make soak` run them.

mod libvirt;
