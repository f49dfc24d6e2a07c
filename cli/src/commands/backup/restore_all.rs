//! `spline backup restore --all`: the newest sound backup of each volume of a lost cluster, under
//! its own name. One that fails does not keep the others from being restored.

use super::list;
use super::restore::{RestoreFlags, warn_of_store};
use crate::commands::task::{self, WaitFlags};
use crate::commands::volume::named_move::until_encrypted;
use crate::ui::exit_status::Refusal;
use crate::ui::output::{Output, WrongUsage, since_date, table, unix_ms};
use anyhow::{bail, ensure};
use serde::Serialize;
use spline_admin::MdsClient;
use spline_admin::backups::VolumeBackup;
use std::collections::BTreeSet;

/// What has become of one volume.
#[derive(Serialize)]
struct Entry {
    volume: String,
    backup: String,
    /// The id of the cluster that has made it.
    cluster: String,
    created_unix_ms: u64,
    /// `planned`, `restored`, `exists` (and is left alone) or `failed`.
    state: &'static str,
    /// The task that copies its data.
    task: Option<u64>,
    error: Option<String>,
}

impl Entry {
    fn fail(&mut self, error: &anyhow::Error) {
        let is_taken = matches!(Refusal::of(error), Some(Refusal::Differs(_)));
        self.state = if is_taken { "exists" } else { "failed" };
        self.error = Some(format!("{error:#}"));
    }
}

pub(super) async fn run(
    client: &MdsClient,
    args: RestoreFlags,
    output: Output,
) -> anyhow::Result<()> {
    let (found, failures) = client.backups(args.store.clone(), None).await?;
    ensure!(
        failures.is_empty(),
        "a store that can not be listed may have newer backups; repair it, or name another with \
         --store: {}",
        failures.join("; ")
    );
    let unreadable =
        Vec::from_iter(found.iter().filter(|it| it.unreadable).map(|it| it.id.clone()));
    let own = client.status().await?.cluster_id;
    let found = of_one_cluster(found, args.cluster.as_deref(), &own)?;
    for name in args.except.iter().map(|name| name.as_str()) {
        let is_known = found.iter().any(|it| it.volume == name);
        ensure!(
            is_known,
            WrongUsage(format!("--except names a volume without backups: volume={name}"))
        );
    }
    let (mut found, mut unsound) = newest(found, output);
    let is_wanted = |volume: &String| args.except.iter().all(|name| name.as_str() != volume);
    found.retain(|it| is_wanted(&it.volume));
    unsound.retain(is_wanted);

    let mut entries = Vec::new();
    for backup in found {
        entries.push(restore(client, backup, &args, output).await);
    }
    let waiting = WaitFlags { no_wait: false, progress: args.progress };
    for entry in entries.iter_mut().filter(|_| args.wait) {
        let Some(id) = entry.task else { continue };
        let task = waiting.follow(client, client.task(id).await?, output).await?;
        match task::ensure_succeeded(&task) {
            Ok(()) => entry.task = None,
            Err(error) => entry.fail(&error),
        }
    }
    let waiting = WaitFlags { no_wait: !args.wait, ..waiting };
    for entry in entries.iter_mut().filter(|it| it.state == "restored") {
        let follow = async {
            let name =
                crate::flags::value::new_volume(&entry.volume).map_err(anyhow::Error::msg)?;
            let mut volume = client.get(&name).await?;
            if args.wait {
                volume = until_encrypted(client, &name, volume, args.progress, output).await?;
            }
            crate::commands::fs::follow_restore(client, &volume, waiting, output).await
        };
        let followed: anyhow::Result<()> = follow.await;
        if let Err(error) = followed {
            entry.fail(&error);
        }
    }
    output.print(&entries, |entries| describe(entries, unix_ms()))?;

    let count = |state| entries.iter().filter(|it| it.state == state && it.error.is_some()).count();
    ensure!(count("failed") == 0, "some volumes are not restored: failed={}", count("failed"));
    ensure!(unsound.is_empty(), "some volumes have no sound backup: volumes={unsound:?}");
    ensure!(
        unreadable.is_empty(),
        "some backups can not be read, and may be newer: backups={unreadable:?}"
    );
    let taken = count("exists");
    ensure!(
        taken == 0,
        Refusal::Differs(format!(
            "some names are taken, and those volumes were not touched: taken={taken}"
        ))
    );
    Ok(())
}

