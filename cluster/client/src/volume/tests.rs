//! Tests of the drive loop over a scripted network and paused time.

use super::*;
use crate::client::ClusterClient;
use crate::eras::SessionEra;
use crate::mds_types::{MetaError, OpenedSession, RouteUpdate};
use crate::retry::Outcome;
use crate::simulated::{answer, data_path};
use spline_types::lock::Mutex;
use spline_types::{ChunkId, ChunkRange, Extent, LogPosition, Replication, SegmentIndex};
use spline_wire::CallError;
use spline_wire::chunk_messages::encode_extents;
use std::collections::{HashMap, HashSet};
use tokio::task::JoinHandle;

const SET: CopysetId = CopysetId::new(1);

/// What a chunkserver does with an attempt.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Behaviour {
    Serves,
    /// Serves, and tells its term.
    Leads(u64),
    /// Answers a status.
    Tells,
    /// Takes it and never answers.
    Stalls,
    Says(Fault, Option<u32>),
    Loses,
    Refuses,
}

/// Three chunkservers, 1 to 3, whose behaviour the test changes; logs every attempt.
#[derive(Default)]
pub(crate) struct Scripted {
    does: Mutex<HashMap<u32, Behaviour>>,
    /// Overrides `does` for the first attempts, in order.
    first: Mutex<Vec<Behaviour>>,
    seen: Mutex<Vec<(u32, FenceTag)>>,
    modes: Mutex<Vec<ReadMode>>,
    mds_is_down: AtomicBool,
    /// Chunkserver 1 is banned once so many attempts were sent.
    bans_first_after: Mutex<Option<usize>>,
    /// Copysets without a leader.
    pub(crate) silent: Mutex<HashSet<CopysetId>>,
    /// The copyset of every attempt.
    pub(crate) asked: Mutex<Vec<CopysetId>>,
}

impl Network for Scripted {
    fn is_banned(&self, server: ChunkserverId) -> bool {
        let attempts = self.seen.lock().len();
        server.get() == 1 && self.bans_first_after.lock().is_some_and(|it| attempts >= it)
    }

    async fn attempt(
        &self,
        to: SocketAddr,
        command: &ChunkCommand,
        terms: RequestTerms,
        _: Vec<Bytes>,
        deadline: Instant,
    ) -> Outcome {
        let server = u32::from(to.port());
        self.seen.lock().push((server, command.fence));
        self.asked.lock().push(command.copyset);
        self.modes.lock().push(terms.mode);

        if self.silent.lock().contains(&command.copyset) {
            return Ok(answer(Err(NOT_LEADER)));
        }

        let first = {
            let mut first = self.first.lock();
            (!first.is_empty()).then(|| first.remove(0))
        };
        let does = first.unwrap_or_else(|| self.does.lock()[&server]);
        match does {
            Behaviour::Serves => Ok(answer(Ok(Bytes::new()))),
            Behaviour::Leads(term) => {
                let answered = LogPosition { term, node: server.into(), index: 1 };
                let replication = Some(Replication { answered, synced: 0 });
                Ok(Answer { replication, ..answer(Ok(Bytes::new())) })
            }
            Behaviour::Tells => {
                let extent =
                    Extent { length: command.range.length().into(), hole: true, zero: true };
                Ok(answer(Ok(encode_extents(&[extent]))))
            }
            Behaviour::Stalls => {
                tokio::time::sleep_until(deadline).await;
                Err(CallError::Deadline)
            }
            Behaviour::Says(fault, hint) => {
                Ok(Answer { leader_hint: hint.map(ChunkserverId::new), ..answer(Err(fault)) })
            }
            Behaviour::Loses => Err(CallError::Lost("reset".into())),
            Behaviour::Refuses => Err(CallError::NotSent("refused".into())),
        }
    }

    async fn follow(&self, _: &[SessionEra]) -> Result<Vec<SessionEra>, MetaError> {
        Ok(Vec::new())
    }

