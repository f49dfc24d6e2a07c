use super::*;
use crate::frontend::vhost::message::decode;
use crate::frontend::vhost::tests::front_end::{doorbell, encode, file};
use proptest::prelude::*;
use spline_virtqueue::memory::RegionLayout;
use spline_virtqueue::queue::QueueStart;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

const SHAPE: Shape = Shape { queues: 4, queue_size_max: 256 };
const GUEST: u64 = 0x10_0000;
const USER: u64 = 0x7f00_0000_0000;
const BYTES: u64 = 1 << 20;
const SIZE: u16 = 16;
const MODERN: u64 = config_space::VERSION_1 | config_space::PROTOCOL;
const SET_OWNER: u32 = 3;

fn export() -> Export {
    Export::new("disk0", 1 << 30)
}

fn layout(page: u64, bytes: u64) -> RegionLayout {
    RegionLayout {
        guest_address: GUEST + page * 4096,
        length: bytes,
        user_address: USER + page * 4096,
        offset: 0,
    }
}

/// The rings of queue `queue`, one page for each.
fn addresses(queue: u32) -> QueueAddresses {
    let at = USER + u64::from(queue) * 3 * 4096;
    QueueAddresses { descriptors: at, available: at + 4096, used: at + 8192, used_log: None }
}

impl Device {
    fn fresh(held: bool) -> Self {
        Self::new(&export(), SHAPE, held)
    }

    /// A device whose front-end has accepted all protocol features and shared its memory.
    fn agreed(held: bool) -> Self {
        let mut device = Self::fresh(held);
        device.does(Request::SetFeatures(MODERN));
        device.does(Request::SetProtocolFeatures(config_space::PROTOCOL_FEATURES));
        device.does(Request::SetMemTable(vec![(layout(0, BYTES), file(BYTES))]));
        device
    }

    fn say(&mut self, request: Request, need_reply: bool) -> Result<Effects, Refusal> {
        // The number matters only for requests with a reply of their own.
        let number = match &request {
            Request::GetFeatures => 1,
            Request::GetVringBase { .. } => 11,
            Request::GetConfig { .. } => 24,
            _ => SET_OWNER,
        };
        self.message(&Header { request: number, need_reply, payload: 0 }, request)
    }

    fn does(&mut self, request: Request) -> Effects {
        self.say(request, false).expect("is not refused")
    }

    fn refuses(&mut self, request: Request) -> Refusal {
        self.say(request, false).expect_err("is refused")
    }

    fn prepare(&mut self, queue: u32) {
        self.does(Request::SetVringNum(QueueNumber { queue, number: SIZE.into() }));
        self.does(Request::SetVringAddr { queue, addresses: addresses(queue) });
    }

    fn kicked(&mut self, queue: u32) -> Effects {
        self.does(Request::SetVringKick { queue, fd: Some(doorbell()) })
    }

    fn run(&mut self, queue: u32) -> QueueStart {
        self.prepare(queue);
        started(self.kicked(queue).orders)
    }
}

fn started(mut orders: Vec<Order>) -> QueueStart {
    match (orders.pop(), orders.is_empty()) {
        (Some(Order::Start(start)), true) => *start,
        other => panic!("one start, not {other:?} after {orders:?}"),
    }
}

fn number_of(effects: &Effects) -> u64 {
    match &effects.reply {
        Some(Reply { body: Body::Number(number), .. }) => *number,
        other => panic!("a number, not {other:?}"),
    }
}

fn base_of(reply: Option<&Reply>) -> u32 {
    match reply {
        Some(Reply { request: 11, body: Body::Base(base) }) => base.number,
        other => panic!("a base, not {other:?}"),
    }
}

