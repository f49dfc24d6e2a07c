//! `spline cluster scrub`: begins a check of all disks, shows how far it has come, and what it has
//! found.
//!
//! Called by [`super::run`]. Must not know how a disk is checked.

use crate::mds_connection::Caller;
use crate::ui::output::table;
use anyhow::{bail, ensure};
use clap::Args;
use spline_admin::scrub::{ChunkserverScrub, Scrub};
use spline_admin::states::ScrubState;
use spline_process::config::rate;
use spline_types::ByteSize;
use spline_types::VolumeName;
use std::io::{IsTerminal, stderr};
use std::time::{Duration, Instant};

/// Time between two looks at the progress.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How long the metadata server may be away meanwhile, such as for a restart.
const AWAY_LIMIT: Duration = Duration::from_secs(60);

/// Executes the command.
///
/// # Errors
/// Those of the metadata server, or what remains to be done about the data.
pub(crate) async fn run(args: &ScrubFlags, caller: &Caller) -> anyhow::Result<()> {
    let (client, output) = (caller.connect().await?, caller.output);
    if args.status {
        return output.print(&client.scrub_status().await?, human);
    }
    let begun = client.scrub(args.volume.as_ref(), args.rate.map_or(0, |rate| rate.0)).await?;
    if args.no_wait {
        return output.print(&begun, |_| {
            "the check has begun; spline cluster scrub --status shows how far it is\n".into()
        });
    }
    let ended = until_ended(begun.number, caller).await?;
    output.print(&ended, human)?;
    let left = left(&ended);
    ensure!(left.is_empty(), "not all data is sound or checked: {}", left.join("; "));
    Ok(())
}

