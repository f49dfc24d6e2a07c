//! The control plane: gRPC between the command line `spline`, gateways, chunkservers and the
//! metadata server.
//!
//! Called by the `service` modules of the processes and by the cluster client. Knows: the `.proto`
//! files, the [`spline_types::Fault`] that a gRPC status stands for ([`fault`]), for which cluster
//! a call is meant ([`cluster_id`]), and who may make it ([`guard`] → [`required_roles`],
//! [`caller`]). [`metadata_leader`] finds the metadata server that leads, and [`metadata_relay`]
//! does so for users without a key. [`channel`] and [`server`] are the two ends of a connection,
//! a [`Method`] is the type of a call, and a [`router`] finds its handler. [`policy_follower`]
//! keeps policy and certificate up to date. `resolver` looks up host names. Must never know: the
//! data plane, raft, which process serves a call.
//!
//! Generated types stay in the modules that make or serve calls. `tests/tidy/src/source.rs` lists
//! those.

pub mod activity_reporter;
pub mod caller;
pub mod channel;
pub mod cluster_id;
mod coding;
pub mod fault;
pub mod guard;
pub mod listen_address;
mod log_position;
pub mod metadata_leader;
pub mod metadata_relay;
pub mod method;
pub mod policy_follower;
pub mod raw_message;
pub mod required_roles;
mod resolver;
pub mod router;
pub mod server;
mod stub;
pub mod token;

pub use method::Method;

/// `spline.mds.v1`: volumes, sessions, cluster.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod mds {
    tonic::include_proto!("spline.mds.v1");
}

/// `spline.gateway.v1`: status and control of a gateway.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod gateway {
    tonic::include_proto!("spline.gateway.v1");
}

/// `spline.agent.v1`: the services of a host.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod agent {
    tonic::include_proto!("spline.agent.v1");
}

/// `csi.v1`: the Container Storage Interface, which `spline-csi` serves on unix sockets.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod csi {
    tonic::include_proto!("csi.v1");
}

/// `spline.csi.v1`: between the two pods of `spline-csi` on a node.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod devices {
    tonic::include_proto!("spline.csi.v1");
}