#[test]
fn a_front_end_brings_it_up_as_qemu_does() {
    let mut device = Device::fresh(false);
    let offered = number_of(&device.does(Request::GetFeatures));
    assert_eq!(offered, config_space::features(&export()));

    device.does(Request::SetProtocolFeatures(config_space::PROTOCOL_FEATURES));
    device.does(Request::SetOwner);
    assert_eq!(number_of(&device.does(Request::GetQueueNum)), 4);
    assert_eq!(number_of(&device.does(Request::GetMaxMemSlots)), 509);
    device.does(Request::SetBackendReqFd(doorbell()));
    // QEMU with masked interrupts sends the call descriptor long before the rest of the queue.
    device.does(Request::SetVringCall { queue: 1, fd: Some(doorbell()) });
    device.does(Request::SetVringErr { queue: 1, fd: Some(doorbell()) });

    device.does(Request::SetFeatures(offered & !config_space::LOG_ALL));
    let command = InflightLayout { bytes: 0, offset: 0, queues: 4, queue_size: SIZE };
    let Some(Reply { body: Body::Inflight(region, fd), .. }) =
        device.does(Request::GetInflightFd(command)).reply
    else {
        panic!("a region")
    };
    device.does(Request::SetInflightFd(region, fd));

    device.does(Request::SetMemTable(vec![(layout(0, BYTES), file(BYTES))]));
    device.does(Request::SetVringBase(QueueNumber { queue: 1, number: 7 }));
    let start = device.run(1);
    assert_eq!((start.queue, start.size, start.next_available), (1, SIZE, 7));
    assert!(
        start.kick.is_some()
            && start.call.is_some()
            && start.error.is_some()
            && start.record.is_some()
    );
    assert!(!start.enabled, "with protocol features queues start disabled");
    assert_eq!(start.features, offered & !config_space::LOG_ALL);

    let effects = device.does(Request::SetVringEnable { queue: 1, enabled: true });
    assert!(matches!(effects.orders[..], [Order::Enable { queue: 1, enabled: true }]));
    let effects = device.does(Request::SetVringCall { queue: 1, fd: Some(doorbell()) });
    assert!(matches!(
        effects.orders[..],
        [Order::Doorbell { queue: 1, doorbell: Doorbell::Call, fd: Some(_) }]
    ));
}

#[test]
fn what_comes_too_early_is_refused_and_may_come_again() {
    let mut device = Device::fresh(false);
    let kick = |device: &mut Device| {
        device.refuses(Request::SetVringKick { queue: 0, fd: Some(doorbell()) })
    };
    assert!(matches!(kick(&mut device), Refusal::Early("size")));
    let early = device.refuses(Request::SetVringAddr { queue: 0, addresses: addresses(0) });
    assert!(matches!(early, Refusal::Early("size")));
    device.does(Request::SetVringNum(QueueNumber { queue: 0, number: SIZE.into() }));
    assert!(matches!(kick(&mut device), Refusal::Early("addresses")));
    device.does(Request::SetVringAddr { queue: 0, addresses: addresses(0) });
    assert!(matches!(kick(&mut device), Refusal::Early("memory")));
    device.does(Request::SetMemTable(vec![(layout(0, BYTES), file(BYTES))]));
    started(device.kicked(0).orders);
}

#[test]
fn sizes_and_indexes_that_no_queue_has_are_refused() {
    let mut device = Device::agreed(false);
    for number in [0, 3, 257, 512, 1024, 65535, 65536, 65536 + 16, u32::MAX] {
        let refused = device.refuses(Request::SetVringNum(QueueNumber { queue: 0, number }));
        assert!(matches!(refused, Refusal::Size { .. }), "{number}");
    }
    for number in [1, 2, 256] {
        device.does(Request::SetVringNum(QueueNumber { queue: 0, number }));
    }

    let refused = device.refuses(Request::SetVringBase(QueueNumber { queue: 0, number: 65536 }));
    assert!(matches!(refused, Refusal::Base(65536)));
    for queue in [4, 255, 65536, u32::MAX] {
        let number = QueueNumber { queue, number: 16 };
        for request in [
            Request::SetVringNum(number),
            Request::SetVringBase(number),
            Request::SetVringAddr { queue, addresses: addresses(0) },
            Request::SetVringKick { queue, fd: Some(doorbell()) },
            Request::SetVringCall { queue, fd: Some(doorbell()) },
            Request::SetVringErr { queue, fd: None },
            Request::SetVringEnable { queue, enabled: true },
            Request::GetVringBase { queue },
        ] {
            assert!(matches!(device.refuses(request), Refusal::Queue { .. }));
        }
    }
}

