//! The first step of a recovery: this host's metadata server becomes a group of its own.

use crate::setup::program::{self, LOOK_LIMIT};
use crate::setup::services::{self, MDS};
use crate::setup::steps::Steps;
use crate::ui::output::{ago, list};
use anyhow::{Context, ensure};
use spline_admin::metadata_servers::{MdsGroup, Member};
use spline_admin::states::MemberRole;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpStream;

/// Metadata servers greet each other several times in this time.
const SILENCE_MS: u64 = 10_000;
/// Of a host's agent, and of its first chunkserver.
const USUAL_PORTS: [u16; 2] = [6740, 6800];
const CONNECT_LIMIT: Duration = Duration::from_secs(1);
/// It reads and writes all metadata once.
const RESTORE_LIMIT: Duration = Duration::from_mins(10);

/// The other hosts whose metadata servers are not heard.
pub(super) fn silent_hosts(group: &MdsGroup) -> BTreeSet<String> {
    let is_lost = |it: &&Member| it.role != MemberRole::Leader && !is_own(it) && is_silent(it);
    group.members.iter().filter(is_lost).map(|it| it.host.clone()).collect()
}

/// Restores the metadata from this host's own directory. Returns what the user must know of that.
pub(super) async fn restore(
    group: &MdsGroup,
    lost: &BTreeSet<String>,
    has_stopped_at_once: bool,
    steps: &mut Steps,
) -> anyhow::Result<Vec<String>> {
    let others = survivors_elsewhere(group, lost)?;
    for member in group.members.iter().filter(|it| lost.contains(&it.host.to_ascii_lowercase())) {
        ensure_host_is_away(member).await?;
    }
    // No survivor can tell a loss of the other hosts from a loss of the network to them.
    let is_up_to_date = group.is_up_to_date && has_stopped_at_once;
    let heard_ms = group.members.iter().filter(|it| !is_own(it)).filter_map(|it| it.heard_ms).min();
    let mut notes = Vec::new();
    if !is_up_to_date {
        notes.push(
            "This host may lack the last changes of the lost ones, so volumes that had no quorum \
             without them are not called intact."
                .into(),
        );
    }
    if let Some(ms) = heard_ms
        && group.is_up_to_date
        && !has_stopped_at_once
        && steps.is_dry_run()
    {
        notes.push(format!(
            "The lost hosts were last heard {}. Only if you know that they stopped at that moment, \
             and did not go on behind a broken network, add --stopped-at-once.",
            ago(ms)
        ));
    }
    if !others.is_empty() {
        let others = list(&others);
        notes.push(format!(
            "Afterwards move data_dir of mds.toml away on {others}, and start spline-mds there."
        ));
    }

    let (config, data_dir) =
        (services::config_of("mds"), services::MdsConfig::load()?.found.data_dir);
    let program = std::env::current_exe()?.with_file_name("spline-mds");
    let [program, config, data_dir] = [&program, &config, &data_dir].map(|it| it.to_string_lossy());
    let mut line = vec![&*program, "--config", &config, "restore", &data_dir, "--ignore-silent"];
    line.extend(is_up_to_date.then_some("--up-to-date"));
    program::run(&[&program, "--version"], LOOK_LIMIT).await?;

    let work = async {
        // Only the process that is stopped here knows that it is up to date.
        let _ignored = IgnoredSignals::begin();
        program::run(&["systemctl", "stop", MDS], RESTORE_LIMIT).await?;
        let restored = run_for_log(&line).await;
        let started = program::run(&["systemctl", "start", MDS], RESTORE_LIMIT).await;
        restored.and_then(|log| started.map(|_| log))
    };
    let what =
        "restart this host's metadata server as the only one, with the newest copy".to_owned();
    let log = steps.take(what, work).await?.unwrap_or_default();
    for warning in warnings(&log) {
        steps.warn(warning);
    }
    Ok(notes)
}

/// Runs the restore, which must succeed. Returns its log.
async fn run_for_log(line: &[&str]) -> anyhow::Result<String> {
    let ended = program::attempt(line, RESTORE_LIMIT).await?;
    let log = String::from_utf8_lossy(&ended.stderr).trim().to_owned();
    ensure!(ended.status.success(), "{} has failed: {log}", line.join(" "));
    Ok(log)
}

