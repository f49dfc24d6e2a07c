//! `spline cluster recover`: from the survivor of lost hosts to guests that write.
//!
//! It chooses its steps by what it finds, so it goes on where it was interrupted. Invariant: it
//! gives up no server that is heard, or that was not named.

mod metadata;

use super::disks::mark_when_known;
use super::host_loss;
use super::salvage;
use crate::mds_connection::Caller;
use crate::setup::steps::{DryRun, Steps};
use crate::ui::output::{WrongUsage, list};
use crate::ui::wait::until;
use anyhow::{bail, ensure};
use serde_json::json;
use spline_admin::MdsClient;
use spline_admin::cluster::{Chunkserver, ClusterStatus};
use spline_admin::disks::DiskAction;
use spline_admin::salvage::{Salvage, ShardCount};
use spline_admin::states::{ServerState, Verdict, WarningKind};
use std::collections::BTreeSet;

/// Longest wait for a metadata server that is new to hear the survivors, and to know enough for the
/// next step: several times its usual `lease` and `down_after`.
const HEARD_LIMIT_S: u32 = 90;

/// What is lost.
#[derive(clap::Args, Debug)]
pub(crate) struct RecoverFlags {
    /// The hosts that are lost for good. Without any, the silent ones are named
    #[arg(value_name = "HOST")]
    hosts: Vec<String>,
    /// Do it. The data on those hosts is never used again, even if they return
    #[arg(long, short)]
    yes: bool,
    /// You know that the lost hosts did not go on without this one, not even for a second: they
    /// lost power, and not first the network. Only then can volumes be called intact
    #[arg(long)]
    stopped_at_once: bool,
    /// The lost hosts may have gone on without this one. This is the default
    #[arg(long, conflicts_with = "stopped_at_once")]
    ran_on: bool,
}

pub(super) async fn run(flags: &RecoverFlags, caller: &Caller) -> anyhow::Result<()> {
    let client = caller.connect().await?;
    let hosts = BTreeSet::from_iter(flags.hosts.iter().map(|name| name.to_ascii_lowercase()));
    let group = client.members().await?;
    if hosts.is_empty() {
        bail!(WrongUsage(ask_for_names(&client, &group).await?));
    }

    let dry_run = DryRun { dry_run: !flags.yes };
    let mut steps = match group.leader {
        Some(_) => Steps::new(dry_run, caller.output),
        None => Steps::on_host(dry_run, &caller.trust_dir, caller.output)?,
    };
    let mut notes = Vec::new();
    if group.leader.is_none() {
        notes = metadata::restore(&group, &hosts, flags.stopped_at_once, &mut steps).await?;
    }

    let salvaged = if group.leader.is_none() && !flags.yes {
        steps.plan(format!("give up the disks of {}, and salvage", list(&Vec::from_iter(&hosts))));
        None
    } else {
        salvage_hosts(&client, &hosts, &mut steps).await?
    };
    if salvaged.is_none() && !flags.yes {
        let count = client.count_shards(hosts.iter().cloned().collect()).await;
        notes.extend(coded_data(count.ok()));
    }
    for host in &hosts {
        match flags.yes {
            true => drop(host_loss::remove(&client, host, true, &mut steps).await?),
            false => steps.plan(format!("remove {host} from the cluster")),
        }
    }

    let verdicts =
        salvaged.as_ref().filter(|it| it.copysets > 0).map(|it| salvage::verdicts(&it.volumes));
    let mut text = verdicts.unwrap_or_default();
    text.extend(notes.iter().map(|note| format!("{note}\n")));
    text += &if flags.yes { next_steps(salvaged.as_ref()) } else { how_to_confirm(flags) };
    steps.finish_with_plan(json!({ "hosts": hosts, "salvage": salvaged, "notes": notes }), &text)
}

/// What a plan without verdicts says about coded data. `count` is `None` if no server has told it.
fn coded_data(count: Option<ShardCount>) -> Option<String> {
    let Some(ShardCount { coded_copysets, copysets_without_shards, volumes }) = count else {
        let note = "The shards could not be counted. If a pool codes, its coded data is lost with \
                    any three of its six shards.";
        return Some(note.to_owned());
    };
    match copysets_without_shards {
        _ if coded_copysets == 0 => None,
        0 => Some(format!("All {coded_copysets} copysets with shards keep at least four.")),
        lost => Some(format!(
            "{lost} of {coded_copysets} copysets with shards keep fewer than four. All coded data \
             there is LOST, unless you bring back these hosts or their disks first. Volumes that \
             may have such data: {}.",
            if volumes.is_empty() { "none" } else { &volumes }
        )),
    }
}

async fn ask_for_names(
    client: &MdsClient,
    group: &spline_admin::metadata_servers::MdsGroup,
) -> anyhow::Result<String> {
    let mut silent = metadata::silent_hosts(group);
    if group.leader.is_some() {
        let all = client.status().await?.chunkservers;
        let is_silent = |host: &&String| !all.iter().any(|it| it.host == **host && is_up(it));
        let down = all.iter().filter(|it| it.state == ServerState::Down).map(|it| &it.host);
        silent.extend(down.filter(is_silent).cloned());
    }

    Ok(match Vec::from_iter(silent).join(" ") {
        none if none.is_empty() => "name the hosts that are lost; none is silent now".into(),
        all => format!(
            "name the hosts that are lost. If the silent ones are gone for good, see the plan of: \
             spline cluster recover {all}"
        ),
    })
}