    async fn routes(&self, copysets: &[CopysetId]) -> Result<RouteUpdate, MetaError> {
        if self.mds_is_down.load(Ordering::SeqCst) {
            return Err(MetaError::Unreachable { tried: "scripted".into() });
        }
        let ids = || (1..=3).map(ChunkserverId::new);
        let address = |id: ChunkserverId| (id, SocketAddr::from(([127, 0, 0, 1], id.get() as u16)));
        let route =
            |&copyset: &CopysetId| (copyset, (ids().collect(), Some(ChunkserverId::new(1))));
        Ok(RouteUpdate {
            addresses: ids().map(address).collect(),
            copysets: copysets.iter().map(route).collect(),
            ..RouteUpdate::default()
        })
    }
}

const NOT_LEADER: Fault = Fault::Unavailable(Unavailable::NotLeader);

pub(crate) fn session(policy: OnUnavailable, does: [Behaviour; 3]) -> Arc<Session<Scripted>> {
    let network = Scripted { does: Mutex::new((1..).zip(does).collect()), ..Scripted::default() };
    let path = data_path(Arc::new(network), policy, &[]);
    Arc::new(path.of(VolumeId::new(1), Epoch::new(4), Era::FIRST))
}

fn span(op: ChunkOp) -> Span {
    let chunk = ChunkId { volume: VolumeId::new(1), index: spline_types::ChunkIndex::new(0) };
    Span { copyset: SET, chunk, op, range: ChunkRange::new(0, 4096).expect("inside") }
}

async fn write(session: &Session<Scripted>) -> Result<SpanAnswer, Fault> {
    session.execute(span(ChunkOp::Write), vec![Bytes::from_static(&[7; 4096])]).await
}

fn spawn_write(session: &Arc<Session<Scripted>>) -> JoinHandle<Result<SpanAnswer, Fault>> {
    let session = session.clone();
    tokio::spawn(async move { write(&session).await })
}

/// A write that does not overlap that of [`write`], and so does not wait for it.
async fn write_beside(session: &Session<Scripted>) -> Result<SpanAnswer, Fault> {
    let range = ChunkRange::new(4096, 4096).expect("inside");
    let span = Span { range, ..span(ChunkOp::Write) };
    session.execute(span, vec![Bytes::from_static(&[7; 4096])]).await
}

impl Session<Scripted> {
    pub(crate) fn script(&self, server: u32, does: Behaviour) {
        self.network.does.lock().insert(server, does);
    }

    fn seen(&self) -> Vec<(u32, FenceTag)> {
        self.network.seen.lock().clone()
    }

    fn servers(&self) -> Vec<u32> {
        self.seen().iter().map(|&(server, _)| server).collect()
    }
}

/// Lets spawned work run until it waits.
async fn settle() {
    tokio::time::sleep(Duration::from_millis(1)).await;
}

/// Whether a request has asked its server to confirm its leadership.
async fn confirms(session: &Session<Scripted>, op: ChunkOp, aim: ChunkView) -> bool {
    session.call(span(op), aim, Vec::new(), None).await.expect("is answered");
    session.network.modes.lock().last() == Some(&ReadMode::ConfirmedLeader)
}

#[tokio::test(start_paused = true)]
async fn a_read_relies_on_no_lease_of_a_leader_that_a_write_has_passed_by() {
    let does = [Behaviour::Stalls, Behaviour::Leads(2), Behaviour::Stalls];
    let session = session(OnUnavailable::Wait, does);
    write(&session).await.expect("is written");
    assert!(!confirms(&session, ChunkOp::Read, ChunkView::CLONE).await);

    // As after the late answer to a read from before the pause.
    session.routes.note_leader(SET, ChunkserverId::new(1));
    session.script(1, Behaviour::Serves);
    assert!(confirms(&session, ChunkOp::Read, ChunkView::CLONE).await);
    assert!(confirms(&session, ChunkOp::Status, ChunkView::CLONE).await);

    session.script(1, Behaviour::Leads(3));
    assert!(confirms(&session, ChunkOp::Read, ChunkView::CLONE).await);
    assert!(!confirms(&session, ChunkOp::Read, ChunkView::CLONE).await);
}

