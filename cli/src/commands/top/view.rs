//! The text of `spline top`: a page of any length, or a screen of a given size.
//!
//! Called by `spline top`. Has no side effects. Numbers have fixed widths, so that columns stay in
//! place from one round to the next.

use super::terminal::Size;
use super::{DiskOrder, Top, VolumeOrder};
use crate::ui::output::{counted, table};
use spline_admin::activity::{Activity, Disk, Volume};
use std::time::Duration;

/// Metrics are marked as old once a refresh was missed.
pub(super) const STALE_AFTER: Duration = Duration::from_secs(2);
/// Most silent gateways that are named; more do not fit in a line.
const NAMED_MAX: usize = 3;
/// Columns of a screen that a volume's metrics and state need, and the fewest for its name.
const METRICS_WIDTH: usize = 62;
const NAME_WIDTH_MIN: usize = 12;

/// A single round. `notes` are lines that follow the totals.
pub(super) fn page(activity: &Activity, notes: &str) -> String {
    let text =
        [head(activity) + notes, volumes(&activity.volumes, usize::MAX), disks(&activity.disks)]
            .join("\n");
    text.lines().map(|line| legible(line, usize::MAX) + "\n").collect()
}

/// One line for each row of the screen. Volumes and disks each get half of the room, and what the
/// others leave.
pub(super) fn screen(activity: &Activity, args: Top, notes: &str, size: Size) -> Vec<String> {
    let (rows, columns) = (usize::from(size.rows), usize::from(size.columns));
    let head = head(activity) + notes;
    // Each table has an empty line and a header. The keys have the last line.
    let room = rows.saturating_sub(head.lines().count() + 5);
    let of_disks =
        activity.disks.len().min((room / 2).max(room.saturating_sub(activity.volumes.len())));
    let of_volumes = activity.volumes.len().min(room - of_disks);
    let name_width = columns.saturating_sub(METRICS_WIDTH).max(NAME_WIDTH_MIN);
    let text = [
        head,
        volumes(&activity.volumes[..of_volumes], name_width),
        disks(&activity.disks[..of_disks]),
    ]
    .join("\n");
    let lines = text.lines().chain(std::iter::repeat("")).take(rows.saturating_sub(1));
    lines.chain([keys(args).as_str()]).map(|line| legible(line, columns)).collect()
}

/// The warning that metrics of this `age` need, if any.
pub(super) fn trouble(age: Duration, failure: Option<&anyhow::Error>) -> Option<String> {
    let why = match failure {
        Some(error) => format!("{error:#}"),
        None if age >= STALE_AFTER => "waiting for the metadata server".to_owned(),
        None => return None,
    };
    Some(format!("! figures are {} s old: {why}\n", age.as_secs()))
}

fn head(activity: &Activity) -> String {
    let mut text = format!(
        "{}, {}: {:.0} IOPS, read {} MB/s, write {} MB/s{}\n",
        counted(activity.open_volumes.into(), "open volume"),
        counted(activity.disks.len() as u64, "disk"),
        activity.iops,
        megabytes(activity.read_bytes_per_second),
        megabytes(activity.write_bytes_per_second),
        if activity.settled { "" } else { " (measuring)" }
    );
    let silent = &activity.silent_gateways;
    if !silent.is_empty() {
        let (named, rest) = silent.split_at(silent.len().min(NAMED_MAX));
        let more =
            if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
        text += &format!(
            "! no figures from gateways that are down or older: {}{more}\n",
            named.join(", ")
        );
    }
    text
}

fn volumes(volumes: &[Volume], name_width: usize) -> String {
    let row = |volume: &Volume| {
        let state = match volume {
            Volume { waiting_ms: 1.., .. } => format!("waits {} s", volume.waiting_ms / 1000),
            Volume { faults: 1.., .. } => counted(volume.faults, "error"),
            Volume { held: 1.., .. } => "limited".to_owned(),
            _ => "ok".to_owned(),
        };
        vec![
            shortened(&volume.name, name_width),
            format!("{:6.0}", volume.iops),
            megabytes(volume.read_bytes_per_second),
            megabytes(volume.write_bytes_per_second),
            time(volume.latency_us),
            time(volume.p99_us),
            volume.inflight.to_string(),
            state,
            volume.gateway.clone(),
        ]
    };
    let header =
        ["volume", "iops", "r-mb/s", "w-mb/s", "latency", "p99", "queue", "state", "gateway"];
    table(&header, &[1, 2, 3, 4, 5, 6], volumes.iter().map(row))
}