/// The backups to restore, and the volumes that have no sound one. An earlier volume of the same
/// name does not stand in for those.
fn newest(all: Vec<VolumeBackup>, output: Output) -> (Vec<VolumeBackup>, BTreeSet<String>) {
    let mut chosen = list::latest_by_name(all.clone(), output);
    let is_covered = |it: &&VolumeBackup| {
        let is_later = |other: &VolumeBackup| {
            (other.created_unix_ms, other.volume_id) > (it.created_unix_ms, it.volume_id)
        };
        chosen.iter().any(|other| {
            other.volume_id == it.volume_id || (other.volume == it.volume && is_later(other))
        })
    };
    let unsound = all.iter().filter(|it| !list::is_sound(it) && !is_covered(it));
    let unsound = BTreeSet::from_iter(unsound.map(|it| it.volume.clone()));
    chosen.retain(|it| !unsound.contains(&it.volume));
    (chosen, unsound)
}

/// The backups of the cluster whose id begins with `given`, or else of the only other cluster.
fn of_one_cluster(
    mut all: Vec<VolumeBackup>,
    given: Option<&str>,
    own: &str,
) -> anyhow::Result<Vec<VolumeBackup>> {
    all.retain(|it| !it.deleted && !it.unreadable);
    let clusters = BTreeSet::from_iter(all.iter().map(|it| it.cluster.clone()));
    let fits = |id: &&String| given.map_or(*id != own, |start| id.starts_with(start));
    let names = Vec::from_iter(clusters.iter().map(String::as_str)).join(",");

    match Vec::from_iter(clusters.iter().filter(fits))[..] {
        [only] => all.retain(|it| it.cluster == *only),
        [] => bail!(Refusal::NotFound(format!(
            "the stores have no backups of {}; add the store with spline backup store add, or name \
             a cluster with --cluster: clusters={names:?}",
            given.map_or("another cluster".into(), |start| format!("cluster {start}"))
        ))),
        _ => bail!(WrongUsage(format!(
            "the stores have backups of several clusters, name one with --cluster: clusters={names}"
        ))),
    }
    Ok(all)
}

async fn restore(
    client: &MdsClient,
    backup: VolumeBackup,
    args: &RestoreFlags,
    output: Output,
) -> Entry {
    let VolumeBackup { id, volume, cluster, created_unix_ms, store, .. } = backup;
    let attempt = async {
        let name = crate::flags::value::new_volume(&volume).map_err(anyhow::Error::msg)?;
        if args.dry_run {
            return Ok((
                if client.find(&name).await?.is_some() { "exists" } else { "planned" },
                None,
            ));
        }
        let restored = client
            .restore_backup(&id, Some(store), &name, args.lazy, None, &args.attributes.get())
            .await?;
        warn_of_store(&restored, &id, output);
        Ok((if restored.existed { "exists" } else { "restored" }, restored.task))
    };
    let outcome: anyhow::Result<_> = attempt.await;

    let mut entry =
        Entry { volume, backup: id, cluster, created_unix_ms, state: "", task: None, error: None };
    match outcome {
        Ok((state, task)) => (entry.state, entry.task) = (state, task),
        Err(error) => entry.fail(&error),
    }
    entry
}

fn describe(entries: &[Entry], now_ms: u64) -> String {
    let row = |it: &Entry| {
        let note = it.error.clone().or(it.task.map(|task| format!("task {task} copies its data")));
        let created = since_date(it.created_unix_ms, now_ms);
        vec![
            it.volume.clone(),
            it.backup.clone(),
            format!("{:.8}", it.cluster),
            created,
            it.state.into(),
            note.unwrap_or_default(),
        ]
    };
    table(
        &["volume", "backup", "cluster", "created", "state", "note"],
        &[],
        entries.iter().map(row),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_earlier_volume_does_not_stand_in_for_one_whose_backups_are_damaged() {
        for (backups, restored) in
            [([(5, 0), (9, 1)], None), ([(5, 1), (9, 0)], Some(9)), ([(9, 0), (9, 1)], Some(9))]
        {
            let of = |(created_unix_ms, (volume_id, damaged_objects))| VolumeBackup {
                volume: "db".into(),
                volume_id,
                damaged_objects,
                created_unix_ms,
                ..Default::default()
            };
            let (chosen, unsound) =
                newest((1..).zip(backups).map(of).collect(), Output { json: false });
            assert_eq!(chosen.first().map(|it| it.volume_id), restored, "{backups:?}");
            assert_eq!(unsound.contains("db"), restored.is_none(), "{backups:?}");
        }
    }

    #[test]
    fn the_lost_cluster_is_chosen_only_if_there_is_no_doubt() {
        for (clusters, given, wanted) in [
            ("own lost lost", None, Some(2)),
            ("own lost", Some("ow"), Some(1)),
            ("lost late", Some("lo"), Some(1)),
            ("lost late", Some("l"), None),
            ("lost late", None, None),
            ("own", None, None),
        ] {
            let of = |id: &str| VolumeBackup { cluster: id.into(), ..Default::default() };
            let chosen = of_one_cluster(clusters.split(' ').map(of).collect(), given, "own");
            assert_eq!(chosen.ok().map(|all| all.len()), wanted, "{clusters} {given:?}");
        }
    }
}
