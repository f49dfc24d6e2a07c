//! A request's data in many pieces of memory: single bytes, odd lengths, pieces across pages, and
//! as many as the device accepts.

use crate::disk::{Request, same};
use crate::disk_server::DiskServer;
use crate::{MIB, pattern};

pub(super) fn check(server: &DiskServer) -> anyhow::Result<()> {
    let mut shapes: Vec<Vec<usize>> = vec![
        vec![512],
        vec![1, 511],
        vec![511, 1],
        vec![1, 1, 1, 509],
        vec![513, 511, 7, 505],
        vec![4096, 4096],
        vec![4095, 4097],
        vec![1, 4096, 4095],
        vec![3, 65_536, 509, 12_288],
        vec![256 << 10; 4],
        vec![100_000, 300_001, 648_575],
    ];
    // As many as fit in a ring of 128, with the header and the status.
    shapes.push(vec![512; 120]);
    shapes.push((0..120).map(|piece| if piece % 2 == 0 { 500 } else { 524 }).collect());

    server.with_disk(64 * MIB, |disk| {
        for (number, shape) in shapes.iter().enumerate() {
            let offset = number as u64 * 2 * MIB + 512;
            let data = pattern(number as u64, offset, shape.iter().sum());
            disk.succeed(Request::write_in_pieces(offset, &data, shape))?;
            disk.holds(offset, &data)?;
            let mut reversed = shape.clone();
            reversed.reverse();
            for pieces in [shape.clone(), reversed] {
                same(offset, &disk.succeed(Request::Read { offset, pieces })?, &data)?;
            }
        }
        Ok(())
    })
}
