//! The CSI driver and the chart in a real Kubernetes. `make test-kubernetes` and `make soak` run
//! these tests.

mod soak;
