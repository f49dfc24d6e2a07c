//! The addresses of the chunkservers, as they and the gateways are told them.

use spline_metadata::MetaState;
use spline_metadata::record::Chunkserver;
use spline_types::ChunkserverId;
use std::hash::Hash;

/// The address and identity of a chunkserver.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PeerAddress {
    /// Its id.
    pub id: ChunkserverId,
    /// `host:port`.
    pub address: String,
    /// The uuid of its data directory. If a chunkserver with another uuid answers at this address,
    /// it is the wrong one.
    pub store_uuid: String,
}

/// The addresses of all chunkservers. Omits stores that have lost their address to another one.
pub(crate) fn book(state: &MetaState) -> Vec<PeerAddress> {
    let place = |server: &Chunkserver| {
        let address = server.address.clone()?;
        Some(PeerAddress { id: server.id, address, store_uuid: server.store_uuid.clone() })
    };
    state.chunkservers().filter(|server| !server.gone).filter_map(place).collect()
}
