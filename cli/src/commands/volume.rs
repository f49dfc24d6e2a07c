//! `spline volume …`
//!
//! Called by `main`. Must not know generated types or how a table is drawn.

mod list;

use crate::args;
use crate::flags::value::ItsSnapshots;
use crate::mds::snapshots::Rollback;
use crate::mds::{self as metadata, MdsClient, Volume};
use crate::ui::confirm;
use crate::ui::output::{Output, WrongUsage, ago, pairs, unix_ms};
use anyhow::Context;
use spline_types::{ByteSize, LimitChange, LimitChanges, VolumeLimits, VolumeName};

const NO_SIZE: &str = "name a size, such as 10G";

/// Carries out one command on volumes.
///
/// # Errors
/// What the metadata server says, or that it does not answer.
pub async fn run(command: args::Volume, mds: &[String], output: Output) -> anyhow::Result<()> {
    if let args::Volume::Rm { name, yes: false, .. } = &command
        && !confirm::can_ask()
    {
        let why = format!(
            "can not ask for confirmation without a terminal, add --yes to delete the volume: volume={name}"
        );
        return Err(WrongUsage(why).into());
    }
    let changes = changes_of(&command)?;
    let client = MdsClient::connect_at_home(mds, output).await?;
    let changed = |volume: &Volume| format!("{}  {}\n", volume.name, ByteSize(volume.size_bytes));
    match command {
        args::Volume::Create { name, size, size_flag, block_size, on_unavailable, limits: _ } => {
            let block_size = match block_size {
                args::BlockSizeArg::B512 => 512,
                args::BlockSizeArg::B4096 => 4096,
            };
            let limits = VolumeLimits::NONE.with(&changes).map_err(WrongUsage)?;
            let size = size.or(size_flag).context(NO_SIZE)?;
            let volume = client.create(&name, size, block_size, on_unavailable, limits).await?;
            warn_of_pool(&client, &name, output).await;
            output.print(&volume, changed)
        }
        args::Volume::Transfer(command) => crate::transfer::run(command, client, output).await,
        args::Volume::Ls => list::run(&client, output).await,
        args::Volume::Info { name } => {
            output.print(&client.get(&name).await?, |volume| info(volume, unix_ms()))
        }
        args::Volume::Resize { name, size, size_flag } => {
            let now = async { Ok(client.get(&name).await?.size_bytes) };
            let size = size.or(size_flag).context(NO_SIZE)?.total(now).await?;
            let volume = client.resize(&name, size).await?;
            metadata::until_followed(&volume).await;
            output.print(&volume, changed)
        }
        args::Volume::Set { name, limits: _ } => {
            let volume = client.set_limits(&name, &changes).await?;
            metadata::until_followed(&volume).await;
            output.print(&volume, |volume| format!("{}  limits: {}\n", volume.name, volume.limits))
        }
        args::Volume::Rename { name, new_name, force } => {
            output.print(&client.rename(&name, &new_name, force).await?, changed)
        }
        args::Volume::Rm { name, yes, force, snapshots } => {
            remove(&client, &name, yes, force, snapshots, output).await
        }
    }
}

/// Says that there are no pools, if a new volume is the first whose name begins like that of one.
pub(crate) async fn warn_of_pool(client: &MdsClient, name: &VolumeName, output: Output) {
    let Some((pool, _)) = name.as_str().split_once('/') else { return };
    // The volume is there, so a failure to list others only repeats the warning.
    let (next, _) = client.page(pool.to_owned()).await.unwrap_or_default();
    if next.iter().filter(|volume| volume.name.starts_with(&format!("{pool}/"))).count() < 2 {
        output
            .warn(&format!("there are no pools, {pool}/ is only a part of the volume's name: volume={name}"));
    }
}

/// The limits that a command sets.
fn changes_of(command: &args::Volume) -> Result<LimitChanges, WrongUsage> {
    let changes: &[LimitChange] = match command {
        args::Volume::Create { limits, .. } | args::Volume::Set { limits, .. } => limits,
        _ => &[],
    };
    changes.to_vec().try_into().map_err(WrongUsage)
}

