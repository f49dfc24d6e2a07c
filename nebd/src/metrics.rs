//! Metrics of nebd, `spline_nebd_*`. Each thread has its own handles and looks them up only once,
//! so that counting takes no lock and no look-up on the IO path.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use spline_export::status::Turn;
use spline_link::LoanCounters;
use spline_link::loan_counters::{LATENCY_BOUNDS, OpCounters};
use spline_process::metrics::{declare_metrics, latency_histogram};
use spline_types::{BlockOp, Fault};
use std::cell::{Cell, RefCell};
use std::time::Duration;

/// The labels of one thread's metrics.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub struct Owner {
    /// The volume.
    pub volume: String,
    /// The thread: `nbd`, `vhost`, or `vhost-0` and so on.
    pub thread: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct OpLabel {
    #[prometheus(flatten)]
    owner: Owner,
    op: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct FaultLabel {
    #[prometheus(flatten)]
    owner: Owner,
    fault: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct TurnLabel {
    #[prometheus(flatten)]
    owner: Owner,
    turn: &'static str,
}

type Counters = Family<Owner, Counter>;
type Gauges = Family<Owner, Gauge>;

declare_metrics! {
    /// All metrics of a process. They must be registered only once.
    #[derive(Clone, Debug)]
    pub struct Families {
        requests: Family<OpLabel, Counter> => "requests", "Requests of guests answered";
        bytes: Family<OpLabel, Counter> => "bytes", "Bytes of answered requests' ranges";
        latency: Family<OpLabel, Histogram> = Family::new_with_constructor(latency_histogram)
            => "request_seconds", "Time from a request to its answer";
        faults: Family<FaultLabel, Counter> => "faults", "Requests answered with an error";
        turns: Family<TurnLabel, Gauge>
            => "turn", "1 for the turn of the export: waiting, serving or lost";
        inflight: Gauges => "inflight_requests", "Requests that guests wait for";
        replays: Counters
            => "replays", "Requests sent again: their link was lost, or their gateway left";

        link_up: Gauges => "link_up", "1 while a gateway serves the volume";
        link_connects: Counters => "link_connects", "Hellos accepted by a gateway";
        link_wakeups: Counters
            => "link_wakeups",
            "Times that the gateway slept and had to be woken for requests in a ring";
        polls: Counters
            => "polls", "Times that a guest's queues were looked at for a moment before a sleep";
        poll_hits: Counters => "poll_hits", "Such looks that made the sleep needless";
        queue_loans: Counters => "queue_loans", "Times that a virtqueue was lent to the gateway";
        stalls: Counters => "stalls", "Requests answered later than after 100 ms";

        connections: Gauges => "connections", "Connected clients";
        connects: Counters => "client_connects", "Clients ever connected";
        protocol_errors: Counters => "protocol_errors", "Connections cut for a protocol error";
        stuck: Counters
            => "stuck_clients",
            "Clients that took nothing of what they held while others waited for it";
        resubmitted: Counters
            => "resubmitted_requests",
            "Requests of a guest that an earlier process left unanswered";
        broken_queues: Counters
            => "broken_queues",
            "Virtqueues that made no sense and were not served until their reset";
        refused_messages: Counters
            => "refused_messages",
            "Messages of vhost-user front-ends that were answered with an error";
        kept_waiting: Counters
            => "front_ends_kept_waiting",
            "Times that a vhost-user front-end came while another one had the device";
    }

    pub fn new(registry) with prefix "spline_nebd";
}

impl Families {
    /// The handles of one thread.
    pub fn of(&self, volume: &str, thread: &str) -> Metrics {
        let owner = Owner { volume: volume.to_owned(), thread: thread.to_owned() };
        let ops = BlockOp::ALL.map(|op| {
            let label = OpLabel { owner: owner.clone(), op: op.name() };
            PerOp {
                requests: self.requests.get_or_create_owned(&label),
                bytes: self.bytes.get_or_create_owned(&label),
                latency: self.latency.get_or_create_owned(&label),
            }
        });
        Metrics {
            ops,
            counts: RefCell::default(),
            faults: self.faults.clone(),
            turns: self.turns.clone(),
            turn: Cell::new(None),
            inflight: self.inflight.get_or_create_owned(&owner),
            replays: self.replays.get_or_create_owned(&owner),
            link_up: self.link_up.get_or_create_owned(&owner),
            link_connects: self.link_connects.get_or_create_owned(&owner),
            link_wakeups: self.link_wakeups.get_or_create_owned(&owner),
            polls: self.polls.get_or_create_owned(&owner),
            poll_hits: self.poll_hits.get_or_create_owned(&owner),
            queue_loans: self.queue_loans.get_or_create_owned(&owner),
            stalls: self.stalls.get_or_create_owned(&owner),
            connections: self.connections.get_or_create_owned(&owner),
            connects: self.connects.get_or_create_owned(&owner),
            protocol_errors: self.protocol_errors.get_or_create_owned(&owner),
            stuck: self.stuck.get_or_create_owned(&owner),
            resubmitted: self.resubmitted.get_or_create_owned(&owner),
            broken_queues: self.broken_queues.get_or_create_owned(&owner),
            refused_messages: self.refused_messages.get_or_create_owned(&owner),
            kept_waiting: self.kept_waiting.get_or_create_owned(&owner),
            owner,
        }
    }
}

#[derive(Debug)]
struct PerOp {
    requests: Counter,
    bytes: Counter,
    latency: Histogram,
}

/// A request that takes longer counts as a stall, because a guest notices it.
pub const STALL: Duration = Duration::from_millis(100);

/// A latency for each class of a report, with its count. Each lies at the same point between the
/// bounds of its class, which is chosen so that their sum is the reported one.
fn latencies(counts: &OpCounters) -> impl Iterator<Item = (Duration, u32)> {
    /// A point that is at a bound could fall into the neighbouring bucket of a histogram.
    const MARGIN: f64 = 0.001;
    /// The upper bound of the last class, which has none.
    const LONGEST: u64 = 60_000_000_000;

    let bound = |class: usize| match class.checked_sub(1) {
        None => 0.0,
        Some(below) => LATENCY_BOUNDS.get(below).copied().unwrap_or(LONGEST) as f64,
    };
    let sum_at = |step: usize| -> f64 {
        (step..).zip(counts.latencies).map(|(class, count)| bound(class) * f64::from(count)).sum()
    };

    let (lowest, highest) = (sum_at(0), sum_at(1));
    let point = (counts.nanoseconds as f64 - lowest) / (highest - lowest).max(1.0);
    let point = point.clamp(MARGIN, 1.0 - MARGIN);
    (0..).zip(counts.latencies).map(move |(class, count)| {
        let nanoseconds = bound(class) + point * (bound(class + 1) - bound(class));
        (Duration::from_nanos(nanoseconds as u64), count)
    })
}

/// The metrics of one thread.
#[derive(Debug)]
pub struct Metrics {
    owner: Owner,
    ops: [PerOp; BlockOp::ALL.len()],
    /// For a lent file: what was counted since the last report to the gateway.
    counts: RefCell<LoanCounters>,
    faults: Family<FaultLabel, Counter>,
    turns: Family<TurnLabel, Gauge>,
    /// The turn that `turns` shows.
    turn: Cell<Option<Turn>>,
    /// Unanswered requests.
    pub inflight: Gauge,
    /// Requests sent again after a lost link.
    pub replays: Counter,
    /// 1 while a gateway serves the volume.
    pub link_up: Gauge,
    /// Accepted hellos.
    pub link_connects: Counter,
    /// Times that the gateway had to be woken for requests in the ring.
    pub link_wakeups: Counter,
    /// Times that a thread polled before it slept.
    pub polls: Counter,
    /// Polls that found a request, so that the thread did not sleep.
    pub poll_hits: Counter,
    /// Times that a queue was lent.
    pub queue_loans: Counter,
    /// Requests that took longer than [`STALL`].
    pub stalls: Counter,
    /// Connected clients.
    pub connections: Gauge,
    /// Clients ever connected.
    pub connects: Counter,
    /// Connections cut because the client broke the protocol.
    pub protocol_errors: Counter,
    /// Times that the log named a client as stuck.
    pub stuck: Counter,
    /// Requests that an earlier process left unanswered and that are executed again.
    pub resubmitted: Counter,
    /// Virtqueues that were corrupt.
    pub broken_queues: Counter,
    /// Messages of vhost-user front-ends that were answered with an error.
    pub refused_messages: Counter,
    /// Front-ends that had to wait because another one used the device.
    pub kept_waiting: Counter,
}

impl Metrics {
    /// The volume.
    pub fn volume(&self) -> &str {
        &self.owner.volume
    }

    /// Shows the export's turn.
    pub fn show(&self, now: Turn) {
        if self.turn.replace(Some(now)) == Some(now) {
            return;
        }
        for turn in [Turn::Waiting, Turn::Serving, Turn::Lost] {
            let label = TurnLabel { owner: self.owner.clone(), turn: turn.name() };
            self.turns.get_or_create(&label).set((turn == now).into());
        }
    }

    /// Counts an answered request of `length` bytes. Does not log a failure, because the gateway
    /// has logged it.
    pub fn answered(&self, op: BlockOp, length: u64, took: Duration, result: &Result<(), Fault>) {
        let per_op = &self.ops[op.index()];
        per_op.requests.inc();
        per_op.latency.observe(took.as_secs_f64());
        if took > STALL {
            self.stalls.inc();
        }
        match result {
            Ok(()) => {
                per_op.bytes.inc_by(length);
            }
            Err(fault) => self.count(*fault),
        }
        let data = if op.carries_data() { length } else { 0 };
        self.counts.borrow_mut().add(op, data, took, result.err());
    }

    /// Counts the requests of lent queues, as the gateway reports them. None of them has failed.
    pub fn add(&self, counts: &LoanCounters) {
        for (per_op, counts) in self.ops.iter().zip(&counts.ops) {
            per_op.bytes.inc_by(counts.bytes);
            for (took, count) in latencies(counts) {
                per_op.requests.inc_by(count.into());
                (0..count).for_each(|_| per_op.latency.observe(took.as_secs_f64()));
                self.stalls.inc_by(if took > STALL { count.into() } else { 0 });
            }
        }
    }

    /// Passes `tell` what was counted since the last report. If it returns true, counting starts
    /// again at zero.
    ///
    /// # Errors
    /// Those of `tell`.
    pub fn report<E>(
        &self,
        tell: impl FnOnce(&mut LoanCounters) -> Result<bool, E>,
    ) -> Result<(), E> {
        let mut counts = self.counts.borrow_mut();
        if tell(&mut counts)? {
            *counts = LoanCounters::default();
        }
        Ok(())
    }

    /// Counts and logs a request that is refused before it reaches the gateway.
    pub fn refused(&self, fault: Fault) {
        self.count(fault);
        self.log(fault);
    }

    fn count(&self, fault: Fault) {
        self.faults
            .get_or_create(&FaultLabel { owner: self.owner.clone(), fault: fault.name() })
            .inc();
    }

    /// Logs that nebd itself answers a request with an error, and what to do about it. The log
    /// shows one line for each volume, fault and minute, however many requests fail.
    pub fn log(&self, fault: Fault) {
        let volume = &self.owner.volume;
        let name = fault.name();
        let remedy = fault.remedy();
        match fault {
            // Clients try operations that may not be supported, and work without them.
            Fault::Unsupported => {
                tracing::info!(%volume, fault = name, remedy, "guest is refused an operation");
            }
            _ => {
                tracing::warn!(
                    %volume, fault = name, reason = %fault, remedy, "guest gets an error"
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_types::BlockOp;

    #[test]
    fn reported_latencies_keep_their_classes_and_their_sum() {
        let count = |latencies: &mut dyn Iterator<Item = Duration>| {
            let mut counts = LoanCounters::default();
            latencies.for_each(|took| counts.add(BlockOp::Read, 0, took, None));
            counts.ops.into_iter().max_by_key(|it| it.nanoseconds).expect("has reads")
        };
        let reported = count(&mut [70, 90, 410, 3000].map(Duration::from_micros).into_iter());
        let spread = latencies(&reported).flat_map(|(took, n)| (0..n).map(move |_| took));
        let again = count(&mut { spread });

        assert_eq!(again.latencies, reported.latencies);
        assert!(again.nanoseconds.abs_diff(reported.nanoseconds) < 10);
    }
}