#[test]
fn rings_outside_memory_or_misaligned_are_refused() {
    let good = addresses(0);
    for bad in [
        QueueAddresses { descriptors: good.descriptors + 8, ..good },
        QueueAddresses { used: good.used + 2, ..good },
        QueueAddresses { available: good.available + 1, ..good },
        QueueAddresses { used: USER + BYTES - 8, ..good },
        QueueAddresses { descriptors: GUEST, ..good },
        QueueAddresses { descriptors: u64::MAX - 15, ..good },
        QueueAddresses { descriptors: 0, used: 0, available: 0, used_log: None },
    ] {
        let mut device = Device::agreed(false);
        device.prepare(0);
        device.does(Request::SetVringAddr { queue: 0, addresses: bad });
        let refused = device.refuses(Request::SetVringKick { queue: 0, fd: Some(doorbell()) });
        assert!(matches!(refused, Refusal::Ring(_)), "{bad:?}");
        let mut device = Device::agreed(false);
        device.run(0);
        let refused = device.refuses(Request::SetVringAddr { queue: 0, addresses: bad });
        assert!(matches!(refused, Refusal::Ring(_)), "{bad:?} while it runs");
        device.does(Request::SetMemTable(vec![(layout(0, BYTES), file(BYTES))]));
    }
}

#[test]
fn features_are_judged_and_do_not_change_under_a_queue() {
    let mut device = Device::agreed(false);
    assert!(matches!(device.refuses(Request::SetFeatures(1)), Refusal::Features(1)));
    assert!(matches!(device.refuses(Request::SetFeatures(u64::MAX)), Refusal::Features(_)));
    assert!(matches!(
        device.refuses(Request::SetProtocolFeatures(1 << 16)),
        Refusal::ProtocolFeatures(_)
    ));
    device.does(Request::SetFeatures(MODERN));
    device.run(0);
    device.does(Request::SetFeatures(MODERN));
    let refused = device.refuses(Request::SetFeatures(MODERN | 1 << 28));
    assert!(matches!(refused, Refusal::Serving("features")));
    for refused in [
        device.refuses(Request::SetVringNum(QueueNumber { queue: 0, number: 8 })),
        device.refuses(Request::SetVringBase(QueueNumber { queue: 0, number: 8 })),
    ] {
        assert!(matches!(refused, Refusal::Serving(_)));
    }
}

#[test]
fn without_protocol_features_a_queue_starts_enabled() {
    let mut device = Device::fresh(false);
    device.does(Request::SetFeatures(config_space::VERSION_1));
    device.does(Request::SetMemTable(vec![(layout(0, BYTES), file(BYTES))]));
    assert!(device.run(0).enabled);
    let mut device = Device::agreed(false);
    device.does(Request::SetVringEnable { queue: 0, enabled: true });
    assert!(device.run(0).enabled, "enabled before it was kicked");
}

#[test]
fn acknowledgements_are_sent_only_where_they_are_awaited() {
    let mut device = Device::fresh(false);
    let quiet = device.say(Request::SetOwner, true).expect("taken");
    assert!(quiet.reply.is_none(), "not negotiated");
    let quiet = device
        .say(Request::SetProtocolFeatures(config_space::PROTOCOL_FEATURES), true)
        .expect("taken");
    assert!(quiet.reply.is_none(), "negotiated by this very message");
    assert_eq!(number_of(&device.say(Request::SetOwner, true).expect("taken")), 0);
    assert!(device.say(Request::SetOwner, false).expect("taken").reply.is_none());
    let refused = device.say(Request::SetFeatures(1), true).expect("told by a reply");
    assert_eq!(number_of(&refused), 1);
    assert!(matches!(refused.refused, Some(Refusal::Features(1))));
    // A request with a reply of its own gets no acknowledgement.
    assert_eq!(number_of(&device.say(Request::GetFeatures, true).expect("taken")), device.offered);
    assert!(device.say(Request::GetVringBase { queue: 9 }, true).is_err(), "no reply can say so");
}

