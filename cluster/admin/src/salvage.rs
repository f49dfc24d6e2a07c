//! The calls of a salvage, which ends the loss of a quorum.

use crate::message_macro::{plain_list, plain_message};
use crate::states::{Verdict, VolumeState};
use crate::volumes::Volume;
use crate::{MdsClient, Result};
use serde::Serialize;
use spline_rpc::mds as pb;
use spline_rpc::metadata_leader::Repeat;
use spline_types::VolumeName;
use std::time::Duration;

/// Longest time of a salvage, which waits for chunkservers and then for gateways.
const SALVAGE_LIMIT: Duration = Duration::from_secs(90);

plain_message!(VolumeVerdict {
    name: String,
    state: VolumeState as String,
    verdict: Verdict as String,
    ranges: u64,
    bytes: u64
});
plain_message!(LostRange { offset: u64, length: u64 });

/// What a salvage has done, or would do.
#[derive(Clone, Debug, Serialize)]
pub struct Salvage {
    /// False for a plan, and if there was nothing to do.
    pub done: bool,
    /// Copysets without a quorum, or with too few shards.
    pub copysets: u32,
    /// Those of them without any replica.
    pub empty_copysets: u32,
    /// Those with fewer than four shards.
    pub copysets_without_shards: u32,
    /// Those that have a quorum.
    pub copysets_with_quorum: u32,
    /// The volumes with data there.
    pub volumes: Vec<VolumeVerdict>,
}

/// What the last salvage that hit a volume may have cost it.
#[derive(Clone, Debug, Serialize)]
pub struct Losses {
    /// `intact`, `lost` or `unknown`.
    pub verdict: Verdict,
    /// An operator has let the volume be written again.
    pub accepted: bool,
    /// The bytes that may lack writes, in order.
    pub ranges: Vec<LostRange>,
}

/// What the metadata alone tells about coded data without some hosts.
#[derive(Clone, Debug, Default)]
pub struct ShardCount {
    /// The copysets that have shards.
    pub coded_copysets: u32,
    /// Those of them that keep fewer than four.
    pub copysets_without_shards: u32,
    /// The volumes that may have coded data there, for people; empty if there are none.
    pub volumes: String,
}

impl MdsClient {
    /// Counts the shards that are left without these hosts. It needs no leader.
    pub async fn count_shards(&self, lost_hosts: Vec<String>) -> Result<ShardCount> {
        let reply = self.query(pb::salvage::CountShards, pb::CountShardsRequest { lost_hosts });
        let pb::CountShardsReply { coded_copysets, copysets_without_shards, volumes } =
            reply.await?;
        Ok(ShardCount { coded_copysets, copysets_without_shards, volumes })
    }

    /// Salvages the copysets that have no quorum without these chunkservers. Unless it is
    /// `confirmed`, nothing is changed.
    pub async fn salvage(&self, chunkservers: &[u32], confirmed: bool) -> Result<Salvage> {
        let asked = pb::SalvageRequest { chunkservers: chunkservers.to_vec(), confirmed };
        let leader = self.patient(SALVAGE_LIMIT).as_user(crate::client::own_user());

        let reply = self.ask(&leader, self.call(Repeat::Never), pb::salvage::Run, asked).await?;
        Ok(Salvage {
            done: confirmed && reply.copysets > 0,
            copysets: reply.copysets,
            empty_copysets: reply.empty_copysets,
            copysets_without_shards: reply.copysets_without_shards,
            copysets_with_quorum: reply.copysets_with_quorum,
            volumes: plain_list(reply.volumes),
        })
    }

    /// What a salvage may have cost a volume.
    pub async fn losses(&self, name: &VolumeName) -> Result<Losses> {
        let asked = pb::GetVolumeRequest { name: name.to_string() };
        let reply = self.query(pb::salvage::Losses, asked);
        let pb::VolumeLosses { verdict, accepted, ranges } = reply.await?;
        Ok(Losses { verdict: verdict.into(), accepted, ranges: plain_list(ranges) })
    }

    /// Lets a volume be written again after a salvage.
    pub async fn accept_volume_loss(&self, name: &VolumeName) -> Result<Volume> {
        let asked = pb::GetVolumeRequest { name: name.to_string() };
        self.ensure(pb::salvage::AcceptLoss, asked).await.map(Volume::from)
    }
}
