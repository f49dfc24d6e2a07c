//! `spline top`: the busiest volumes and the slowest disks of the whole cluster.
//!
//! Called by `main`. `view` turns metrics into text, `terminal` owns screen and keys. Must not know
//! generated types.

mod terminal;
mod view;

use crate::mds_connection::Caller;
use crate::ui::wait::Wait;
use anyhow::{Context, ensure};
use spline_admin::MdsClient;
use spline_admin::activity::{self, Activity, Disk};
use spline_rpc::activity_reporter::OFTEN;
use std::time::{Duration, Instant};
use terminal::{Event, Terminal};

/// Volumes of a single round, unless `--limit` is given.
const LIMIT: u16 = 20;
/// Time between two calls while a single round waits for its metrics.
const ASK_EVERY: Duration = Duration::from_millis(250);
/// Longest wait for them: they take five seconds, and each new leader of the metadata servers
/// begins again.
const SETTLE_LIMIT: Duration = Duration::from_secs(30);

/// What to show.
#[derive(clap::Args, Clone, Copy, Debug)]
#[command(after_help = "Keys:\n  \
                        i b l  rank volumes by IOPS, bandwidth, latency\n  \
                        s u    rank disks by sync time, used space\n  \
                        q      quit\n\n\
                        Examples:\n  \
                        spline top\n  \
                        spline top --sort latency --limit 5 --json")]
pub(crate) struct Top {
    /// By what volumes are ranked; those whose requests get no answer always come first
    #[arg(long, value_enum, default_value = "iops", value_name = "FIGURE")]
    sort: VolumeOrder,
    /// By what disks are ranked; those that are down always come first
    #[arg(long, value_enum, default_value = "sync", value_name = "FIGURE")]
    sort_disks: DiskOrder,
    /// Most volumes to list (default: what fits on the screen; 20 for a single round)
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=10_000))]
    limit: Option<u16>,
    /// Measure for up to five seconds, print a single round, and end; the default with --json or
    /// without a terminal
    #[arg(long)]
    once: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
enum VolumeOrder {
    /// Requests per second
    Iops,
    /// Data per second, read and written
    Bandwidth,
    /// Mean time of a request
    Latency,
}

impl From<VolumeOrder> for activity::VolumeOrder {
    fn from(order: VolumeOrder) -> Self {
        match order {
            VolumeOrder::Iops => Self::Iops,
            VolumeOrder::Bandwidth => Self::Bandwidth,
            VolumeOrder::Latency => Self::Latency,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
enum DiskOrder {
    /// Mean time of a durable write
    Sync,
    /// Share of the space that is used
    Used,
}

/// Runs the command.
///
/// # Errors
/// If no metadata server answers at the start, or the terminal fails. Later failures of the cluster
/// are shown on the screen.
pub(crate) async fn run(args: Top, caller: &Caller) -> anyhow::Result<()> {
    let (mds, output) = (caller.connect().await?, caller.output);
    let mut activity = ask(&mds, args, LIMIT).await?;
    if !args.once && !output.json && Terminal::is_there() {
        return watch(&mds, args, activity).await;
    }
    let wait = Wait::at_most(SETTLE_LIMIT);
    while !activity.settled {
        ensure!(
            wait.goes_on_after(ASK_EVERY).await,
            "no metadata server leads for long enough to collect figures, see `spline mds \
             status`: waited={SETTLE_LIMIT:?}"
        );
        activity = ask(&mds, args, LIMIT).await?;
    }
    let file_systems = super::fs::summary(&mds).await;
    output.print(&activity, |activity| view::page(activity, &file_systems))
}

/// Refreshes the screen until the user quits. Keys work also while a call waits.
async fn watch(mds: &MdsClient, mut args: Top, mut activity: Activity) -> anyhow::Result<()> {
    let mut terminal = Terminal::open().context("can not use the terminal, try --once")?;
    let mut heard = Instant::now();
    let mut failure = None;
    let mut file_systems = String::new();
    let after = |pause, args| async move {
        tokio::time::sleep(pause).await;
        let activity = ask(mds, args, Terminal::size().rows).await?;
        anyhow::Ok((activity, super::fs::summary(mds).await))
    };
    let mut next = std::pin::pin!(after(Duration::ZERO, args));

    loop {
        let trouble = view::trouble(heard.elapsed(), failure.as_ref());
        let notes = file_systems.clone() + &trouble.unwrap_or_default();
        terminal.draw(&view::screen(&activity, args, &notes, Terminal::size()))?;
        tokio::select! {
            answer = &mut next => {
                match answer {
                    Ok(answer) => {
                        (activity, file_systems) = answer;
                        (heard, failure) = (Instant::now(), None);
                    }
                    Err(error) => failure = Some(error),
                }
                next.set(after(OFTEN, args));
            }
            () = tokio::time::sleep(view::STALE_AFTER) => {}
            event = terminal.next() => {
                match event? {
                    Event::End | Event::Key(b'q' | b'Q') => return Ok(()),
                    Event::Key(b'i') => args.sort = VolumeOrder::Iops,
                    Event::Key(b'b') => args.sort = VolumeOrder::Bandwidth,
                    Event::Key(b'l') => args.sort = VolumeOrder::Latency,
                    Event::Key(b's') => args.sort_disks = DiskOrder::Sync,
                    Event::Key(b'u') => args.sort_disks = DiskOrder::Used,
                    Event::Key(_) => continue,
                    Event::Redraw => {}
                }
                next.set(after(Duration::ZERO, args));
            }
        }
    }
}

/// Asks for one round, with `room` volumes unless the user has set a limit.
async fn ask(mds: &MdsClient, args: Top, room: u16) -> anyhow::Result<Activity> {
    let mut activity = mds.activity(args.sort.into(), args.limit.unwrap_or(room)).await?;
    rank(&mut activity.disks, args.sort_disks);
    Ok(activity)
}

fn rank(disks: &mut [Disk], order: DiskOrder) {
    let key = |disk: &Disk| match order {
        DiskOrder::Sync => disk.sync_us.unwrap_or(0) as f64,
        DiskOrder::Used => disk.fullness().unwrap_or(0.0),
    };
    disks.sort_by(|a, b| a.up.cmp(&b.up).then(key(b).total_cmp(&key(a))));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disks_are_ranked_by_time_or_by_share_after_those_that_are_down() {
        let disks =
            [(1, true, Some(10), 9, 10), (2, true, Some(99), 50, 100), (3, false, None, 0, 0)];
        let mut disks = disks.map(|(id, up, sync_us, used_bytes, capacity_bytes)| Disk {
            id,
            up,
            sync_us,
            used_bytes,
            capacity_bytes,
            ..Disk::default()
        });
        for (order, ids) in [(DiskOrder::Sync, [3, 2, 1]), (DiskOrder::Used, [3, 1, 2])] {
            rank(&mut disks, order);
            assert_eq!(disks.each_ref().map(|disk| disk.id), ids);
        }
    }
}
