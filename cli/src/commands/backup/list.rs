//! `spline backup ls`

use crate::flags::value;
use crate::ui::output::{Output, rough_duration, since_date, table, unix_ms};
use anyhow::ensure;
use spline_admin::MdsClient;
use spline_admin::backups::VolumeBackup;
use spline_types::{ByteSize, VolumeName};
use std::collections::{BTreeMap, BTreeSet};

/// Digits of a cluster's id that are shown: enough to tell those of one store apart.
const CLUSTER_DIGITS: usize = 8;

/// Which backups to list.
#[derive(clap::Args, Debug)]
pub(crate) struct ListFlags {
    /// Only those of this volume
    #[arg(value_parser = value::volume)]
    volume: Option<VolumeName>,
    /// Only those in this store
    #[arg(long)]
    store: Option<String>,
    /// Only those of the cluster whose id begins like this
    // An empty one, from a script's variable, would match all.
    #[arg(long, value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    cluster: Option<String>,
    /// Only the newest one for each volume's name that is neither deleted nor known to be damaged
    /// or archived
    #[arg(long)]
    latest: bool,
}

pub(super) async fn run(client: &MdsClient, args: ListFlags, output: Output) -> anyhow::Result<()> {
    let (mut found, failures) = client.backups(args.store, args.volume).await?;
    found.retain(|it| args.cluster.as_ref().is_none_or(|start| it.cluster.starts_with(start)));
    if args.latest {
        found = latest_by_name(found, output);
    }

    output.print(&found, |found| list(found, unix_ms()))?;
    ensure!(
        failures.is_empty(),
        "the list lacks the backups of some stores: {}",
        failures.join("; ")
    );
    Ok(())
}

/// The newest usable backup for each name of each cluster. Warns of those that are left out.
pub(super) fn latest_by_name(mut found: Vec<VolumeBackup>, output: Output) -> Vec<VolumeBackup> {
    for it in found.iter().filter(|it| !it.deleted && !is_sound(it)) {
        let which = match it {
            _ if is_damaged(it) => "a damaged",
            _ if it.expired => "an expired",
            _ => "an archived",
        };
        output.warn(&format!("{which} backup is left out: backup={} volume={}", it.id, it.volume));
    }
    found = latest(found);
    for it in take_namesakes(&mut found) {
        output.warn(&format!(
            "an earlier volume of this name is left out: backup={} volume={}",
            it.id, it.volume
        ));
    }
    found
}

pub(super) fn is_sound(backup: &VolumeBackup) -> bool {
    !is_damaged(backup) && !backup.archived && !backup.expired
}

fn is_damaged(backup: &VolumeBackup) -> bool {
    backup.unreadable || backup.damaged_objects > 0
}

/// Goes by id and era, because volumes are renamed and clocks jump.
fn latest(mut all: Vec<VolumeBackup>) -> Vec<VolumeBackup> {
    all.retain(|it| !it.deleted && is_sound(it));
    all.sort_by_key(|it| it.era);
    let mut newest = BTreeMap::new();
    newest.extend(all.into_iter().map(|it| ((it.cluster.clone(), it.volume_id), it)));
    newest.into_values().collect()
}

/// Leaves, oldest first, the last backup under each name of each cluster, and returns the others.
fn take_namesakes(all: &mut Vec<VolumeBackup>) -> Vec<VolumeBackup> {
    // A store keeps whole seconds. Within one, the higher id is the volume that was created later.
    all.sort_by_key(|it| std::cmp::Reverse((it.created_unix_ms, it.volume_id)));
    let mut names = BTreeSet::new();
    let earlier =
        all.extract_if(.., |it| !names.insert((it.cluster.clone(), it.volume.clone()))).collect();
    all.reverse();
    earlier
}