/// Ends the wait for the hosts' disks, and salvages. A dry run returns the plan, if it can be
/// known.
async fn salvage_hosts(
    client: &MdsClient,
    hosts: &BTreeSet<String>,
    steps: &mut Steps,
) -> anyhow::Result<Option<Salvage>> {
    let names = list(&Vec::from_iter(hosts));
    let known = until(HEARD_LIMIT_S, async || Ok(client.hosts().await?.hosts)).await?;
    if let Some(name) =
        hosts.iter().find(|name| known.iter().all(|it| it.name.to_ascii_lowercase() != **name))
    {
        bail!("no such host, see spline host ls; then repeat this command: host={name}");
    }
    let status = until_survivors_are_heard(client, hosts).await?;
    let lost = Vec::from_iter(status.chunkservers.iter().filter(|it| is_on(it, hosts)));
    if let Some(Chunkserver { id, host, .. }) = lost.iter().find(|it| is_up(it)) {
        bail!("chunkserver {id} is up, so {host} is not lost; check the name");
    }
    for host in hosts {
        host_loss::ensure_silent(client, host).await?;
    }

    let is_recovering = is_recovering(&status);
    if is_recovering {
        let accept = until(HEARD_LIMIT_S, async || {
            if self::is_recovering(&client.status().await?) {
                client.accept_loss(true).await?;
            }
            Ok(())
        });
        steps.take(format!("stop waiting for the disks of {names}"), accept).await?;
    }

    let ids = Vec::from_iter(lost.iter().map(|it| it.id));
    if ids.is_empty() {
        return Ok(None);
    }
    if steps.is_dry_run() {
        steps.plan(format!("give up the disks of {names}, and salvage"));
        // The cluster judges nothing while it recovers, nor in the first minute of the silence.
        return Ok(client.salvage(&ids, false).await.ok().filter(|_| !is_recovering));
    }

    let give_up = async {
        for server in lost.iter().filter(|it| it.state != ServerState::Gone) {
            let id = server.id.to_string();
            if server.maintenance_left_ms > 0 {
                client.mark_disks(DiskAction::Keep, &id).await?;
            }
            mark_when_known(client, DiskAction::Lose { force: true }, &id).await?;
        }
        Ok(())
    };
    steps.take(format!("give up the disks of {names}"), give_up).await?;
    let salvage = until(HEARD_LIMIT_S, async || Ok(client.salvage(&ids, true).await?));
    steps.take("salvage the copysets without a quorum".into(), salvage).await
}

/// Refuses if a chunkserver stays down that was not named: its data would be given up too.
async fn until_survivors_are_heard(
    client: &MdsClient,
    hosts: &BTreeSet<String>,
) -> anyhow::Result<ClusterStatus> {
    let look = until(HEARD_LIMIT_S, async || {
        let status = client.status().await?;
        let is_missed = |it: &&Chunkserver| it.state == ServerState::Down && !is_on(it, hosts);
        let missed = status.chunkservers.iter().filter(is_missed);
        let missed = Vec::from_iter(missed.map(|it| format!("{} on {}", it.id, it.host)));
        ensure!(
            missed.is_empty(),
            "other chunkservers are down too; start them, or name their hosts as well, and repeat \
             this command: {}",
            missed.join(", ")
        );
        Ok(status)
    });
    look.await
}

fn is_on(server: &Chunkserver, hosts: &BTreeSet<String>) -> bool {
    hosts.contains(&server.host.to_ascii_lowercase())
}

fn is_up(server: &Chunkserver) -> bool {
    server.state == ServerState::Up
}

fn is_recovering(status: &ClusterStatus) -> bool {
    status.warnings.iter().any(|warning| warning.kind == WarningKind::Recovering)
}

fn how_to_confirm(flags: &RecoverFlags) -> String {
    format!(
        "This is a plan. If one of the hosts can be brought back, do that instead: it loses \
         nothing.\nLeave guests, gateways and this host's servers running: they have the evidence \
         of what is intact.\nTo go on without the hosts for good: sudo spline cluster recover {}{} \
         --yes",
        flags.hosts.join(" "),
        if flags.stopped_at_once { " --stopped-at-once" } else { "" }
    )
}

fn next_steps(salvage: Option<&Salvage>) -> String {
    let volumes = salvage.iter().flat_map(|it| &it.volumes);
    let hurt = match volumes.filter(|it| it.verdict != Verdict::Intact).count() {
        0 => "",
        _ => {
            "Volumes that are not intact are read-only, and their guests get errors. For each: \
             spline volume losses NAME\n"
        }
    };
    format!(
        "{hurt}The cluster goes on without these hosts. Its data has fewer replicas until you \
         replace them: sudo spline host add NAME --start"
    )
}