#[test]
fn messages_of_features_that_were_not_negotiated_are_refused() {
    let mut device = Device::fresh(false);
    device.does(Request::SetProtocolFeatures(0));
    let command = InflightLayout { bytes: 128, offset: 0, queues: 1, queue_size: 4 };
    for request in [
        Request::GetMaxMemSlots,
        Request::AddMemReg(layout(0, 4096), file(4096)),
        Request::RemMemReg(layout(0, 4096)),
        Request::GetInflightFd(command),
        Request::SetInflightFd(command, file(4096)),
        Request::ResetDevice,
        Request::SetBackendReqFd(doorbell()),
        Request::SetLogBase { bytes: 4096, offset: 0, fd: file(4096) },
        Request::GetConfig { offset: 0, bytes: 60, flags: 0 },
    ] {
        assert!(matches!(device.refuses(request), Refusal::NotNegotiated(_)));
    }
}

#[test]
fn a_queue_is_stopped_when_it_is_drained() {
    let mut device = Device::agreed(false);
    device.does(Request::SetVringBase(QueueNumber { queue: 2, number: 5 }));
    assert_eq!(
        base_of(device.does(Request::GetVringBase { queue: 2 }).reply.as_ref()),
        5,
        "it never ran"
    );
    device.run(2);
    let effects = device.does(Request::GetVringBase { queue: 2 });
    assert!(effects.reply.is_none() && matches!(effects.orders[..], [Order::Stop { queue: 2 }]));
    assert!(device.drained(1, 9).is_none(), "another queue");
    assert_eq!(base_of(device.drained(2, 77).as_ref()), 77);
    assert!(device.drained(2, 78).is_none(), "only once");
    let again = started(device.kicked(2).orders);
    assert_eq!(again.next_available, 77);
    assert!(again.call.is_none(), "descriptors went with the first start");
}

#[test]
fn memory_may_change_under_a_running_queue() {
    let mut device = Device::agreed(false);
    device.run(0);
    device.prepare(1);
    let effects = device.does(Request::AddMemReg(layout(512, 4096), file(4096)));
    let [Order::Memory { memory, rings }] = &effects.orders[..] else { panic!("{effects:?}") };
    assert_eq!((memory.regions().len(), rings.len(), rings[0].0), (2, 1, 0));
    let overlap = device.refuses(Request::AddMemReg(layout(512, 4096), file(4096)));
    assert!(matches!(overlap, Refusal::Memory(_)));
    let effects = device.does(Request::RemMemReg(layout(512, 4096)));
    assert!(
        matches!(&effects.orders[..], [Order::Memory { memory, .. }] if memory.regions().len() == 1)
    );
    let effects = device.does(Request::SetMemTable(vec![(layout(0, BYTES), file(BYTES))]));
    assert!(matches!(effects.orders[..], [Order::Memory { .. }]));
}

#[test]
fn rings_stay_while_a_front_end_rearranges_the_memory_around_them() {
    // QEMU removes a region and adds a larger one with separate messages, while the firmware's
    // queues are running.
    let mut device = Device::agreed(false);
    let start = device.run(0);
    start.rings.used.store_u16(2, 0x77, Ordering::Release);
    let used = |effects: &Effects| match &effects.orders[..] {
        [Order::Memory { rings, .. }] => rings[0].1.used.load_u16(2, Ordering::Acquire),
        other => panic!("{other:?}"),
    };
    let effects = device.does(Request::RemMemReg(layout(0, BYTES)));
    assert_eq!(used(&effects), 0x77, "still the old place");
    let effects = device.does(Request::AddMemReg(layout(0, 2 * BYTES), file(2 * BYTES)));
    assert_eq!(used(&effects), 0, "the new one");
    let elsewhere =
        device.refuses(Request::SetVringAddr { queue: 0, addresses: addresses(1 << 20) });
    assert!(matches!(elsewhere, Refusal::Ring(_)));
}

