//! The copy and the repeater between two volumes in memory, whose requests take random times.

use super::*;
use crate::engine::{Engine, EngineStatus, EngineTraits, OpenError};
use crate::mover::report::Stop;
use crate::session::repeater::STALL_LIMIT;
use futures_util::future::{BoxFuture, join_all};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use spline_types::lock::Mutex;
use spline_types::{BlockRequest, BlockSize, Extent, Geometry};

const SIZE: u64 = WINDOW_MIN + 2 * PIECE_BYTES;

#[derive(Clone)]
struct Memory {
    state: Arc<Mutex<(Vec<u8>, SmallRng)>>,
    /// Longest time before a request takes effect, and again before its answer.
    delay: Duration,
    fault: Option<Fault>,
    /// It has space only for guests.
    is_nearly_full: bool,
}

impl Memory {
    fn new(seed: u64) -> Self {
        let state = Arc::new(Mutex::new((vec![0; SIZE as usize], SmallRng::seed_from_u64(seed))));
        Self { state, delay: Duration::from_millis(20), fault: None, is_nearly_full: false }
    }

    fn wait(&self) -> tokio::time::Sleep {
        sleep(self.delay.mul_f64(self.state.lock().1.random_range(0.1..1.0)))
    }

    fn apply(&self, BlockRequest { op, range, .. }: BlockRequest, payload: &[u8]) -> EngineAnswer {
        let mut state = self.state.lock();
        let bytes = &mut state.0[range.offset() as usize..range.end() as usize];
        let extent = |block: &[u8]| {
            let zero = *block == [0; 4096][..block.len()];
            Extent { length: block.len() as u64, hole: zero, zero }
        };
        match op {
            BlockOp::Read => return EngineAnswer::Data(vec![Bytes::copy_from_slice(bytes)]),
            BlockOp::Status => {
                return EngineAnswer::Extents(bytes.chunks(4096).map(extent).collect());
            }
            BlockOp::Write => bytes.copy_from_slice(payload),
            BlockOp::WriteZeroes { .. } => bytes.copy_from_slice(&vec![0; bytes.len()]),
            BlockOp::Discard | BlockOp::Flush | BlockOp::Cache => {}
        }
        EngineAnswer::Done
    }
}