fn disks(disks: &[Disk]) -> String {
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let row = |disk: &Disk| {
        vec![
            disk.id.to_string(),
            time(disk.sync_us),
            time(disk.slowest_sync_us),
            or_dash(disk.syncs_per_second.map(|rate| format!("{rate:.0}"))),
            or_dash(disk.write_bytes_per_second.map(megabytes)),
            or_dash(disk.fullness().map(|share| format!("{:.0} %", share * 100.0))),
            if disk.up { "up" } else { "down" }.to_owned(),
            disk.zone.clone(),
            disk.address.clone(),
        ]
    };
    let header =
        ["disk", "sync", "slowest", "syncs/s", "w-mb/s", "used", "state", "zone", "address"];
    table(&header, &[0, 1, 2, 3, 4, 5], disks.iter().map(row))
}

fn keys(args: Top) -> String {
    let key =
        |text: &str, is_on: bool| if is_on { format!("[{text}]") } else { format!(" {text} ") };
    format!(
        "q quit   volumes:{}{}{}  disks:{}{}",
        key("i IOPS", args.sort == VolumeOrder::Iops),
        key("b MB/s", args.sort == VolumeOrder::Bandwidth),
        key("l latency", args.sort == VolumeOrder::Latency),
        key("s sync", args.sort_disks == DiskOrder::Sync),
        key("u used", args.sort_disks == DiskOrder::Used),
    )
}

fn megabytes(bytes: u64) -> String {
    format!("{:.1}", bytes as f64 / 1e6)
}

fn time(micros: Option<u64>) -> String {
    let Some(micros) = micros else { return format!("{:>7}", "-") };
    let ms = micros as f64 / 1e3;
    match micros {
        ..9_995 => format!("{ms:4.2} ms"),
        9_995..99_950 => format!("{ms:4.1} ms"),
        99_950..1_000_000 => format!("{ms:4.0} ms"),
        _ => format!("{:5.1} s", ms / 1e3),
    }
}

/// Leaves out the middle of a long name, because names tend to differ at one of their ends.
fn shortened(name: &str, width: usize) -> String {
    let length = name.chars().count();
    if length <= width {
        return name.to_owned();
    }
    name.chars()
        .take(width / 2)
        .chain(['~'])
        .chain(name.chars().skip(length - (width - 1) / 2))
        .collect()
}

/// The start of a line, without control characters: names come from other processes.
fn legible(line: &str, width: usize) -> String {
    line.chars().filter(|letter| !letter.is_control()).take(width).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ARGS: Top =
        Top { sort: VolumeOrder::Iops, sort_disks: DiskOrder::Sync, limit: None, once: false };

    fn shown(volumes: usize, disks: usize, rows: u16, columns: u16) -> Vec<String> {
        let name = format!("vm/{}/root", "n".repeat(200));
        let gateway = "\x1b[2J".to_owned();
        let volume = Volume { name, gateway, waiting_ms: 120_000, ..Volume::default() };
        let activity = Activity {
            volumes: vec![volume; volumes],
            disks: vec![Disk::default(); disks],
            ..Activity::default()
        };
        screen(&activity, ARGS, "", Size { rows, columns })
    }

    #[test]
    fn a_screen_of_any_size_is_filled_and_not_exceeded() {
        for (rows, columns) in [(1, 1), (5, 200), (7, 20), (24, 80), (300, 400)] {
            let lines = shown(50, 100, rows, columns);
            assert_eq!(lines.len(), usize::from(rows));
            assert!(
                lines.iter().all(|line| line.len() <= columns.into() && !line.contains('\x1b')),
                "{lines:?}"
            );
        }
    }

    #[test]
    fn volumes_and_disks_share_the_screen_and_long_names_hide_no_number() {
        for (volumes, disks, args) in [(50, 100, [9, 9]), (2, 100, [2, 16]), (50, 3, [15, 3])] {
            let lines = shown(volumes, disks, 24, 80);
            let count = |text| lines.iter().filter(|line| line.contains(text)).count();
            assert_eq!(["waits 120 s", "down"].map(count), args, "{lines:#?}");
            assert!(lines[3].starts_with("vm/nnnnnn~nnn/root "), "{lines:#?}");
        }
    }

    #[test]
    fn times_have_one_width() {
        let texts = [40, 9_999, 250_000, 61_000_000].map(|micros| time(Some(micros)));
        assert_eq!(texts, ["0.04 ms", "10.0 ms", " 250 ms", " 61.0 s"]);
    }
}