#[tokio::test(start_paused = true)]
async fn a_read_that_must_see_the_changes_of_others_relies_on_no_lease() {
    let open = |epoch| {
        let does = Mutex::new([(1, Behaviour::Leads(1))].into());
        let network = Arc::new(Scripted { does, ..Scripted::default() });
        let path = data_path(network, OnUnavailable::Wait, &[]);
        path.of(VolumeId::new(1), Epoch::new(epoch), Era::FIRST)
    };
    let waiter = open(0);
    let file_server = Session { writers: Writers::Lender, ..open(1) };
    for _ in 0..2 {
        assert!(confirms(&waiter, ChunkOp::Read, ChunkView::CLONE).await);
        assert!(confirms(&file_server, ChunkOp::Status, ChunkView::CLONE).await);
        assert!(confirms(&file_server, ChunkOp::Bitmap, ChunkView::BITMAP).await);
        assert!(!confirms(&file_server, ChunkOp::Read, ChunkView::CLONE).await);
    }
}

#[tokio::test(start_paused = true)]
async fn hints_lead_to_the_leader_and_it_is_remembered() {
    let knows = Behaviour::Says(NOT_LEADER, Some(3));
    let session = session(OnUnavailable::Wait, [knows, knows, Behaviour::Serves]);
    assert_eq!(write(&session).await, Ok(SpanAnswer::Written));
    assert_eq!(write(&session).await, Ok(SpanAnswer::Written));
    assert_eq!(session.servers(), [1, 3, 3]);
}

#[tokio::test(start_paused = true)]
async fn a_stalled_leader_is_left_after_its_deadline_and_its_attempt_is_dead_before_the_next() {
    let session =
        session(OnUnavailable::Wait, [Behaviour::Stalls, Behaviour::Serves, Behaviour::Serves]);
    let started = Instant::now();
    assert_eq!(write(&session).await, Ok(SpanAnswer::Written));
    let took = started.elapsed();
    assert!(
        took >= session.config.attempt_timeout && took < session.config.attempt_timeout * 2,
        "{took:?}"
    );
    let seen = session.seen();
    assert_eq!(session.servers(), [1, 2]);
    assert!(seen[1].1.floor > seen[0].1.seq, "the retry kills the abandoned attempt: {seen:?}");
}

#[tokio::test(start_paused = true)]
async fn an_election_is_waited_out() {
    let nobody = Behaviour::Says(NOT_LEADER, None);
    let session = session(OnUnavailable::Wait, [nobody, nobody, Behaviour::Refuses]);
    let writing = spawn_write(&session);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(!writing.is_finished());
    let attempts = session.seen().len();
    assert!(attempts < 60 * 3 * 3, "pauses keep it from spinning: attempts={attempts}");
    session.script(2, Behaviour::Serves);
    assert_eq!(writing.await.expect("no panic"), Ok(SpanAnswer::Written));
}

