//! The cases of csi-sanity, Kubernetes' conformance suite for CSI drivers, and the driver's own
//! promises. The calls go over unix sockets to the driver, which has a real cluster. Without root,
//! the node's devices and mounts are [simulated](machine); `tests/e2e/tests/kubernetes` has real
//! ones.

mod controller;
mod machine;
mod node;
mod rig;
mod snapshots;
