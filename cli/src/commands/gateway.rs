//! `spline gateway …`
//!
//! Called by `main`. Must not know generated types or how a table is drawn.

use crate::flags::GatewayAddress;
use crate::gateway_admin::{GatewayAdmin, GatewayStatus, UpgradeReport, VolumeSession};
use crate::ui::output::{Output, counted, since_date, table, unix_ms};
use anyhow::Context;
use clap::Subcommand;
use spline_admin::states::SessionState;
use spline_process::config::path;
use spline_types::ByteSize;
use std::path::PathBuf;

/// Executes one command on a gateway.
///
/// # Errors
/// What the gateway says, or that it does not answer.
pub(crate) async fn run(command: GatewayCommand, output: Output) -> anyhow::Result<()> {
    match command {
        GatewayCommand::Status { at } => {
            let status = GatewayAdmin::connect(&at.admin).await?.status().await?;
            output.print(&status, |status| human(status, unix_ms()))
        }
        GatewayCommand::Upgrade { binary, at } => {
            // The gateway may have another current directory.
            let binary =
                binary.map(std::path::absolute).transpose().context("path of the new binary")?;
            let upgraded =
                GatewayAdmin::connect(&at.admin).await?.upgrade(binary.as_deref()).await?;
            output.print(&upgraded, describe_upgrade)
        }
    }
}

fn describe_upgrade(upgraded: &UpgradeReport) -> String {
    let UpgradeReport { version, pid, sessions, took_ms, links, pause_us } = upgraded;
    format!(
        "gateway upgraded: version={version} pid={pid} sessions={sessions} links={links} \
         pause_us={pause_us} took_ms={took_ms}"
    )
}

fn human(status: &GatewayStatus, now_ms: u64) -> String {
    let GatewayStatus { id, version, pid, since_unix_ms, sessions, busy, .. } = status;
    let since = since_date(*since_unix_ms, now_ms);
    let volumes = counted(sessions.len() as u64, "volume");
    let mut text =
        format!("gateway {id}: version {version}, pid {pid}, started {since}, {volumes}\n");
    if !busy.is_empty() {
        text += &format!("being opened or closed: {}\n", busy.join(", "));
    }
    for moved in &status.moves {
        text += &format!("{moved}\n");
    }
    for VolumeSession { volume, aliases, .. } in sessions.iter().filter(|it| !it.aliases.is_empty())
    {
        text += &format!("{volume} is exported by its old name {}\n", aliases.join(", "));
    }
    if sessions.is_empty() {
        return text;
    }

    text.push('\n');
    text += &table(
        &[
            "volume",
            "engine",
            "state",
            "epoch",
            "size",
            "links",
            "in flight",
            "bytes",
            "since",
            "limits",
        ],
        &[3, 4, 5, 6, 7, 8],
        sessions.iter().map(|session| {
            let only = if session.read_only { ", read-only" } else { "" };
            let state = if session.waiting && session.state == SessionState::Serving {
                "waiting"
            } else {
                session.state.as_str()
            };
            vec![
                session.volume.clone(),
                session.engine.clone(),
                format!("{state}{only}"),
                session.epoch.to_string(),
                ByteSize(session.size_bytes).to_string(),
                links(session),
                session.inflight_requests.to_string(),
                ByteSize(session.inflight_bytes).to_string(),
                since_date(session.since_unix_ms, now_ms),
                session.limits.to_string(),
            ]
        }),
    );
    text
}

/// How many links there are, by kind.
fn links(session: &VolumeSession) -> String {
    let VolumeSession { links, ring_links, lent_links, .. } = *session;
    let sockets = links.saturating_sub(ring_links + lent_links);
    let kinds = [(lent_links, "lent"), (ring_links, "ring"), (sockets, "socket")];
    let kinds: Vec<_> = kinds
        .iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, kind)| format!("{count} {kind}"))
        .collect();
    if kinds.is_empty() { "-".to_owned() } else { kinds.join(", ") }
}

/// Commands on a gateway.
#[derive(Subcommand, Debug)]
pub(crate) enum GatewayCommand {
    /// Show the gateway's version and the volumes that it serves
    #[command(after_help = "Examples:\n  spline gateway status\n  spline gateway status --json")]
    Status {
        /// Where to ask.
        #[command(flatten)]
        at: GatewayAddress,
    },
    /// Replace the running gateway by a new process, which takes over its volumes. Guests notice
    /// only a pause of milliseconds. If the new process can not serve, the old one keeps running,
    /// and the command fails with the reason
    #[command(after_help = "Examples:\n  \
                            spline gateway upgrade                 start the binary at the path \
                            with which the gateway was started\n  \
                            spline gateway upgrade --binary /usr/lib/spline-0.2/spline-gateway")]
    Upgrade {
        /// The new binary. It and its directories must belong to root or to the gateway's user
        /// (default: the path with which the running gateway was started)
        #[arg(long, value_name = "PATH", value_parser = path::parser())]
        binary: Option<PathBuf>,
        /// Where to ask.
        #[command(flatten)]
        at: GatewayAddress,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_admin::volume_limits::Limits;

    #[test]
    fn a_status_is_a_line_and_a_table() {
        let session = VolumeSession {
            volume: "disk".into(),
            aliases: Vec::new(),
            engine: "cluster".into(),
            epoch: 7,
            size_bytes: 1 << 30,
            links: 3,
            ring_links: 1,
            lent_links: 1,
            inflight_requests: 4,
            inflight_bytes: 16384,
            state: SessionState::Serving,
            read_only: false,
            waiting: false,
            limits: Limits::read("iops=500"),
            since_unix_ms: 61_000,
        };
        let mut status = GatewayStatus {
            id: "g".into(),
            version: "0.1.0".into(),
            pid: 12,
            binary: "/usr/bin/spline-gateway".into(),
            since_unix_ms: 1000,
            sessions: vec![session],
            moves: Vec::new(),
            busy: Vec::new(),
            cluster_id: "c".into(),
        };

        let text = human(&status, 122_000);
        assert!(
            text.starts_with("gateway g: version 0.1.0, pid 12, started 2 min ago, 1 volume\n"),
            "{text}"
        );
        assert!(
            text.contains("1 lent, 1 ring, 1 socket") && text.contains("61 s ago  500 iops\n"),
            "{text}"
        );

        status.sessions[0].waiting = true;
        assert!(human(&status, 122_000).contains("cluster  waiting"));

        status.sessions[0].read_only = true;
        status.sessions[0].state = SessionState::Fenced;
        status.sessions[0].links = 0;
        (status.sessions[0].ring_links, status.sessions[0].lent_links) = (0, 0);
        status.busy = vec!["a".into(), "b".into()];
        let text = human(&status, 122_000);
        assert!(
            text.contains("fenced, read-only") && text.contains("\nbeing opened or closed: a, b\n"),
            "{text}"
        );

        status.sessions.clear();
        status.busy.clear();
        assert_eq!(human(&status, 122_000).lines().count(), 1);
    }
}