async fn remove(
    client: &MdsClient,
    name: &VolumeName,
    yes: bool,
    force: bool,
    snapshots: Option<ItsSnapshots>,
    output: Output,
) -> anyhow::Result<()> {
    let volume = client.get(name).await?;
    let (size, stored) = (ByteSize(volume.size_bytes), ByteSize(volume.bytes_stored));
    let with = match (volume.snapshots, snapshots) {
        (0, _) => "and all its data".to_owned(),
        (count, Some(ItsSnapshots::Delete)) => format!("and all its snapshots ({count})"),
        (count, Some(ItsSnapshots::Keep)) => format!("but keep its snapshots ({count})"),
        (count, None) => anyhow::bail!(
            "volume has snapshots, add --snapshots delete or --snapshots keep: volume={name} snapshots={count}"
        ),
    };
    let question = format!("delete volume {name} ({size}, {stored} stored) {with}?");
    if !yes && !confirm::confirmed(&question)? {
        anyhow::bail!("not deleted: volume={name}");
    }
    client.delete(name, force, snapshots).await?;
    output.print(&serde_json::json!({ "deleted": name.as_str() }), |_| format!("deleted {name}\n"))
}

fn info(volume: &Volume, now_ms: u64) -> String {
    let mut rows = vec![
        ("name", volume.name.clone()),
        ("id", volume.id.to_string()),
        ("size", format!("{} ({} bytes)", ByteSize(volume.size_bytes), volume.size_bytes)),
        ("stored", format!("{} in {} segments", ByteSize(volume.bytes_stored), volume.segments_allocated)),
        ("block size", volume.block_size.to_string()),
        ("on-unavailable", volume.on_unavailable.clone()),
        ("limits", volume.limits.to_string()),
        ("created", ago(now_ms.saturating_sub(volume.created_unix_ms))),
        ("snapshots", volume.snapshots.to_string()),
    ];
    if !volume.parent.is_empty() {
        rows.extend([("parent", volume.parent.clone()), ("layers", volume.layers.to_string())]);
    }
    if let Some(Rollback { snapshot, copysets, copysets_left }) = &volume.rollback {
        rows.push(("rolling back", format!("to {snapshot}, {copysets_left} of {copysets} copysets left")));
    }
    match &volume.session {
        None => rows.push(("open by", "nobody".into())),
        Some(session) => {
            rows.push(("open by", session.gateway.clone()));
            rows.push(("epoch", session.epoch.to_string()));
            rows.push(("open since", ago(now_ms.saturating_sub(session.since_unix_ms))));
            rows.push(("lease left", format!("{} ms", session.lease_left_ms)));
        }
    }
    pairs(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mds::Session;
    use crate::ui::limits::Limits;

    fn example() -> Volume {
        Volume {
            id: 7,
            name: "disk0".into(),
            size_bytes: 10 << 30,
            block_size: 4096,
            created_unix_ms: 1000,
            on_unavailable: "wait".into(),
            segments_allocated: 2,
            bytes_stored: 3 << 19,
            limits: Limits::read("iops=500"),
            ..Volume::default()
        }
    }

    #[test]
    fn pages_make_one_table() {
        let volumes = [
            Volume { name: "a-longer-name".into(), snapshots: 2, parent: "a@b".into(), ..example() },
            example(),
        ];
        let mut pages = list::Pages::default();
        let text = [&volumes[..1], &volumes[1..], &[]].map(|page| pages.text(page)).concat();
        let expected = "NAME             SIZE   STORED  BLOCK  ON-UNAVAILABLE  OPEN BY  SNAPSHOTS  PARENT\n\
                        a-longer-name  10 GiB  1.5 MiB   4096  wait            -                2  a@b\n\
                        disk0          10 GiB  1.5 MiB   4096  wait            -                0  -\n";
        assert_eq!(text, expected);
    }

    #[test]
    fn people_see_who_has_a_volume_open() {
        let session =
            Session { epoch: 4, gateway: "host:/g.sock".into(), since_unix_ms: 2000, lease_left_ms: 900 };
        let volume = Volume { session: Some(session), ..example() };
        let text = info(&volume, 62_000);
        assert!(text.contains("open by         host:/g.sock\n"), "{text}");
        assert!(text.contains("epoch           4\n") && text.contains("60 s ago"), "{text}");
        let text = info(&example(), 62_000);
        assert!(text.contains("nobody") && text.contains("limits          500 iops\n"), "{text}");
        let text = list::Pages::default().text(&[example(), volume]);
        assert_eq!(text.lines().count(), 3, "{text}");
        assert!(text.contains("1.5 MiB"), "{text}");
    }
}
