//! A queue of NVMe over TCP, fed in pieces of the size that the first byte gives. Whatever comes,
//! it neither panics nor takes more than its share of memory.
#![no_main]

use libfuzzer_sys::fuzz_target;
use spline_nebd::frontend::nvme::command::{Connect, DATA_BYTES_MAX};
use spline_nebd::frontend::nvme::connection::{Connection, IO_QUEUE_BYTES};
use spline_nebd::frontend::stream::buffer_area::Area;
use std::time::Instant;

fuzz_target!(|bytes: &[u8]| {
    let Some((piece, bytes)) = bytes.split_first() else { return };
    let area = Area::create((IO_QUEUE_BYTES + 2 * DATA_BYTES_MAX) as u64).expect("an area");
    let now = Instant::now();
    let mut connection = Connection::new(now);

    for piece in bytes.chunks(usize::from(*piece) + 1) {
        if connection.feed(piece, now).is_err() {
            break;
        }
        while let Some(task) = connection.next_task(&area) {
            let data = task.data.as_ref().map(|data| data.to_vec()).unwrap_or_default();
            if let Ok(connect) = Connect::of(&task.command, &data) {
                connection.connected(&connect);
            }
            connection.complete(task, Ok(0));
        }
    }
    assert!(area.take(DATA_BYTES_MAX).is_some());
});