#[tokio::test(start_paused = true)]
async fn known_copysets_are_served_without_the_metadata_server() {
    let session = session(OnUnavailable::Wait, [Behaviour::Serves; 3]);
    assert_eq!(write(&session).await, Ok(SpanAnswer::Written));
    session.network.mds_is_down.store(true, Ordering::SeqCst);
    session.script(1, Behaviour::Refuses);
    let started = Instant::now();
    assert_eq!(write(&session).await, Ok(SpanAnswer::Written));
    assert_eq!(started.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn fail_after_fails_past_its_time_and_not_before() {
    let limit = Duration::from_secs(7);
    let session = session(
        OnUnavailable::FailAfter(limit),
        [Behaviour::Refuses, Behaviour::Stalls, Behaviour::Loses],
    );
    let started = Instant::now();
    assert_eq!(write(&session).await, Err(Fault::Unavailable(Unavailable::Unreachable)));
    let took = started.elapsed();
    assert!(took >= limit && took < limit + Duration::from_millis(10), "{took:?}");
    // The next command makes the copyset refuse the abandoned one.
    let highest = session.seen().last().expect("some").1.seq;
    assert!(session.attempts.begin(SET).fence.floor > highest);
}

#[tokio::test(start_paused = true)]
async fn a_fault_that_no_retry_repairs_is_answered_at_once() {
    let session = session(
        OnUnavailable::Wait,
        [Behaviour::Says(Fault::NoSpace, None), Behaviour::Serves, Behaviour::Serves],
    );
    assert_eq!(write(&session).await, Err(Fault::NoSpace));
    assert_eq!(session.seen().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_fenced_session_fails_those_that_wait_and_those_that_come() {
    let session = session(OnUnavailable::Wait, [Behaviour::Refuses; 3]);
    let waiting = spawn_write(&session);
    settle().await;
    assert!(!waiting.is_finished());
    session.fence.shut();
    assert_eq!(waiting.await.expect("no panic"), Err(Fault::Fenced));
    assert_eq!(write(&session).await, Err(Fault::Fenced));
}

#[tokio::test(start_paused = true)]
async fn one_refusal_by_a_newer_epoch_ends_the_session() {
    let session = session(OnUnavailable::Wait, [Behaviour::Stalls; 3]);
    let waiting = spawn_write(&session);
    settle().await;
    session.script(1, Behaviour::Says(Fault::Fenced, None));
    assert_eq!(write_beside(&session).await, Err(Fault::Fenced));
    assert_eq!(waiting.await.expect("no panic"), Err(Fault::Fenced));
    session.fence.shut_down().await;
}

/// no_late_duplicate: an older write that is still running keeps the floor down, so the retry of an
/// abandoned write waits for it. Otherwise the abandoned write could be applied after the retry,
/// and after writes that ran at the same time.
#[tokio::test(start_paused = true)]
async fn a_retry_waits_until_the_floor_has_passed_what_was_abandoned() {
    let session = session(OnUnavailable::Wait, [Behaviour::Serves; 3]);
    assert_eq!(write(&session).await, Ok(SpanAnswer::Written));
    let older = session.attempts.begin(SET);
    session.network.first.lock().push(Behaviour::Loses);
    let writing = spawn_write(&session);
    settle().await;
    assert_eq!(session.seen().len(), 2, "lost, and not yet tried again");
    // Other requests continue meanwhile.
    assert_eq!(write_beside(&session).await, Ok(SpanAnswer::Written));
    assert!(!writing.is_finished());
    drop(older);
    assert_eq!(writing.await.expect("no panic"), Ok(SpanAnswer::Written));
    let seen = session.seen();
    let (abandoned, retry) = (seen[1].1, seen[3].1);
    assert!(retry.floor > abandoned.seq, "{seen:?}");
}

/// takes_effect_once: the lost attempt may have been executed. A write between it and its retry
/// would be undone.
#[tokio::test(start_paused = true)]
async fn no_overlapping_write_comes_between_an_attempt_and_its_retry() {
    let session = session(OnUnavailable::Wait, [Behaviour::Serves; 3]);
    let older = session.attempts.begin(SET);
    session.network.first.lock().push(Behaviour::Loses);
    let writes = [(); 2].map(|()| spawn_write(&session));
    settle().await;
    assert_eq!(session.seen().len(), 1, "the second waits");

    drop(older);
    for writing in writes {
        assert_eq!(writing.await.expect("no panic"), Ok(SpanAnswer::Written));
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_does_not_wait_for_older_attempts() {
    let session = session(OnUnavailable::Wait, [Behaviour::Serves; 3]);
    let _older = session.attempts.begin(SET);
    session.network.first.lock().push(Behaviour::Loses);
    let read = session.execute(
        Span { range: ChunkRange::new(0, 0).expect("inside"), ..span(ChunkOp::Read) },
        Vec::new(),
    );
    assert_eq!(read.await, Ok(SpanAnswer::Data(Bytes::new())));
}

#[tokio::test(start_paused = true)]
async fn a_reply_of_the_wrong_length_is_not_taken_for_data() {
    let session = session(OnUnavailable::Wait, [Behaviour::Serves; 3]);
    assert_eq!(session.execute(span(ChunkOp::Read), Vec::new()).await, Err(Fault::Internal));
    assert_eq!(session.execute(span(ChunkOp::Status), Vec::new()).await, Err(Fault::Internal));
}

/// no_late_duplicate: if a write fails but may still be applied, the fault is returned only when
/// the next write would make the copyset refuse it.
#[tokio::test(start_paused = true)]
async fn a_fault_of_unknown_effect_is_answered_only_when_the_floor_has_passed_it() {
    let session = session(
        OnUnavailable::Wait,
        [Behaviour::Says(Fault::Internal, None), Behaviour::Serves, Behaviour::Serves],
    );
    let older = session.attempts.begin(SET);
    let writing = spawn_write(&session);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(session.seen().len(), 1);
    assert!(!writing.is_finished());
    drop(older);
    assert_eq!(writing.await.expect("no panic"), Err(Fault::Internal));
}

/// Keeps the messages of warnings.
#[derive(Clone, Default)]
struct Warnings(Arc<Mutex<Vec<String>>>);

impl tracing::Subscriber for Warnings {
    fn enabled(&self, metadata: &tracing::Metadata<'_>) -> bool {
        *metadata.level() == tracing::Level::WARN
    }
    fn new_span(&self, _: &tracing::span::Attributes<'_>) -> tracing::span::Id {
        tracing::span::Id::from_u64(1)
    }
    fn record(&self, _: &tracing::span::Id, _: &tracing::span::Record<'_>) {}
    fn record_follows_from(&self, _: &tracing::span::Id, _: &tracing::span::Id) {}
    fn event(&self, event: &tracing::Event<'_>) {
        let mut line = String::new();
        let mut add = |field: &tracing::field::Field, value: &dyn std::fmt::Debug| {
            line += &format!("{field}={value:?} ");
        };
        event.record(&mut add);
        self.0.lock().push(line);
    }
    fn enter(&self, _: &tracing::span::Id) {}
    fn exit(&self, _: &tracing::span::Id) {}
}

#[tokio::test(start_paused = true)]
async fn a_request_that_waits_for_the_metadata_server_is_told_of_once() {
    let warnings = Warnings::default();
    let _listening = tracing::subscriber::set_default(warnings.clone());

    let config = crate::ClientConfig { mds: Vec::new(), ..crate::ClientConfig::default() };
    let cluster = ClusterClient::new(config, &mut prometheus_client::registry::Registry::default());
    let volume = cluster.session(&OpenedSession {
        identity: Default::default(),
        key: None,
        kind: Default::default(),
        generation: 0,
        may_format: false,
        move_record: Default::default(),
        name: "disk".to_owned(),
        history: 0,
        volume: VolumeId::new(1),
        geometry: spline_types::Geometry {
            size: 1 << 30,
            block_size: spline_types::BlockSize::B512,
        },
        epoch: Epoch::new(4),
        run_since: Epoch::new(4),
        given_back: true,
        ended: None,
        read_only: false,
        on_unavailable: OnUnavailable::FailAfter(Duration::from_secs(60)),
        limits: spline_types::VolumeLimits::NONE,
        lease: Duration::from_secs(10),
        segments: HashMap::new(),
        era: Era::FIRST,
        layers: Arc::default(),
        zero_gaps: false,
    });

    let failed = volume.allocate_segment(SegmentIndex::new(3)).await;
    assert_eq!(failed, Err(Fault::Unavailable(Unavailable::Unreachable)));

    let lines = warnings.0.lock().clone();
    let waits = lines
        .iter()
        .filter(|line| line.contains("wait for the metadata server to allocate segment 3"));
    assert_eq!(waits.count(), 1, "{lines:?}");
}

#[tokio::test(start_paused = true)]
async fn a_banned_chunkserver_is_not_asked_and_its_late_answer_does_not_count() {
    for (attempts, expected) in [(0, &[2][..]), (1, &[1, 2])] {
        let session = session(OnUnavailable::Wait, [Behaviour::Serves; 3]);
        *session.network.bans_first_after.lock() = Some(attempts);
        assert_eq!(write(&session).await, Ok(SpanAnswer::Written));
        assert_eq!(session.servers(), expected);
    }
}