#[test]
fn logging_is_switched_while_queues_run() {
    let mut device = Device::agreed(false);
    device.run(0);
    // One bit for each page up to the end of memory: 0x200 pages, 64 bytes.
    let log = |bytes| Request::SetLogBase { bytes, offset: 0, fd: file(4096) };
    assert!(matches!(device.refuses(log(63)), Refusal::LogSize(_)));
    assert!(matches!(device.refuses(log(4097)), Refusal::Log(_)));
    assert!(matches!(device.refuses(log(0)), Refusal::Log(_)));
    let effects = device.does(log(64));
    assert!(matches!(effects.reply, Some(Reply { request: 6, body: Body::Log { bytes: 64, .. } })));
    let is_logged = |effects: &Effects| match &effects.orders[..] {
        [Order::Memory { memory, .. }] => memory.is_logged(),
        other => panic!("{other:?}"),
    };
    assert!(!is_logged(&effects), "not asked for yet");
    assert!(is_logged(&device.does(Request::SetFeatures(MODERN | config_space::LOG_ALL))));
    let logged = QueueAddresses { used_log: Some(0x1234), ..addresses(0) };
    let effects = device.does(Request::SetVringAddr { queue: 0, addresses: logged });
    let [Order::Memory { rings, .. }] = &effects.orders[..] else { panic!("{effects:?}") };
    assert_eq!(rings[0].1.used_log, Some(0x1234));
    let larger = device.refuses(Request::AddMemReg(layout(0x1000, 4096), file(4096)));
    assert!(matches!(larger, Refusal::LogSize(_)), "the log must grow first");
    assert!(!is_logged(&device.does(Request::SetFeatures(MODERN))));
    device.does(Request::AddMemReg(layout(0x1000, 4096), file(4096)));
}

#[test]
fn an_inflight_region_belongs_to_queues_that_fit_it() {
    let mut device = Device::agreed(false);
    let command = |queues, queue_size| InflightLayout { bytes: 0, offset: 0, queues, queue_size };
    for (queues, size) in [(0, 16), (17, 16), (4, 0), (4, 1025)] {
        assert!(matches!(
            device.refuses(Request::GetInflightFd(command(queues, size))),
            Refusal::Inflight(_)
        ));
    }

    let effects = device.does(Request::GetInflightFd(command(1, SIZE)));
    let Some(Reply { body: Body::Inflight(region, fd), .. }) = effects.reply else {
        panic!("a region")
    };
    let short = InflightLayout { bytes: region.bytes - 1, ..region };
    let copy = || fd.try_clone().expect("duplicates");
    assert!(matches!(device.refuses(Request::SetInflightFd(short, copy())), Refusal::Inflight(_)));
    let past = InflightLayout { offset: 64, ..region };
    assert!(matches!(device.refuses(Request::SetInflightFd(past, copy())), Refusal::Inflight(_)));

    device.does(Request::SetInflightFd(region, copy()));
    device.prepare(1);
    let refused = device.refuses(Request::SetVringKick { queue: 1, fd: Some(doorbell()) });
    assert!(matches!(refused, Refusal::InflightShape { queue: 1, .. }), "the region has one queue");
    assert!(device.run(0).record.is_some());

    assert!(matches!(device.refuses(Request::SetInflightFd(region, copy())), Refusal::Serving(_)));
    assert!(matches!(
        device.refuses(Request::GetInflightFd(command(1, SIZE))),
        Refusal::Serving(_)
    ));
}

#[test]
fn a_reset_abandons_and_holds_what_comes_after() {
    let mut device = Device::agreed(false);
    assert!(device.does(Request::ResetDevice).orders.is_empty(), "nothing is served");
    device.does(Request::SetFeatures(MODERN));
    device.run(0);
    let effects = device.does(Request::ResetDevice);
    assert!(matches!(effects.orders[..], [Order::Abandon]));
    assert!(matches!(
        device.refuses(Request::SetVringKick { queue: 0, fd: None }),
        Refusal::Early("size")
    ));
    device.prepare(0);
    assert!(device.kicked(0).orders.is_empty(), "held: the old requests may still be under way");
    let start = device.release().expect("starts");
    assert_eq!(started(start).features, 0, "features are negotiated anew");
    assert!(matches!(device.does(Request::ResetOwner).orders[..], [Order::Abandon]));
}