/// Waits until every chunkserver that is up has ended the check.
async fn until_ended(number: u64, caller: &Caller) -> anyhow::Result<Scrub> {
    let shows = !caller.output.json && stderr().is_terminal();
    let start = Instant::now();
    let mut heard = start;

    loop {
        let asked = async { caller.connect().await?.scrub_status().await };
        match asked.await {
            Ok(scrub) if scrub.number > number => {
                bail!("another check was begun, which has ended this one")
            }
            Ok(scrub) if scrub.number == number && !is_going_on(&scrub) => {
                if shows {
                    eprint!("\r\x1b[K");
                }
                return Ok(scrub);
            }
            Ok(scrub) => {
                // A metadata server that was restarted learns the number from the chunkservers.
                heard = if scrub.number == number { Instant::now() } else { heard };
                if shows {
                    eprint!("\r\x1b[K{}", progress(&scrub, start.elapsed()));
                }
            }
            Err(error) if heard.elapsed() > AWAY_LIMIT => return Err(error.into()),
            Err(_) => {}
        }
        ensure!(
            heard.elapsed() <= AWAY_LIMIT,
            "the metadata server does not know the check any more, begin again"
        );
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

fn is_going_on(scrub: &Scrub) -> bool {
    scrub
        .chunkservers
        .iter()
        .any(|server| matches!(server.state, ScrubState::Waiting | ScrubState::Checking))
}

/// One line: how much is checked, and how long the slowest chunkserver still needs.
fn progress(scrub: &Scrub, elapsed: Duration) -> String {
    let sum = |bytes: fn(&ChunkserverScrub) -> u64| scrub.chunkservers.iter().map(bytes).sum();
    let (checked, total) = (sum(|server| server.checked_bytes), sum(|server| server.total_bytes));
    let still = |server: &ChunkserverScrub| {
        let rate = server.checked_bytes as f64 / elapsed.as_secs_f64();
        (rate > 0.0)
            .then(|| (server.total_bytes.saturating_sub(server.checked_bytes) as f64 / rate) as u64)
    };
    let left = scrub.chunkservers.iter().filter_map(still).max();
    let left = left.map_or_else(String::new, |seconds| match seconds {
        0..120 => format!(", {seconds} s left"),
        120..7200 => format!(", {} min left", seconds / 60),
        _ => format!(", {} h left", seconds / 3600),
    });
    format!("checked {} of {}{left}", ByteSize(checked), ByteSize(total))
}

/// What an operator has to do something about.
fn left(scrub: &Scrub) -> Vec<String> {
    let mut left = Vec::new();
    for server in &scrub.chunkservers {
        let id = server.id;
        match &server.state {
            ScrubState::Down => left.push(format!("chunkserver {id} is down")),
            ScrubState::Old => {
                left.push(format!("chunkserver {id} has a build that can not check"))
            }
            _ => {}
        }
        if server.unread_bytes > 0 {
            left.push(format!(
                "chunkserver {id} could not read some of its data, see its log: bytes={}",
                server.unread_bytes
            ));
        }
        let damaged = server.damaged_blocks.saturating_sub(server.repaired_blocks);
        if damaged > 0 {
            left.push(format!(
                "chunkserver {id} has damaged blocks that no other replica could repair, see its \
                 log: blocks={damaged}"
            ));
        }
        if server.differing_chunks > 0 {
            left.push(format!(
                "other replicas of chunks on chunkserver {id} have other data, see its log: \
                 replicas={}",
                server.differing_chunks
            ));
        }
    }

    // These are often replicas of a chunkserver that is down.
    let uncompared: u64 = scrub.chunkservers.iter().map(|server| server.uncompared_chunks).sum();
    if uncompared > 0 {
        left.push(format!(
            "some replicas could not be compared with the others, repeat the check later: \
             replicas={uncompared}"
        ));
    }
    left
}

fn human(scrub: &Scrub) -> String {
    if scrub.number == 0 {
        return "no check is known; spline cluster scrub begins one\n".into();
    }
    let servers = scrub.chunkservers.iter();
    table(
        &["id", "state", "checked", "total", "damaged", "mended", "differing"],
        &[0, 2, 3, 4, 5, 6],
        servers.map(|server| {
            vec![
                server.id.to_string(),
                server.state.to_string(),
                ByteSize(server.checked_bytes).to_string(),
                ByteSize(server.total_bytes).to_string(),
                server.damaged_blocks.to_string(),
                server.repaired_blocks.to_string(),
                server.differing_chunks.to_string(),
            ]
        }),
    )
}

/// What to check, and whether to wait for it.
#[derive(Args, Debug)]
pub(crate) struct ScrubFlags {
    /// Check only the data of this volume
    #[arg(conflicts_with = "status", value_parser = crate::flags::value::volume)]
    pub(crate) volume: Option<VolumeName>,
    /// Most bytes that each chunkserver reads per second, such as 50M (default: no limit)
    #[arg(long, value_name = "BYTES", conflicts_with = "status", value_parser = rate::parse)]
    pub(crate) rate: Option<ByteSize>,
    /// Return at once. The check goes on
    #[arg(long, conflicts_with = "status")]
    pub(crate) no_wait: bool,
    /// Show how far the last check has come, or what it has found
    #[arg(long)]
    pub(crate) status: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(id: u32, state: ScrubState, checked: u64) -> ChunkserverScrub {
        ChunkserverScrub {
            id,
            state,
            checked_bytes: checked,
            total_bytes: 8 << 30,
            ..ChunkserverScrub::default()
        }
    }

    #[test]
    fn the_slowest_chunkserver_decides_when_it_ends() {
        let chunkservers = vec![
            server(1, ScrubState::Checking, 4 << 30),
            server(2, ScrubState::Checking, 1 << 30),
            server(3, ScrubState::Waiting, 0),
        ];
        let mut scrub = Scrub { number: 1, chunkservers, ..Scrub::default() };
        assert_eq!(
            progress(&scrub, Duration::from_secs(100)),
            "checked 5 GiB of 24 GiB, 11 min left"
        );
        assert!(is_going_on(&scrub));
        scrub.chunkservers =
            vec![server(1, ScrubState::Done, 8 << 30), server(2, ScrubState::Down, 0)];
        assert!(!is_going_on(&scrub));
    }

    #[test]
    fn only_what_remains_is_reported() {
        let repaired = ChunkserverScrub {
            damaged_blocks: 2,
            repaired_blocks: 2,
            ..server(1, ScrubState::Done, 0)
        };
        let damaged = ChunkserverScrub {
            damaged_blocks: 2,
            repaired_blocks: 1,
            differing_chunks: 3,
            ..server(2, ScrubState::Done, 0)
        };
        let scrub = Scrub {
            number: 1,
            chunkservers: vec![repaired, damaged, server(3, ScrubState::Down, 0)],
            ..Scrub::default()
        };
        let left = left(&scrub);
        assert_eq!(left.len(), 3, "{left:?}");
        assert!(left[0].starts_with("chunkserver 2") && left[0].ends_with("blocks=1"), "{left:?}");
        assert!(left[1].ends_with("replicas=3") && left[2] == "chunkserver 3 is down", "{left:?}");
    }
}
