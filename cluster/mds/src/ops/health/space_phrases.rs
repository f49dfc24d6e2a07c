//! Phrases that tell what holds space, and how to get it back.

use spline_scheduler::disk_space::{Holder, Holders};
use spline_types::{ByteSize, ChunkserverId};

/// `chunkserver 3 holds 10 GiB of data and 2 GiB of trash`.
pub(super) fn holds(id: ChunkserverId, holders: &Holders) -> String {
    let kinds = [
        (holders.data, "data"),
        (holders.snapshots, "snapshots"),
        (holders.trash, "trash"),
        (holders.garbage, "garbage that is not freed yet"),
        (holders.transfers, "unfinished transfers"),
    ];
    let held = kinds.into_iter().filter(|(bytes, _)| *bytes > 0);
    let mut parts = Vec::from_iter(held.map(|(bytes, it)| format!("{} of {it}", ByteSize(bytes))));
    match parts.pop() {
        None => format!("chunkserver {id} holds nothing, so see what else fills its file system"),
        Some(only) if parts.is_empty() => format!("chunkserver {id} holds {only}"),
        Some(last) => format!("chunkserver {id} holds {} and {last}", parts.join(", ")),
    }
}

/// The ways to free what these hold, the least harmful first, and at last `otherwise`.
pub(super) fn remedy(holders: &Holders, otherwise: &str) -> String {
    let mut ways = Vec::new();
    if holders.trash > 0 {
        ways.push("purge the trash (spline trash ls)".to_owned());
    }
    if holders.has_listed_snapshots {
        ways.push("delete snapshots".to_owned());
    }
    if !holders.largest.is_empty() {
        let named = |it: &Holder| format!("{} {}", it.name, ByteSize(it.bytes));
        let largest = Vec::from_iter(holders.largest.iter().map(named)).join(", ");
        ways.push(format!("discard data or delete volumes (the largest: {largest})"));
    }

    if ways.is_empty() {
        otherwise.to_owned()
    } else {
        format!("{}, or {otherwise}", ways.join(", "))
    }
}
