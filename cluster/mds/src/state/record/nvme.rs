//! The row of an export over NVMe/TCP. None is written before version 8.

use serde::{Deserialize, Serialize};
use spline_trust::Network;
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Host NQNs, each with the networks from which it may connect.
pub(crate) type AllowedHosts = BTreeMap<String, Vec<Network>>;

/// The subsystem of one volume.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct NvmeExport {
    /// That of its namespace, with hyphens.
    pub uuid: String,
    /// Its NVMe qualified name.
    pub nqn: String,
    /// Its portals, the preferred one first. Each has a number for the ids of its controllers.
    pub portals: Vec<(SocketAddr, u8)>,
    /// Who may discover it and connect.
    pub hosts: AllowedHosts,
}

impl NvmeExport {
    pub(crate) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.portals.iter().map(|(address, _)| *address)
    }

    pub(crate) fn number_of(&self, portal: SocketAddr) -> Option<u8> {
        self.portals.iter().find(|(address, _)| *address == portal).map(|(_, number)| *number)
    }

    pub(crate) fn uuid_bytes(&self) -> [u8; 16] {
        u128::from_str_radix(&self.uuid.replace('-', ""), 16).unwrap_or_default().to_be_bytes()
    }
}