#[test]
fn a_held_queue_takes_changes_and_may_be_stopped() {
    let mut device = Device::agreed(true);
    device.prepare(0);
    device.does(Request::SetVringBase(QueueNumber { queue: 0, number: 3 }));
    assert!(device.kicked(0).orders.is_empty());
    assert!(
        device.does(Request::SetVringCall { queue: 0, fd: Some(doorbell()) }).orders.is_empty()
    );
    assert!(device.does(Request::SetVringEnable { queue: 0, enabled: true }).orders.is_empty());
    assert!(device.does(Request::AddMemReg(layout(512, 4096), file(4096))).orders.is_empty());
    assert!(device.does(Request::RemMemReg(layout(0, BYTES))).orders.is_empty());
    assert!(device.does(Request::AddMemReg(layout(0, BYTES), file(BYTES))).orders.is_empty());
    device.prepare(1);
    device.kicked(1);
    assert_eq!(base_of(device.does(Request::GetVringBase { queue: 0 }).reply.as_ref()), 3);
    let start = started(device.release().expect("starts"));
    assert_eq!(
        (start.queue, start.memory.regions().len()),
        (1, 2),
        "the stopped one is not started"
    );
    let start = started(device.kicked(0).orders);
    assert!(start.enabled && start.call.is_some());
}

#[test]
fn the_config_space_is_read_in_parts_and_never_written() {
    let mut device = Device::agreed(false);
    let part = |device: &mut Device, offset, bytes| match device
        .does(Request::GetConfig { offset, bytes, flags: 0 })
        .reply
    {
        Some(Reply { body: Body::Config { bytes, .. }, .. }) => bytes,
        other => panic!("a part, not {other:?}"),
    };
    let whole = part(&mut device, 0, 256);
    assert_eq!(whole[..8], (export().geometry.size / 512).to_le_bytes());
    assert_eq!(part(&mut device, 34, 2), [4, 0]);
    assert_eq!(part(&mut device, 0x100, 60), whole[..60], "as cloud-hypervisor asks");
    assert_eq!(part(&mut device, 0x100 + 34, 2), [4, 0]);

    for (offset, bytes) in
        [(0, 257), (255, 2), (512, 1), (u32::MAX, 1), (1, u32::MAX), (u32::MAX, u32::MAX), (0, 0)]
    {
        assert!(part(&mut device, offset, bytes).is_empty(), "{offset}+{bytes}");
    }
    for need_reply in [false, true] {
        let written = device.say(Request::SetConfig, need_reply).expect("the connection stays");
        assert!(matches!(written.refused, Some(Refusal::Config)));
        assert_eq!(written.reply.is_some(), need_reply);
    }

    assert!(!device.update(&export()));
    let mut larger = export();
    larger.geometry.size *= 2;
    assert!(device.update(&larger) && !device.update(&larger));
    assert_eq!(part(&mut device, 0, 8), (larger.geometry.size / 512).to_le_bytes());

    assert!(device.channel().is_none());
    device.does(Request::SetBackendReqFd(doorbell()));
    assert!(device.channel().is_some());
    device.does(Request::SetProtocolFeatures(config_space::PROTOCOL_BACKEND_REQ));
    assert!(device.channel().is_none(), "it cannot ask for the config space");
}

#[test]
fn a_front_end_that_ignores_large_blocks_causes_one_warning() {
    let mut export = export();
    export.geometry.block_size = BlockSize::B512;
    assert!(!Device::new(&export, SHAPE, false).may_warn_of_block_size);

    export.geometry.block_size = BlockSize::B4096;
    let mut device = Device::new(&export, SHAPE, false);
    device.does(Request::SetFeatures(MODERN | config_space::BLK_SIZE));
    assert!(device.may_warn_of_block_size);
    device.does(Request::SetFeatures(MODERN));
    assert!(!device.may_warn_of_block_size);
}