impl Engine for Memory {
    fn name(&self) -> &'static str {
        "memory"
    }

    fn geometry(&self) -> Geometry {
        Geometry { size: SIZE, block_size: BlockSize::B512 }
    }

    fn traits(&self) -> EngineTraits {
        unreachable!("only a session asks")
    }

    fn verify_ownership(&self, _: bool) -> BoxFuture<'_, Result<(), OpenError>> {
        unreachable!("only a session asks")
    }

    fn status(&self) -> watch::Receiver<EngineStatus> {
        unreachable!("only a session asks")
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        unreachable!("only a session asks")
    }

    fn execute(
        &self,
        request: BlockRequest,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<EngineAnswer, Fault>> {
        let this = self.clone();
        Box::pin(async move {
            this.wait().await;
            let answer = this.fault.map_or_else(|| Ok(this.apply(request, &payload)), Err);
            this.wait().await;
            answer
        })
    }

    fn execute_in_background(
        &self,
        request: BlockRequest,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<EngineAnswer, Fault>> {
        if self.is_nearly_full && request.op == BlockOp::Write {
            return Box::pin(std::future::ready(Err(Fault::NoSpace)));
        }
        self.execute(request, payload)
    }
}

fn repeater(source: &Memory, destination: &Memory) -> Arc<Repeater> {
    Arc::new(Repeater::new(
        Arc::new(source.clone()),
        Arc::new(destination.clone()),
        Counter::default(),
    ))
}

async fn copy_at(repeater: &Arc<Repeater>, rate: u64) -> Report {
    let [from, to] = ["a", "b"].map(|name| name.parse().expect("a name"));
    let report = watch::Sender::new(Report { size_bytes: SIZE, ..Report::new(from, to, rate) });
    copy(repeater, &report, &Counter::default()).await.expect("copies");
    report.borrow().clone()
}

/// Changes that overlap one another, and the end of the first window.
async fn guest(repeater: &Arc<Repeater>, seed: u64, changes: usize) {
    let mut random = SmallRng::seed_from_u64(seed);
    for _ in 0..changes {
        let offset = WINDOW_MIN - PIECE_BYTES + random.random_range(0..2 * PIECE_BYTES);
        let range = ByteRange::new(offset, random.random_range(1..300_000)).expect("a range");
        let op =
            [BlockOp::Write, BlockOp::Write, BlockOp::Discard, ZERO][random.random_range(0..4)];
        let length = if op == BlockOp::Write { range.length() as usize } else { 0 };
        let payload = vec![random.random(); length].into();
        Arc::clone(repeater).execute(request(op, range), payload).await.expect("succeeds");
    }
}

#[tokio::test(start_paused = true)]
async fn both_volumes_end_equal_whatever_guests_do_meanwhile() {
    for seed in 0..40 {
        let (source, destination) = (Memory::new(seed), Memory::new(seed + 100));
        let repeater = repeater(&source, &destination);
        guest(&repeater, seed, 6).await;

        let guests = join_all((1..=4).map(|at| guest(&repeater, seed + 100 * at, 8)));
        tokio::join!(copy_at(&repeater, 0), guests);
        repeater.catch_up().await;

        assert_eq!(repeater.ensure_intact(), Ok(()));
        let [from, to] = [&source, &destination].map(|it| it.state.lock());
        assert!(from.0 == to.0, "seed={seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_data_counts_against_the_rate() {
    let source = Memory::new(1);
    source.state.lock().0[1..4 * PIECE_BYTES as usize].fill(1);
    let begun = Instant::now();
    let report = copy_at(&repeater(&source, &Memory::new(2)), PIECE_BYTES / 10).await;

    assert_eq!((report.copied_bytes, report.done_bytes), (4 * PIECE_BYTES, SIZE));
    assert_eq!(begun.elapsed().as_secs_f64().round(), 40.0, "in simulated time");
}

#[tokio::test(start_paused = true)]
async fn a_destination_that_fails_or_hangs_ends_the_move_and_not_the_guest() {
    let full = Memory { fault: Some(Fault::NoSpace), ..Memory::new(2) };
    let hanging = Memory { delay: Duration::from_hours(24), ..Memory::new(2) };
    for (destination, error) in
        [(full, CopyError::Destination(Fault::NoSpace)), (hanging, CopyError::Stalled)]
    {
        let (repeater, begun) = (repeater(&Memory::new(1), &destination), Instant::now());
        repeater.advance(SIZE);
        guest(&repeater, 3, 100).await;

        assert_eq!(repeater.ensure_intact(), Err(error));
        assert!(begun.elapsed() < 2 * STALL_LIMIT, "in simulated time");
    }
}

#[tokio::test(start_paused = true)]
async fn neither_the_copy_nor_a_repeated_write_takes_the_space_of_guests() {
    let (source, nearly_full) = (Memory::new(1), Memory { is_nearly_full: true, ..Memory::new(2) });
    let (range, data) = (ByteRange::new(0, 4096).expect("a range"), Bytes::from(vec![1; 4096]));

    let repeating = repeater(&source, &nearly_full);
    repeating.advance(SIZE);
    let written = Arc::clone(&repeating).execute(request(BlockOp::Write, range), data).await;
    assert_eq!(written, Ok(EngineAnswer::Done));
    repeating.catch_up().await;

    let copied = repeater(&source, &nearly_full).copy(range).await;
    for refused in [repeating.ensure_intact(), copied] {
        assert!(matches!(refused.map_err(Stop::from), Err(Stop::NoSpace(_))), "{refused:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_need_is_what_is_allocated_and_a_wipe_gives_all_of_it_back() {
    let volume = Memory { is_nearly_full: true, ..Memory::new(1) };
    for at in [0, 5 * GRAIN_BYTES + 1, SIZE - 1] {
        volume.state.lock().0[at as usize] = 1;
    }
    assert_eq!(allocated_bytes(&volume).await, 3 * GRAIN_BYTES);

    assert_eq!(wipe(&volume).await, Ok(()));
    assert_eq!(allocated_bytes(&volume).await, 0);
}