/// The note for a backup that depends on its tier.
fn dependence(backup: &VolumeBackup, now_ms: u64) -> Option<String> {
    let left_seconds = backup.expires_unix_ms.saturating_sub(now_ms) / 1000;
    match backup.expires_unix_ms {
        0 => None,
        _ if backup.expired => Some("lacks cold data".into()),
        _ => Some(format!("lacks cold data, expires in {}", rough_duration(left_seconds))),
    }
}

fn list(backups: &[VolumeBackup], now_ms: u64) -> String {
    if backups.is_empty() {
        return "no backups".into();
    }

    let row = |it: &VolumeBackup| {
        let [size, stored, own] =
            [it.size_bytes, it.stored_bytes, it.own_bytes].map(|bytes| ByteSize(bytes).to_string());
        let name = if it.name.is_empty() { "-" } else { &it.name };
        let created = since_date(it.created_unix_ms, now_ms);
        let mut row =
            vec![it.id.clone(), it.volume.clone(), name.into(), created, size, stored, own];
        if it.unreadable {
            row[1..].fill("?".into());
        }
        let notes = [
            (is_damaged(it), "DAMAGED"),
            (it.archived, "ARCHIVED"),
            (it.expired, "EXPIRED"),
            (it.deleted, "deleted"),
            (it.scheduled, "scheduled"),
            (it.has_cold_data, "with cold data"),
        ];
        let notes =
            notes.into_iter().filter(|(applies, _)| *applies).map(|(_, note)| note.to_owned());
        let pins = it.pins.iter().map(|pin| format!("pin {pin}"));
        let notes: Vec<_> = notes.chain(dependence(it, now_ms)).chain(pins).collect();
        row.extend([
            it.store.clone(),
            it.cluster.chars().take(CLUSTER_DIGITS).collect(),
            notes.join(", "),
        ]);
        row
    };

    let header =
        ["id", "volume", "name", "created", "size", "stored", "added", "store", "cluster", "note"];
    table(&header, &[4, 5, 6], backups.iter().map(row))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_tells_whether_a_backup_has_its_cold_data_and_when_it_expires() {
        let plain = VolumeBackup::default();
        let expiring = VolumeBackup { expires_unix_ms: 3_601_000, ..plain.clone() };
        for (backup, note) in [
            (VolumeBackup { has_cold_data: true, ..plain.clone() }, "with cold data"),
            (VolumeBackup { expired: true, ..expiring.clone() }, "EXPIRED, lacks cold data"),
            (expiring, "lacks cold data, expires in 60 min"),
        ] {
            let shown = list(&[backup], 1000);
            assert!(shown.trim_end().ends_with(note), "{shown}");
        }
        assert!(!list(&[plain], 1000).contains("cold"));
    }

    #[test]
    fn of_two_volumes_with_one_name_the_later_counts_also_within_a_second() {
        for (times, kept) in [([1000, 2000], 2), ([2000, 1000], 1), ([1000, 1000], 2)] {
            let of = |(volume_id, created_unix_ms)| VolumeBackup {
                volume_id,
                created_unix_ms,
                ..Default::default()
            };
            let mut all = latest((1..).zip(times).map(of).collect());
            assert_eq!((take_namesakes(&mut all).len(), all[0].volume_id), (1, kept), "{times:?}");
        }
    }

    #[test]
    fn the_latest_is_the_newest_usable_one_of_each_volume_of_each_cluster() {
        let of = |cluster: &str, volume_id, era| VolumeBackup {
            cluster: cluster.into(),
            volume_id,
            era,
            ..Default::default()
        };
        let damaged = VolumeBackup { damaged_objects: 1, ..of("a", 1, 8) };
        let deleted = VolumeBackup { deleted: true, ..of("a", 1, 9) };
        let archived = VolumeBackup { archived: true, ..of("a", 1, 10) };
        let found = latest(vec![
            of("a", 1, 7),
            of("a", 1, 6),
            damaged,
            deleted,
            archived,
            of("a", 2, 1),
            of("b", 1, 2),
        ]);
        assert_eq!(found.iter().map(|it| it.era).collect::<Vec<_>>(), [7, 1, 2]);
    }
}
