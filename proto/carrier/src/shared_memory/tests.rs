use super::ring::{Ring, Word};
use super::*;
use crate::{Buffers, Monitor};
use loom::sync::atomic::AtomicU32;
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

fn pair() -> [(Buffers, Monitor); 2] {
    let sender = MemorySender::bind().expect("binds");
    let receiver = MemoryReceiver::bind(sender.name()).expect("binds");
    let caller = sender.send(receiver.name()).expect("sends");
    [caller, receiver.receive().expect("is there")].map(Buffers::new)
}

#[tokio::test(flavor = "multi_thread")]
async fn both_sides_write_more_than_their_buffers_at_once() {
    let data = std::sync::Arc::new(Vec::from_iter((0..3_000_000).map(|at| (at % 251) as u8)));
    let sides = pair().map(|(stream, monitor)| {
        let ((mut read, mut write), sent) = (tokio::io::split(stream), data.clone());
        let writer = tokio::spawn(async move { write.write_all(&sent).await.map(|()| write) });
        let mut got = vec![0; data.len()];
        let reader = tokio::spawn(async move { read.read_exact(&mut got).await.map(|_| got) });
        (writer, reader, monitor)
    });

    let mut open = Vec::new();
    for (writer, reader, monitor) in sides {
        open.push((writer.await.expect("ends").expect("writes"), monitor));
        assert!(reader.await.expect("ends").expect("reads") == *data);
    }
}

#[tokio::test]
async fn the_end_comes_after_what_has_arrived_and_wakes_a_writer() {
    let [(mut caller, monitor), (mut server, other)] = pair();
    server.write_all(b"last").await.expect("writes");
    server.shutdown().await.expect("ends");
    assert_eq!(other.ended().await, None);

    let too_much = vec![0; 1 << 20];
    let (written, ()) = tokio::join!(biased; caller.write_all(&too_much), async { drop(monitor) });
    assert_eq!(written.map_err(|it| it.kind()), Err(io::ErrorKind::BrokenPipe));
    let mut rest = String::new();
    caller.read_to_string(&mut rest).await.expect("reads");
    assert_eq!(rest, "last");
}

#[tokio::test]
async fn a_stranger_can_write_to_neither_socket() {
    let sender = MemorySender::bind().expect("binds");
    let receiver = MemoryReceiver::bind(sender.name()).expect("binds");
    let refusal = |name| {
        let stranger = MemorySender::bind().expect("binds");
        stranger.send(name).err().map(|error| error.kind())
    };
    assert_eq!(refusal(sender.name()), Some(io::ErrorKind::BrokenPipe));
    assert_eq!(refusal(receiver.name()), Some(io::ErrorKind::PermissionDenied));

    drop(sender);
    assert_eq!(refusal(receiver.name()), Some(io::ErrorKind::PermissionDenied));
    assert!(receiver.receive().is_err(), "nothing has arrived");
}

#[test]
fn memory_that_could_shrink_is_refused() {
    let size = rustix::fs::fstat(mapping::create().expect("is made")).expect("has a size").st_size;
    let memory =
        rustix::fs::memfd_create("open", rustix::fs::MemfdFlags::empty()).expect("is made");
    rustix::fs::ftruncate(&memory, size as u64).expect("grows");
    assert!(Mapping::of(&memory).is_err());
}

/// Two builds of one version share it.
#[test]
fn the_layout_is_fixed_and_a_false_count_is_refused() {
    let memory = mapping::create().expect("is made");
    let mut mapping = Mapping::of(&memory).expect("is mapped");
    mapping.write(Direction::ToCaller, 1, b"ab");
    Sender::default().publish(mapping.ring(Direction::ToCaller), Message { bytes: 3, credits: 2 });

    let file = std::fs::File::from(memory);
    let (mut ring, mut data) = ([0; 12], [0; 3]);
    file.read_exact_at(&mut ring, 528_384)
        .and(file.read_exact_at(&mut data, 532_480))
        .expect("reads");
    assert_eq!(ring, [1, 0, 2 << 16 | 3].map(u32::to_ne_bytes).as_flattened());
    assert_eq!(&data, b"\0ab");

    file.write_all_at(&37_u32.to_ne_bytes(), 0).expect("writes");
    assert!(Receiver::default().take(mapping.ring(Direction::ToServer)).is_err());
}

impl Word for AtomicU32 {
    fn load(&self, order: Ordering) -> u32 {
        self.load(order)
    }

    fn store(&self, value: u32, order: Ordering) {
        self.store(value, order);
    }

    fn swap(&self, value: u32) -> u32 {
        self.swap(value, Ordering::Relaxed)
    }

    fn fence() {
        loom::sync::atomic::fence(Ordering::SeqCst);
    }
}

/// A lost wake-up is a deadlock, and a weak order shows an old entry.
#[test]
fn no_interleaving_loses_a_message_or_a_wake_up() {
    loom::model(|| {
        let word = || AtomicU32::new(0);
        let entries = std::array::from_fn(|_| word());
        let ring = std::sync::Arc::new(Ring { published: word(), is_asleep: word(), entries });
        let (doorbell, rung) = loom::sync::mpsc::channel();
        let messages = [1, 2].map(|bytes| Message { bytes, credits: 0 });

        let shared = ring.clone();
        let other = loom::thread::spawn(move || {
            let mut sender = Sender::default();
            let wakes = messages.into_iter().filter(|it| sender.publish(&shared, *it));
            (wakes.inspect(|_| doorbell.send(()).expect("is heard")).count(), doorbell)
        });

        let (mut receiver, mut got, mut woken) = (Receiver::default(), Vec::new(), 0);
        while got.len() < messages.len() {
            match receiver.take(&ring).expect("is sound") {
                Some(message) => got.push(message),
                None if receiver.may_sleep(&ring) => woken += rung.recv().map_or(0, |()| 1),
                None => {}
            }
        }
        assert_eq!(got, messages);

        // Loom refuses a channel that still has messages.
        (woken..other.join().expect("ends").0).for_each(|_| rung.recv().expect("was sent"));
    });
}