/// The warnings in a log, without their time and module. A line of JSON stays whole.
fn warnings(log: &str) -> impl Iterator<Item = &str> {
    log.lines().filter_map(|line| match line.split_once(" WARN ") {
        Some((_, rest)) => Some(rest.split_once(": ").map_or(rest, |(_, message)| message)),
        None => line.contains(r#""level":"WARN""#).then_some(line),
    })
}

/// Until this is dropped, Ctrl-C and the end of the terminal reach neither this process nor the
/// programs that it starts.
struct IgnoredSignals([libc::sighandler_t; 2]);

impl IgnoredSignals {
    const ALL: [libc::c_int; 2] = [libc::SIGINT, libc::SIGHUP];

    fn begin() -> Self {
        // SAFETY: no handler is installed.
        Self(Self::ALL.map(|signal| unsafe { libc::signal(signal, libc::SIG_IGN) }))
    }
}

impl Drop for IgnoredSignals {
    fn drop(&mut self) {
        for (signal, before) in Self::ALL.into_iter().zip(self.0) {
            // SAFETY: this is what the signal had.
            unsafe { libc::signal(signal, before) };
        }
    }
}

/// Without a leader, only its ports tell that a host still runs, with its disks.
async fn ensure_host_is_away(Member { host, address, .. }: &Member) -> anyhow::Result<()> {
    let ip = address.parse::<SocketAddr>()?.ip();
    for port in USUAL_PORTS {
        let connected = tokio::time::timeout(CONNECT_LIMIT, TcpStream::connect((ip, port))).await;
        ensure!(
            !connected.is_ok_and(|stream| stream.is_ok()),
            "{host} answers at port {port}, so it is not lost; start its metadata server, or if only \
             its metadata is lost, see the manual's page \"Back up and restore the metadata\""
        );
    }
    Ok(())
}

/// Refuses unless the metadata has lost its quorum for good. Returns the other hosts that still
/// have a metadata server, which must be stopped.
fn survivors_elsewhere(group: &MdsGroup, lost: &BTreeSet<String>) -> anyhow::Result<Vec<String>> {
    let is_lost = |it: &&Member| lost.contains(&it.host.to_ascii_lowercase());
    let own = group.members.iter().find(|it| is_own(it));
    let own = own.context("no metadata server leads; run this on a host whose own has survived")?;
    ensure!(
        !own.host.is_empty(),
        "the metadata server is too old for this command; restore it by hand, as the manual's page \
         \"Back up and restore the metadata\" says, and then repeat this command"
    );
    ensure!(!is_lost(&own), "this host is among the lost ones; check the names: host={}", own.host);

    if let Some(Member { host, .. }) =
        group.members.iter().filter(is_lost).find(|it| !is_silent(it))
    {
        anyhow::bail!("{host} was heard in the last {} s, so it is not lost", SILENCE_MS / 1000);
    }
    let voters = Vec::from_iter(group.members.iter().filter(|it| it.role != MemberRole::Learner));
    let rest = Vec::from_iter(voters.iter().filter(|it| !is_lost(it)).map(|it| &it.host));
    ensure!(
        rest.len() * 2 <= voters.len(),
        "the metadata needs no restore without these hosts; start its servers on {}, or name all \
         lost hosts",
        list(&rest)
    );

    let others = group.members.iter().filter(|it| !is_lost(it) && it.id != own.id);
    if let Some(Member { host, .. }) = others.clone().find(|it| !is_silent(it)) {
        anyhow::bail!(
            "only one metadata server may go on; run systemctl stop spline-mds on {host}, wait {} \
             s, and repeat this command",
            SILENCE_MS / 1000
        );
    }
    Ok(others.map(|it| it.host.clone()).collect())
}

fn is_own(member: &Member) -> bool {
    let own = spline_trust::socket_owner::addresses();
    member.address.parse::<SocketAddr>().is_ok_and(|address| own.contains(&address.ip()))
}

fn is_silent(member: &Member) -> bool {
    member.heard_ms.is_none_or(|ms| ms >= SILENCE_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_warnings_of_the_restore_are_passed_on() {
        let json = r#"{"level":"WARN","message":"a key is missing"}"#;
        let log = format!(
            "2027-01-09T20:19:49Z  INFO spline_mds::node: all is well\n\
             2027-01-09T20:19:50Z  WARN spline_mds::node: some are silent: count=2\n{json}"
        );
        assert_eq!(Vec::from_iter(warnings(&log)), ["some are silent: count=2", json]);
    }
}
