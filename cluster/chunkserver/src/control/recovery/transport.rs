//! The call of the [`RecoveryReporter`](super::RecoveryReporter). Generated types stop here. Must
//! not know: what requests and reports mean.

use super::metadata_copy::Catalogue;
use super::{Inventory, RecoveryReport, RecoveryRequest, VolumeInventory};
use crate::control::address_book::{PeerAddress, Revision};
use spline_rpc::cluster_id::ClusterId;
use spline_rpc::mds as pb;
use spline_rpc::metadata_leader::{Call, Leader, Repeat};
use spline_types::{CopysetId, VolumeId};
use spline_wire::Identity;
use std::net::SocketAddr;
use std::time::Duration;

/// Longest time for a call: the largest catalogue over a busy network.
const LIMIT: Duration = Duration::from_secs(10);

/// The metadata servers.
pub(crate) struct Mds {
    leader: Leader,
    cluster: Option<ClusterId>,
    from: pb::ChunkserverAddress,
    zone: String,
}

impl Mds {
    /// A client of the `servers`, for the chunkserver that others reach at `address`.
    pub(crate) fn new(servers: &Leader, own: &Identity, address: SocketAddr, zone: &str) -> Self {
        let from = pb::ChunkserverAddress {
            id: own.party.id,
            address: address.to_string(),
            store_uuid: own.party.store.clone(),
        };
        Self {
            leader: servers.for_large_messages(LIMIT),
            cluster: own.cluster.parse().ok(),
            from,
            zone: zone.to_owned(),
        }
    }

    /// `None` if no server answers, or its build does not know the call.
    pub(super) async fn report(
        &self,
        Catalogue { revision, data }: Catalogue,
        report: RecoveryReport,
    ) -> Option<RecoveryRequest> {
        let address = |PeerAddress { id, address, store }| pb::ChunkserverAddress {
            id,
            address,
            store_uuid: store,
        };
        let message = pb::AttendRequest {
            from: Some(self.from.clone()),
            zone: self.zone.clone(),
            catalogue: Some(pb::Catalogue {
                history: revision.history,
                revision: revision.revision,
                data,
            }),
            census: report.inventory_round,
            book: report.book.into_iter().map(address).collect(),
            replicas: (report.replicas.into_iter())
                .map(|(copyset, node, blank)| pb::HeldReplica {
                    copyset: copyset.get(),
                    replica: node.0,
                    blank,
                })
                .collect(),
            inventories: report.inventories.into_iter().map(inventory).collect(),
        };

        let call = Call { cluster: self.cluster.as_ref(), repeat: Repeat::Harmless };
        let asked = self.leader.ask(call, pb::recovery::Attend, message);
        let reply = asked
            .await
            .inspect_err(|failure| tracing::debug!(?failure, "no catalogue and no census"))
            .ok()?
            .message;

        Some(RecoveryRequest {
            inventory_round: reply.census,
            copysets: reply.copysets.into_iter().map(CopysetId::new).collect(),
            volumes: reply.volumes.into_iter().map(VolumeId::new).collect(),
            book: reply
                .book
                .into_iter()
                .map(|at| PeerAddress { id: at.id, address: at.address, store: at.store_uuid })
                .collect(),
            keep: (reply.catalogue).map(|pb::Catalogue { history, revision, data }| Catalogue {
                revision: Revision { history, revision },
                data,
            }),
            wants_catalogue: reply.send_catalogue,
        })
    }
}

fn stored(
    (id, VolumeInventory { epoch, chunks, eras, covers_end, whole }): (VolumeId, VolumeInventory),
) -> pb::StoredVolume {
    let eras = eras.as_ref();
    pb::StoredVolume {
        id: id.get(),
        epoch: epoch.get(),
        chunks,
        era: eras.map_or(0, |eras| eras.era.get()),
        living: eras.map(|eras| pb::LivingSnapshots {
            before: eras.living.before.get(),
            eras: eras.living.eras.iter().map(|era| era.get()).collect(),
        }),
        rolled_back: eras.and_then(|eras| eras.rolled_back).map(|(snapshot, epoch, era)| {
            pb::RollBack { snapshot: snapshot.get(), epoch: epoch.get(), era: era.get() }
        }),
        covers_end,
        covered_chunks: whole.values().map(|chunks| chunks.count_ones()).sum(),
        whole_chunks: whole,
    }
}

fn inventory(
    Inventory { copyset, is_complete, status, volumes, deleted }: Inventory,
) -> pb::Inventory {
    let (term, index) = status.applied.map_or((0, 0), |applied| (applied.term, applied.index));
    pb::Inventory {
        copyset: copyset.get(),
        complete: is_complete,
        joint: status.is_joint,
        term,
        index,
        members: status.voters.iter().map(|node| node.0).collect(),
        volumes: volumes.into_iter().map(stored).collect(),
        deleted: deleted.into_iter().map(VolumeId::get).collect(),
    }
}