/// The descriptors and data of an arbitrary message.
#[derive(Clone, Copy, Debug)]
enum Attachments {
    Nothing,
    Pipe,
    Memory,
}

type Payload = (u32, Vec<u64>, Attachments);

/// A sequence of messages. Most are valid, so that the invalid ones meet a device that is in use.
fn scene() -> impl Strategy<Value = Vec<Payload>> {
    let start = |queue: u64| {
        let at = USER + queue * 3 * 4096;
        vec![
            (8, vec![queue | 16 << 32], Attachments::Nothing),
            (9, vec![queue, at, at + 8192, at + 4096, 0], Attachments::Nothing),
            (12, vec![queue], Attachments::Pipe),
        ]
    };
    prop_oneof![
        3 => (0..2u64).prop_map(start),
        1 => (0..2u64).prop_map(|queue| vec![(11, vec![queue], Attachments::Nothing)]),
        1 => Just(vec![(34, Vec::new(), Attachments::Nothing)]),
        6 => words().prop_map(|words| vec![words]),
    ]
}

fn words() -> impl Strategy<Value = Payload> {
    let queue = prop_oneof![8 => 0..2u64, 1 => 2..6u64];
    let region = |page: u64, bytes: u64| vec![GUEST + page * 4096, bytes, USER + page * 4096, 0];
    let ring = prop_oneof![9 => (0..8u64).prop_map(|page| USER + page * 4096), 1 => any::<u64>()];

    prop_oneof![
        1 => (1..45u32).prop_map(|request| (request, Vec::new(), Attachments::Nothing)),
        1 => prop_oneof![Just(MODERN), Just(MODERN | config_space::LOG_ALL), Just(0), any::<u64>()]
            .prop_map(|features| (2, vec![features], Attachments::Nothing)),
        1 => prop_oneof![8 => Just(config_space::PROTOCOL_FEATURES), 1 => Just(8u64), 1 => any::<u64>()]
            .prop_map(|features| (16, vec![features], Attachments::Nothing)),
        4 => Just((5, [vec![1], region(0, BYTES)].concat(), Attachments::Memory)),
        1 => (0..4u64, 37..39u32).prop_map(move |(page, request)| {
            let message = [vec![0], region(page * 256, BYTES)].concat();
            let fds = if request == 37 { Attachments::Memory } else { Attachments::Nothing };
            (request, message, fds)
        }),
        1 => (0..200u64).prop_map(|bytes| (6, vec![bytes, 0], Attachments::Memory)),
        1 => (
            queue.clone(),
            prop_oneof![4 => Just(16u64), 1 => any::<u32>().prop_map(u64::from)],
            8..12u32,
        )
            .prop_filter("addresses have a message of their own", |(.., request)| *request != 9)
            .prop_map(|(queue, number, request)| {
                (request, vec![queue | number << 32], Attachments::Nothing)
            }),
        4 => (queue.clone(), ring.clone(), ring.clone(), ring, any::<bool>()).prop_map(
            |(queue, descriptors, used, available, log)| {
                let message = vec![queue | u64::from(log) << 32, descriptors, used, available, 77];
                (9, message, Attachments::Nothing)
            }
        ),
        4 => (queue.clone(), 12..15u32)
            .prop_map(|(queue, request)| (request, vec![queue], Attachments::Pipe)),
        1 => (queue.clone(), 12..15u32)
            .prop_map(|(queue, request)| (request, vec![queue | 256], Attachments::Nothing)),
        1 => (queue, 0..3u64)
            .prop_map(|(queue, on)| (18, vec![queue | on << 32], Attachments::Nothing)),
        1 => Just((21, Vec::new(), Attachments::Pipe)),
        1 => (0..6u64, 0..20u64, 31..33u32).prop_map(|(queues, size, request)| {
            let message = vec![BYTES, 0, queues | size << 16];
            let fds = if request == 32 { Attachments::Memory } else { Attachments::Nothing };
            (request, message, fds)
        }),
    ]
}

/// What the workers were told: the queues that they have.
#[derive(Debug, Default)]
struct WorkerQueues {
    running: BTreeSet<u16>,
    stopping: Option<u16>,
    abandoning: bool,
    /// Kept like a worker keeps them, with their descriptors.
    orders: Vec<Order>,
}

