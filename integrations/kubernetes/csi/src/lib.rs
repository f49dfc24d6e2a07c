//! Spline in Kubernetes: a CSI driver that needs no sidecars, and the programs of the chart's pods.
//!
//! | module | job |
//! |---|---|
//! | [`controller`], [`node`], [`identity`] | the CSI services, which know nothing of Kubernetes |
//! | [`watchers`] | turn claims and snapshot objects into calls of the controller |
//! | [`registration`] | tells the kubelet of the node plugin |
//! | [`devices`] | maps volumes for the node plugin, in a pod that outlives it |
//! | [`membership`], [`signer`] | a node asks for its host certificate, and gets it |
//! | [`pods`] | the first processes of the pods that run servers |
//!
//! Must never: link a server or touch the data path; take a volume from a node that holds its
//! lease; format a volume that may have data.

#![forbid(unsafe_code)]

mod busy;
mod capability;
pub mod controller;
pub mod devices;
pub mod health;
pub mod identity;
pub mod membership;
pub mod metrics;
pub mod names;
pub mod node;
pub mod pods;
mod program;
pub mod registration;
pub mod secret;
pub mod signer;
pub mod socket;
mod status;
pub mod storage_nodes;
pub mod watchers;

/// The driver's name in Kubernetes, and the domain of its other names there.
pub const DRIVER: &str = "csi.spline.io";
