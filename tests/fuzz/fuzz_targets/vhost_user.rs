//! vhost-user messages in any order, with arbitrary headers and payloads, and several kinds of
//! descriptors. A device processes the decoded messages. Queues must start at the requested
//! addresses, a queue has at most one worker, replies fit their requests, and no descriptor is
//! leaked.
//!
//! A message in an input: the number of the request, the flags and the kinds of descriptors (a byte
//! each), the length of the payload, the payload.
#![no_main]

use libfuzzer_sys::fuzz_target;
use rustix::event::EventfdFlags;
use rustix::fs::MemfdFlags;
use spline_nebd::backend::export_info::Export;
use spline_nebd::frontend::vhost::device::{Device, Effects, Shape};
use spline_nebd::frontend::vhost::mailbox::Order;
use spline_nebd::frontend::vhost::message::{HEADER_BYTES, Header, PAYLOAD_BYTES_MAX, Request};
use spline_types::{BlockSize, Geometry};
use spline_virtqueue::queue::QueueStart;
use spline_virtqueue::queue::{Chain, Queue};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::os::fd::OwnedFd;

const SHAPE: Shape = Shape { queues: 3, queue_size_max: 256 };
/// Size of the memory that a front-end shares.
const MEMORY: u64 = 64 << 10;
/// How many inputs are processed between two checks of this process's descriptors.
const LOOK_EVERY: u32 = 512;

thread_local! {
    static INPUTS: Cell<u32> = const { Cell::new(0) };
    static OPEN: Cell<usize> = const { Cell::new(0) };
}

fn export() -> Export {
    Export {
        name: "disk0".into(),
        description: String::new(),
        geometry: Geometry { size: 64 << 20, block_size: BlockSize::B4096 },
        traits: Default::default(),
        read_only: false,
    }
}

/// A descriptor of one of the kinds that a front-end may send.
fn descriptor(kind: u8) -> OwnedFd {
    match kind % 4 {
        0 => rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)
            .expect("eventfd"),
        1 | 2 => {
            let fd = rustix::fs::memfd_create("memory", MemfdFlags::CLOEXEC).expect("memfd");
            rustix::fs::ftruncate(&fd, if kind % 4 == 1 { MEMORY } else { 4096 }).expect("grows");
            fd
        }
        _ => rustix::pipe::pipe().expect("pipe").0,
    }
}

/// Up to three descriptors. The two lowest bits of `choice` are their number, the others select
/// their kinds.
fn descriptors(choice: u8) -> Vec<OwnedFd> {
    (0..usize::from(choice & 3)).map(|at| descriptor(choice >> (2 + 2 * at))).collect()
}

fn open_descriptors() -> usize {
    std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count)
}

fuzz_target!(|bytes: &[u8]| {
    play(bytes);
    let inputs = INPUTS.get() + 1;
    INPUTS.set(inputs);
    if inputs == LOOK_EVERY {
        OPEN.set(open_descriptors());
    } else if inputs % LOOK_EVERY == 0 {
        assert!(open_descriptors() <= OPEN.get() + 4, "descriptors are left open");
    }
});

fn play(mut bytes: &[u8]) {
    let export = export();
    let held = bytes.first().is_some_and(|byte| byte & 1 != 0);
    let mut device = Device::new(&export, SHAPE, held);
    let mut workers = Workers { held, ..Workers::default() };

    while let [request, flags, choice, length, rest @ ..] = bytes {
        let (payload, behind) = rest.split_at(rest.len().min(usize::from(*length)));
        bytes = behind;
        let mut head = [0; HEADER_BYTES];
        head[..4].copy_from_slice(&u32::from(*request).to_ne_bytes());
        // Usually version 1, unless the input says otherwise.
        head[4..8].copy_from_slice(&u32::from(*flags ^ 1).to_ne_bytes());
        head[8..].copy_from_slice(&(payload.len() as u32).to_ne_bytes());
        let Ok(header) = Header::parse(&head) else { continue };
        assert!(header.payload <= PAYLOAD_BYTES_MAX);
        // Valid rings exist if there are 64 KiB of memory at the address from the input.
        let Ok(request) = Request::decode(&header, payload, descriptors(*choice)) else {
            drop(device.refuse(&header));
            continue;
        };
        match device.message(&header, request) {
            Ok(effects) => workers.execute(&mut device, effects),
            // The connection is closed.
            Err(_) => break,
        }
    }

    let orders = device.wind_down();
    workers.execute(&mut device, Effects { orders, ..Effects::default() });
    assert!(workers.running.is_empty(), "still served: {:?}", workers.running);
}

/// All workers in one.
#[derive(Default)]
struct Workers {
    running: BTreeSet<u16>,
    held: bool,
}

impl Workers {
    fn execute(&mut self, device: &mut Device, effects: Effects) {
        if let Some(reply) = effects.reply {
            let (bytes, _) = reply.encode();
            assert!(bytes.len() <= HEADER_BYTES + PAYLOAD_BYTES_MAX as usize);
        }
        for order in effects.orders {
            match order {
                Order::Start(start) => self.start(*start),
                Order::Stop { queue } => {
                    assert!(
                        self.running.remove(&queue),
                        "stopped, but never started: queue={queue}"
                    );
                    assert!(device.drained(queue, 7).is_some(), "queue={queue}");
                }
                Order::Abandon => {
                    self.running.clear();
                    // No request starts before all abandoned ones have ended.
                    self.held = true;
                    self.release(device);
                }
                // The memory may be empty: QEMU removes a region before it adds a larger one.
                Order::Memory { rings, .. } => {
                    assert!(
                        rings.iter().all(|(queue, _)| self.running.contains(queue)),
                        "{rings:?}"
                    );
                }
                Order::Doorbell { queue, .. } | Order::Enable { queue, .. } => {
                    assert!(self.running.contains(&queue), "queue={queue}");
                }
                Order::Join(_) | Order::End => panic!("no front-end asks for that"),
            }
        }
    }

    fn release(&mut self, device: &mut Device) {
        self.held = false;
        for order in device.release().unwrap_or_default() {
            let Order::Start(start) = order else { panic!("only starts are held") };
            self.start(*start);
        }
    }

    fn start(&mut self, mut start: QueueStart) {
        assert!(!self.held, "started while something was abandoned");
        assert!(
            start.queue < SHAPE.queues && self.running.insert(start.queue),
            "queue={}",
            start.queue
        );
        assert!(start.size.is_power_of_two() && start.size <= SHAPE.queue_size_max);
        let Ok(mut queue) = Queue::start(&mut start) else { return };
        let mut chain = Chain::default();
        while let Ok(true) = queue.fetch(&mut chain) {
            queue.add_used(chain.head, 0);
            queue.publish();
            if queue.next_available() > start.size {
                break;
            }
        }
    }
}