impl WorkerQueues {
    fn take(&mut self, orders: Vec<Order>) {
        for order in orders {
            match &order {
                Order::Start(start) => {
                    assert!(!self.abandoning, "held while something is abandoned");
                    assert!(self.running.insert(start.queue), "started once");
                    assert!(start.size.is_power_of_two());
                }
                Order::Stop { queue } => {
                    assert!(self.running.contains(queue));
                    self.stopping = Some(*queue);
                }
                Order::Doorbell { queue, .. } | Order::Enable { queue, .. } => {
                    assert!(self.running.contains(queue))
                }
                Order::Memory { rings, .. } => {
                    assert!(
                        !rings.is_empty()
                            && rings.iter().all(|(queue, _)| self.running.contains(queue))
                    );
                }
                Order::Abandon => {
                    self.running.clear();
                    self.abandoning = true;
                }
                other => panic!("not for a device: {other:?}"),
            }
            self.orders.push(order);
        }
    }
}

proptest! {
    /// `guest_cannot_crash_us`: after any messages in any order, the workers' orders are
    /// consistent, and no descriptor is leaked at the end.
    #[test]
    fn any_sequence_is_survived(
        scenes in prop::collection::vec((scene(), any::<bool>(), 0..4u8), 1..40),
        held in any::<bool>(),
    ) {
        let (reader, writer) = rustix::pipe::pipe().expect("pipe");
        let mut device = if held { Device::fresh(true) } else { Device::agreed(false) };
        let mut told = WorkerQueues { abandoning: held, ..WorkerQueues::default() };

        let messages = scenes.into_iter().flat_map(|(scene, need_reply, pace)| {
            scene.into_iter().map(move |words| (words, need_reply, pace))
        });
        for ((request, payload, brings), need_reply, pace) in messages {
            let flags = if need_reply { 9 } else { 1 };
            let bytes = encode(request, flags, &payload);
            let fds = match brings {
                Attachments::Nothing => Vec::new(),
                Attachments::Pipe => vec![writer.try_clone().expect("duplicates")],
                Attachments::Memory => vec![file(BYTES)],
            };
            if let Ok((header, request)) = decode(&bytes, fds)
                && let Ok(effects) = device.message(&header, request)
            {
                told.take(effects.orders);
            }
            // Control handles no other message before the queue has stopped.
            if let Some(queue) = told.stopping.take() {
                told.running.remove(&queue);
                prop_assert!(device.drained(queue, 1).is_some());
            }
            if told.abandoning && pace == 0 {
                told.abandoning = false;
                told.take(device.release().expect("what was held can be started"));
            }
        }

        drop((device, told, writer));
        prop_assert_eq!(rustix::io::read(&reader, &mut [0; 1]).expect("end of file"), 0);
    }
}

#[test]
fn a_migration_waits_for_held_queues() {
    let mut device = Device::agreed(true);
    device.prepare(0);
    device.kicked(0);
    assert!(!device.holds_up_migration());
    device.does(Request::SetFeatures(MODERN | config_space::LOG_ALL));
    assert!(device.holds_up_migration());
    device.release().expect("starts");
    assert!(!device.holds_up_migration());
}

/// QEMU 7.2 does so if nebd was restarted before the disk was started, as at the destination of a
/// migration.
#[test]
fn a_front_end_that_reconnects_without_a_handshake_is_served() {
    let mut device = Device::fresh(false);
    device.does(Request::SetFeatures(MODERN));
    let command = InflightLayout { bytes: 0, offset: 0, queues: 4, queue_size: SIZE };
    device.does(Request::GetInflightFd(command));
    // It waits for the acknowledgements that it negotiated with the earlier nebd.
    for device in [&mut device, &mut Device::fresh(false)] {
        let added =
            device.say(Request::AddMemReg(layout(0, BYTES), file(BYTES)), true).expect("is taken");
        assert_eq!(number_of(&added), 0);
    }
    assert!(device.run(0).record.is_some());
}
