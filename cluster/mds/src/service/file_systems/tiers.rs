//! The messages about tiers, and about walks through files.

use crate::ops::soft_state::file_servers::TierReport;
use crate::service::backups::{tier_settings, told_tier_settings};
use spline_files::codec::Codec;
use spline_files::{TierUsage, Walk, WalkAction, WalkStep};
use spline_metadata::command::tiers::TierCommand;
use spline_metadata::record::tiers::Tier;
use spline_metadata::refusal::Refusal;
use spline_rpc::mds as pb;
use spline_rpc::mds::tier_event::Event;
use spline_types::Epoch;
use std::time::Duration;

pub(super) fn tier(tier: &Tier) -> pb::FileSystemTier {
    pb::FileSystemTier {
        settings: Some(tier_settings(&tier.settings)),
        mode: tier.mode.name().to_owned(),
        foreign: tier.is_foreign,
        former_folders: tier.former_folders().to_vec(),
        from_backup: tier.backup_layer().is_some(),
        revision: tier.revision,
    }
}

pub(super) fn usage(usage: TierUsage) -> pb::TierUsage {
    let TierUsage { hot_bytes, cold_bytes, stored_bytes, dead_bytes, objects, needed_bytes } =
        usage;
    pb::TierUsage { hot_bytes, cold_bytes, stored_bytes, dead_bytes, objects, needed_bytes }
}

pub(super) fn report(told: &pb::TierReport) -> TierReport {
    let usage = told.usage.map(|it| {
        let pb::TierUsage {
            hot_bytes,
            cold_bytes,
            stored_bytes,
            dead_bytes,
            objects,
            needed_bytes,
        } = it;
        TierUsage { hot_bytes, cold_bytes, stored_bytes, dead_bytes, objects, needed_bytes }
    });
    TierReport {
        usage,
        obstacle: (!told.obstacle.is_empty()).then(|| crate::ops::tasks::clipped(&told.obstacle)),
        revision: told.revision,
        next_work: Duration::from_secs(told.next_work_seconds.into()),
    }
}

pub(super) fn command(told: pb::TierEvent) -> Result<TierCommand, Refusal> {
    let epoch = Epoch::new(told.epoch);
    Ok(match told.event.ok_or_else(|| Refusal::invalid("unknown event of a tier"))? {
        Event::Found(found) => TierCommand::Found {
            epoch,
            settings: told_tier_settings(found.settings.unwrap_or_default()),
            is_on: found.on,
            is_foreign: found.foreign,
        },
        Event::Fetched(revision) => TierCommand::Fetched(epoch, revision),
        Event::Emptied(revision) => TierCommand::Emptied(epoch, revision),
    })
}

pub(super) fn walk(asked: pb::WalkFilesRequest) -> Result<Walk, Refusal> {
    let action = match asked.action.as_str() {
        "measure" => WalkAction::Measure,
        "warm" => WalkAction::Warm,
        "verify" => WalkAction::Verify,
        other => {
            return Err(Refusal::invalid(format!(
                "the action must be measure, warm or verify: value={other:.64}"
            )));
        }
    };
    let cursor = match asked.cursor.is_empty() {
        true => Vec::new(),
        false => Codec::from_bytes(asked.cursor.into()).map_err(|_| {
            Refusal::invalid("the cursor must be that of the last answer, or empty")
        })?,
    };
    Ok(Walk { action, path: asked.path.parse().map_err(Refusal::invalid)?, cursor })
}

pub(super) fn step(
    WalkStep { cursor, files, bytes, cold_bytes, unreadable }: WalkStep,
) -> pb::WalkFilesReply {
    let unreadable =
        unreadable.into_iter().map(|it| pb::UnreadableFile { path: it.path, reason: it.reason });
    pb::WalkFilesReply {
        cursor: if cursor.is_empty() { Default::default() } else { cursor.to_bytes().into() },
        files,
        bytes,
        cold_bytes,
        unreadable: unreadable.collect(),
    }
}
