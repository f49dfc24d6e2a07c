//! Warnings about file systems, their mounts and their servers.

use super::phrases::{LINES_MAX, and_more, span};
use crate::condition::causes::Source;
use crate::condition::{Condition, Kind, Writes, named};
use crate::ops::host_names::name_at;
use crate::ops::soft_state::file_placements::{FilePlacements, FileSystemStatus};
use spline_metadata::MetaState;
use spline_rpc::activity_reporter::WAIT_MIN;
use spline_types::VolumeName;
use std::net::SocketAddr;

/// A file system that is used so far is reported.
const FULL_PERCENT: u64 = 95;
/// With less free space than one large write takes, its mounts get errors.
const FULL_BYTES: u64 = 4 << 20;

/// Returns the text of a warning, if that is due.
type Check = fn(&VolumeName, &FileSystemStatus) -> Option<String>;

const CHECKS: [(Kind, Check); 5] = [
    (Kind::FileSystemUnserved, unserved),
    (Kind::MountsWaiting, waiting_mounts),
    (Kind::MountsSilent, silent_mounts),
    (Kind::FileSystemFull, nearly_full),
    (Kind::FileSystemTier, hindered_tier),
];

impl Condition {
    /// Adds nothing in a cluster without file systems.
    pub(crate) fn warn_of_file_systems(&mut self, state: &MetaState, placements: &FilePlacements) {
        let all = Vec::from_iter(state.file_systems().map(|it| (&it.name, placements.status(it))));
        if all.is_empty() || placements.servers.is_starting() || state.is_recovering() {
            return;
        }

        for (kind, check) in CHECKS {
            let due = all.iter().filter_map(|(name, status)| Some((name, check(name, status)?)));
            for (name, text) in due.take(LINES_MAX) {
                let warning = self.warn_about(kind, name.to_string(), text);
                if kind == Kind::MountsSilent {
                    let effect = format!(
                        "file system {name} hears nothing from some of its mounts; spline fs info {name} shows their hosts"
                    );
                    warning.follows_from([Source::SomeHost], effect);
                }
            }
        }
        if all.iter().any(|(_, status)| is_full(status)) {
            self.writes = self.writes.max(Writes::Refused);
        }

        let is_removed = |host| state.register().is_removed(host);
        let down = placements.servers.down();
        let down = down.filter(|address| !placements.servers.host(address).is_some_and(is_removed));
        let down = Vec::from_iter(down.map(|address| match address.parse::<SocketAddr>() {
            Ok(address) => name_at(state, address.ip()),
            Err(_) => address.to_owned(),
        }));
        if placements.servers.up().next().is_none() {
            let text = "no file server runs, so no file system can be mounted: start \
                        spline-fileserver on a host of the cluster";
            self.warn_about(Kind::NoFileServer, String::new(), text.to_owned());
        } else if let Some(first) = down.first() {
            let hosts = named(&down);
            let text =
                format!("file servers are down; start spline-fileserver on these hosts: {hosts}");
            self.warn_about(Kind::FileServerDown, first.clone(), text).follows_from(
                down.iter().cloned().map(Source::Host),
                format!("the file server on {hosts} is down"),
            );
        }
    }
}

fn is_full(status: &FileSystemStatus) -> bool {
    let usage = status.usage.filter(|_| status.server.is_some());
    let has_tier = status.tier.as_ref().is_some_and(|tier| tier.obstacle.is_none());
    !has_tier && usage.is_some_and(|it| it.total_bytes.saturating_sub(it.used_bytes) < FULL_BYTES)
}

fn unserved(name: &VolumeName, status: &FileSystemStatus) -> Option<String> {
    Some(format!("mounts of file system {name} must wait: {}", status.obstacle.as_ref()?))
}

fn waiting_mounts(name: &VolumeName, status: &FileSystemStatus) -> Option<String> {
    let late = status.waiting.iter().filter(|mount| mount.waited >= WAIT_MIN);
    let longest = late.clone().max_by_key(|mount| mount.waited)?;
    let remedy = match &status.server {
        Some(server) if status.obstacle.is_none() => {
            format!("unless copysets are unavailable, check that their hosts reach {server}")
        }
        _ => "see spline fs ls".to_owned(),
    };
    Some(format!(
        "mounts of file system {name} have waited {} for a file server; {remedy}: {}",
        span(longest.waited),
        and_more(&format!("{}:{}", longest.host, longest.path), late.count() - 1)
    ))
}

fn silent_mounts(name: &VolumeName, status: &FileSystemStatus) -> Option<String> {
    (status.silent_mounts > 0).then(|| {
        format!(
            "file system {name} hears nothing from {} of its mounts: see spline fs info {name}, \
             and run spline fs evict {name} HOST if a host is gone for good",
            status.silent_mounts
        )
    })
}

fn hindered_tier(name: &VolumeName, status: &FileSystemStatus) -> Option<String> {
    Some(format!("the tier of file system {name}: {}", status.tier.as_ref()?.obstacle.as_ref()?))
}

fn nearly_full(name: &VolumeName, status: &FileSystemStatus) -> Option<String> {
    // The usage of a closed one does not show a later resize or rollback.
    let usage = status.usage.filter(|_| status.server.is_some())?;
    // A tier that works takes the hot data away.
    let working = status.tier.as_ref().filter(|tier| tier.obstacle.is_none());
    let movable_bytes = working.and_then(|tier| tier.usage).map_or(0, |usage| usage.hot_bytes);
    let used_bytes = usage.used_bytes.saturating_sub(movable_bytes);
    let percent = used_bytes.saturating_mul(100).checked_div(usage.total_bytes)?;
    (percent >= FULL_PERCENT).then(|| {
        format!(
            "file system {name} is {percent} % full: delete files, or run spline volume resize \
             {name} +SIZE"
        )
    })
}
