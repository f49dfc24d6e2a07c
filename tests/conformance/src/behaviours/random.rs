//! Random requests of all kinds on four queues, with many in flight, compared with a copy of the
//! disk in memory.

use crate::disk::{Disk, Request, same};
use crate::disk_server::{DiskServer, QUEUES, on};
use crate::{MIB, pattern};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const DISK: u64 = 20 * MIB;
const SECTOR: u64 = 512;
/// Requests in flight together.
const BATCH: usize = 48;
/// Each request of a batch has its own strip of the disk, because overlapping requests have no
/// order.
const STRIP: u64 = DISK / BATCH as u64 / SECTOR * SECTOR;

pub(super) fn check(server: &DiskServer) -> anyhow::Result<()> {
    let rounds = if std::env::var_os("SPLINE_ROUNDS").is_some() { 400 } else { 25 };
    let served = server.serve(DISK)?;
    on(&served, || {
        let mut disk = served.open_with(usize::from(QUEUES), false)?;
        let mut random = StdRng::seed_from_u64(0x5eed);
        let mut copy = vec![0; DISK as usize];
        for round in 0..rounds {
            batch(&mut *disk, &mut random, &mut copy)
                .map_err(|error| error.context(format!("round={round}")))?;
        }
        for (at, piece) in copy.chunks(MIB as usize).enumerate() {
            disk.holds(at as u64 * MIB, piece)?;
        }
        Ok(())
    })
}

/// Sends a batch of requests. Each read must return the data of the copy.
fn batch(disk: &mut dyn Disk, random: &mut StdRng, copy: &mut [u8]) -> anyhow::Result<()> {
    // The strips start elsewhere in each batch, so that those of different batches overlap.
    let shift = random.random_range(0..STRIP / SECTOR) * SECTOR;
    let mut requests = Vec::new();
    for strip in 0..BATCH as u64 - 1 {
        let begin = shift + strip * STRIP;
        let sectors = if random.random_range(0..4) == 0 { STRIP / SECTOR } else { 32 };
        let length = random.random_range(1..=sectors) * SECTOR;
        let offset = begin + random.random_range(0..=(STRIP - length) / SECTOR) * SECTOR;
        let queue = random.random_range(0..disk.queues());
        requests.push((queue, request(random, offset, length)));
    }

    let answers = disk.all_succeed(requests.clone())?;
    for ((_, request), found) in requests.into_iter().zip(answers) {
        match request {
            Request::Read { offset, .. } => {
                same(offset, &found, &copy[offset as usize..][..found.len()])?;
            }
            Request::Write { offset, pieces } => {
                let data = pieces.concat();
                copy[offset as usize..][..data.len()].copy_from_slice(&data);
            }
            Request::Discard { offset, length } | Request::Zero { offset, length, .. } => {
                copy[offset as usize..][..length as usize].fill(0);
            }
            Request::Flush => {}
        }
    }
    Ok(())
}

fn request(random: &mut StdRng, offset: u64, length: u64) -> Request {
    match random.random_range(0..10) {
        0..4 => Request::Read { offset, pieces: pieces(random, length) },
        4..8 => {
            let data = pattern(random.random(), offset, length as usize);
            Request::write_in_pieces(offset, &data, &pieces(random, length))
        }
        8 if random.random() => Request::Discard { offset, length },
        8 => Request::Flush,
        _ => Request::Zero { offset, length, unmap: random.random() },
    }
}

/// Up to five pieces that have `length` bytes together.
fn pieces(random: &mut StdRng, length: u64) -> Vec<usize> {
    let mut left = length as usize;
    let mut pieces = Vec::new();
    while left > 0 && pieces.len() < 4 && random.random() {
        let piece = random.random_range(1..=left);
        pieces.push(piece);
        left -= piece;
    }
    pieces.extend((left > 0).then_some(left));
    pieces
}
