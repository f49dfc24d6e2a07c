//! What chunkservers have reported. This is soft state in memory: after a restart it is complete again within a heartbeat.
//!
//! Called by [`crate::cluster`], which passes the time. Has no side effects. Replicated state has the chunkservers and their copysets; this
//! module knows which chunkservers are up, which ones lead, and how full they are. Must never know: the log, the network, generated types.

use spline_types::{ChunkserverId, CopysetId, Level, ReplicaId, VolumeId};
use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

/// How long a chunkserver must have been up before reports count that others can not reach it. After a restart they find it much sooner.
const MISSED_FOR: Duration = Duration::from_secs(3);
/// How long the status mentions a process of another cluster. Such a process tries again each second.
const STRANGER_FOR: Duration = Duration::from_secs(30);

/// How long a chunkserver counts as waiting after it tried to register. It tries again twice a second.
const WAITING_FOR: Duration = Duration::from_secs(5);
/// Most waiting chunkservers that are remembered, because the status names each.
const WAITING_MAX: usize = 8;

/// One chunkserver's report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Heartbeat {
    /// Space that its data directory may use, in bytes.
    pub capacity: u64,
    /// Space in use, in bytes.
    pub used: u64,
    /// It has no room for another chunk.
    pub full: bool,
    /// It seems to run on another host than this process, but its address leads each host to itself.
    pub misled: bool,
    /// The version of its build.
    pub version: String,
    /// The newest level that its build knows.
    pub newest_level: Level,
    /// Chunkservers that it can not reach.
    pub lost_peers: Vec<ChunkserverId>,
    /// Connections that it refused lately because they were meant for another process.
    pub refusals: Vec<String>,
    /// What its checks have found and could not put right.
    pub unsound: Unsound,
    /// Its replicas.
    pub replicas: Vec<ReplicaReport>,
}

/// What the checks of a chunkserver have found and could not put right.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Unsound {
    /// Damaged blocks that no other replica could mend.
    pub blocks: u64,
    /// Chunks that have other data on another replica.
    pub chunks: u64,
    /// It has checked everything since it started.
    pub is_complete: bool,
}

/// The report about one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaReport {
    /// The copyset.
    pub copyset: CopysetId,
    /// The replica.
    pub replica: ReplicaId,
    /// The replica should exist, but does not.
    pub lost: bool,
    /// The replica leads the copyset.
    pub leader: bool,
    /// Its raft term.
    pub term: u64,
    /// Its applied index.
    pub applied: u64,
    /// The committed raft voters. Only from leaders.
    pub members: Vec<ReplicaId>,
    /// The committed raft learners. Only from leaders.
    pub learners: Vec<ReplicaId>,
    /// Stored bytes of each volume. Only from leaders.
    pub usage: Vec<(VolumeId, u64)>,
    /// Deleted volumes of which the copyset has no chunks any more. Only from leaders.
    pub reclaimed: Vec<VolumeId>,
    /// The replica has failed, and neither votes nor serves.
    pub stopped: bool,
}

/// Whether and since when a chunkserver is up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Liveness {
    /// Time of its last message.
    pub last_seen: Instant,
    /// Start of the time without gaps between its messages.
    pub up_since: Instant,
    /// Its last report; `None` if it only registered.
    pub report: Option<Heartbeat>,
}

/// The leader of a copyset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    /// The chunkserver that leads.
    pub chunkserver: ChunkserverId,
    /// The term in which it leads.
    pub term: u64,
    /// Its learners; `None` while the members change.
    pub learners: Option<Vec<ReplicaId>>,
}

/// Whether a chunkserver is available.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServerState {
    /// It has reported within the time limit.
    Up,
    /// It has been silent for longer.
    Down,
    /// Its data is lost.
    Gone,
}

impl ServerState {
    /// The state as people and metric labels name it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Down => "down",
            Self::Gone => "gone",
        }
    }
}

/// The soft state about all chunkservers and copysets.
#[derive(Debug)]
pub struct Topology {
    started: Instant,
    down_after: Duration,
    servers: HashMap<ChunkserverId, Liveness>,
    leaders: HashMap<CopysetId, Leader>,
    /// When the last leader of a copyset resigned, as long as no new leader has reported.
    resigned: HashMap<CopysetId, Instant>,
    usage: HashMap<CopysetId, BTreeMap<VolumeId, u64>>,
    /// Chunkservers that others can not reach: which ones report that, and when this server first heard from the chunkserver afterwards. A
    /// chunkserver that has ended or restarts sends nothing after such a report, or only for a short time.
    missed: BTreeMap<ChunkserverId, BTreeMap<ChunkserverId, Option<Instant>>>,
    /// The last reported replicas of each chunkserver.
    held: HashMap<ChunkserverId, Vec<(CopysetId, Held)>>,
    /// When a process of another cluster last called this server.
    stranger: Option<Instant>,
    /// Chunkservers that tried to register and must try again, by address: when, and why.
    waiting: BTreeMap<String, (Instant, String)>,
    /// This server runs on an old copy of the metadata.
    outdated: bool,
}

/// A replica, as its chunkserver has reported it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Held {
    /// The replica.
    pub replica: ReplicaId,
    /// It has failed, and neither votes nor serves.
    pub stopped: bool,
    /// It should exist, but does not.
    pub lost: bool,
}

impl Topology {
    /// Starts without reports, at the time `started`.
    pub fn new(down_after: Duration, started: Instant) -> Self {
        Self {
            started,
            down_after,
            servers: HashMap::new(),
            leaders: HashMap::new(),
            resigned: HashMap::new(),
            usage: HashMap::new(),
            missed: BTreeMap::new(),
            held: HashMap::new(),
            stranger: None,
            waiting: BTreeMap::new(),
            outdated: false,
        }
    }

    /// A chunkserver has called without a report, because it registered.
    pub fn seen(&mut self, id: ChunkserverId, now: Instant) {
        let down_after = self.down_after;
        let server =
            self.servers.entry(id).or_insert(Liveness { last_seen: now, up_since: now, report: None });
        if now.saturating_duration_since(server.last_seen) >= down_after {
            server.up_since = now;
        }
        server.last_seen = now;
    }

    /// Stores the report of a chunkserver.
    pub fn report(&mut self, id: ChunkserverId, mut heartbeat: Heartbeat, now: Instant) {
        let mut held = Vec::with_capacity(heartbeat.replicas.len());
        for replica in std::mem::take(&mut heartbeat.replicas) {
            let ReplicaReport { replica: which, stopped, lost, .. } = replica;
            held.push((replica.copyset, Held { replica: which, stopped, lost }));
            if !lost {
                self.report_replica(id, replica, now);
            }
        }
        self.held.insert(id, held);
        // A restart makes a chunkserver forget what it has found, but mends nothing.
        if !heartbeat.unsound.is_complete {
            let (before, found) = (self.unsound(id), &mut heartbeat.unsound);
            (found.blocks, found.chunks) = (found.blocks.max(before.blocks), found.chunks.max(before.chunks));
        }
        self.report_lost(id, std::mem::take(&mut heartbeat.lost_peers), now);
        self.seen(id, now);
        if let Some(server) = self.servers.get_mut(&id) {
            server.report = Some(heartbeat);
        }
    }

    /// Stores that `id` can not reach the chunkservers in `lost`.
    fn report_lost(&mut self, id: ChunkserverId, lost: Vec<ChunkserverId>, now: Instant) {
        for heard in self.missed.get_mut(&id).into_iter().flat_map(BTreeMap::values_mut) {
            heard.get_or_insert(now);
        }
        self.missed.retain(|to, by| {
            if !lost.contains(to) {
                by.remove(&id);
            }
            !by.is_empty()
        });
        for to in lost {
            self.missed.entry(to).or_default().entry(id).or_default();
        }
    }

    fn report_replica(&mut self, id: ChunkserverId, replica: ReplicaReport, now: Instant) {
        let known = self.leaders.get(&replica.copyset);
        if replica.leader {
            if known.is_some_and(|leader| leader.term > replica.term) {
                return;
            }
            self.usage.insert(replica.copyset, replica.usage.into_iter().collect());
            let learners = (!replica.members.is_empty()).then_some(replica.learners);
            let leader = Leader { chunkserver: id, term: replica.term, learners };
            self.leaders.insert(replica.copyset, leader);
            self.resigned.remove(&replica.copyset);
        } else if known.is_some_and(|leader| leader.chunkserver == id && leader.term <= replica.term) {
            self.leaders.remove(&replica.copyset);
            self.resigned.insert(replica.copyset, now);
        }
    }

    /// Whether the replica of a copyset on this chunkserver has failed, according to its last report.
    pub fn has_stopped(&self, copyset: CopysetId, id: ChunkserverId) -> bool {
        self.held(id).any(|(other, held)| other == copyset && held.stopped)
    }

    /// Whether a replica should exist but does not, according to the last report of its chunkserver.
    pub fn has_lost(&self, copyset: CopysetId, replica: ReplicaId) -> bool {
        self.held(replica.chunkserver())
            .any(|(other, held)| other == copyset && held.replica == replica && held.lost)
    }

    /// Whether a replica takes no part in its copyset, according to the last report of its chunkserver: it does not exist, or has failed.
    pub fn is_absent(&self, copyset: CopysetId, replica: ReplicaId) -> bool {
        let is_so = |held: Held| held.replica == replica && (held.lost || held.stopped);
        self.held(replica.chunkserver()).any(|(other, held)| other == copyset && is_so(held))
    }

    /// The replicas in the last report of a chunkserver.
    pub fn held(&self, id: ChunkserverId) -> impl Iterator<Item = (CopysetId, Held)> {
        self.held.get(&id).into_iter().flatten().copied()
    }

    /// Records that a newer state of the metadata exists.
    pub fn set_outdated(&mut self) {
        self.outdated = true;
    }

    /// Whether this server runs on an old copy of the metadata.
    pub fn is_outdated(&self) -> bool {
        self.outdated
    }

    /// Records that a process of another cluster called and was refused.
    pub fn stranger_came(&mut self, now: Instant) {
        self.stranger = Some(now);
    }

    /// Whether that happened lately.
    pub fn has_strangers(&self, now: Instant) -> bool {
        self.stranger.is_some_and(|came| now.saturating_duration_since(came) < STRANGER_FOR)
    }

    /// Records that a chunkserver at `address` tried to register and must try again.
    pub fn turned_away(&mut self, address: &str, why: String, now: Instant) {
        self.waiting.retain(|_, (asked, _)| now.saturating_duration_since(*asked) < WAITING_FOR);
        if self.waiting.len() < WAITING_MAX || self.waiting.contains_key(address) {
            self.waiting.insert(address.to_owned(), (now, why));
        }
    }

    /// Why chunkservers had to wait that have tried to register lately.
    pub fn waiting(&self, now: Instant) -> impl Iterator<Item = &str> {
        let is_late = move |asked: Instant| now.saturating_duration_since(asked) < WAITING_FOR;
        self.waiting.values().filter(move |(asked, _)| is_late(*asked)).map(|(_, why)| why.as_str())
    }

    /// Connections that a chunkserver refused lately, because they were meant for another process.
    pub fn refusals(&self, id: ChunkserverId) -> &[String] {
        let report = self.servers.get(&id).and_then(|server| server.report.as_ref());
        report.map_or(&[], |report| &report.refusals)
    }

    /// What the checks of a chunkserver have found and could not put right.
    pub fn unsound(&self, id: ChunkserverId) -> Unsound {
        let report = self.servers.get(&id).and_then(|server| server.report.as_ref());
        report.map(|report| report.unsound).unwrap_or_default()
    }

    /// What is known about a chunkserver; `None` if it has not reported since this process started.
    pub fn server(&self, id: ChunkserverId) -> Option<&Liveness> {
        self.servers.get(&id)
    }

    /// How long a chunkserver has been silent; since the start of this process, if it never reported.
    pub fn silent_for(&self, id: ChunkserverId, now: Instant) -> Duration {
        let since = self.servers.get(&id).map_or(self.started, |server| server.last_seen);
        now.saturating_duration_since(since)
    }

    /// Whether this process started so recently that chunkservers may be up without having reported.
    pub fn is_starting(&self, now: Instant) -> bool {
        self.running_for(now) < self.down_after
    }

    /// How long this process has been running.
    pub fn running_for(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.started)
    }

    /// Whether a chunkserver has reported lately.
    pub fn is_up(&self, id: ChunkserverId, now: Instant) -> bool {
        self.servers.contains_key(&id) && self.silent_for(id, now) < self.down_after
    }

    /// How long a chunkserver has been up; zero if it is down.
    pub fn up_for(&self, id: ChunkserverId, now: Instant) -> Duration {
        match self.servers.get(&id) {
            Some(server) if self.is_up(id, now) => now.saturating_duration_since(server.up_since),
            _ => Duration::ZERO,
        }
    }

    /// Whether a chunkserver has reported that it has no room for another chunk.
    pub fn is_full(&self, id: ChunkserverId) -> bool {
        self.servers.get(&id).and_then(|server| server.report.as_ref()).is_some_and(|report| report.full)
    }

    /// Whether other hosts probably can not reach a chunkserver by the address that it reports.
    pub fn is_misled(&self, id: ChunkserverId) -> bool {
        self.servers.get(&id).and_then(|server| server.report.as_ref()).is_some_and(|report| report.misled)
    }

    /// Whether `from` can not reach `to`, although `to` has kept reporting here for a while.
    fn misses(&self, from: ChunkserverId, to: ChunkserverId, now: Instant) -> bool {
        let Some(heard) = self.missed.get(&to).and_then(|by| *by.get(&from)?) else { return false };
        let (Some(from), Some(to)) = (self.up(from, now), self.up(to, now)) else { return false };
        let (begin, end) = (heard.max(to.up_since), from.last_seen.min(to.last_seen));
        end.saturating_duration_since(begin) >= MISSED_FOR
    }

    fn up(&self, id: ChunkserverId, now: Instant) -> Option<&Liveness> {
        self.servers.get(&id).filter(|_| self.is_up(id, now))
    }

    /// How many chunkservers can not reach this one, although it is up.
    pub fn missed_by(&self, id: ChunkserverId, now: Instant) -> usize {
        let by = self.missed.get(&id).into_iter().flat_map(BTreeMap::keys);
        by.filter(|from| self.misses(**from, id, now)).count()
    }

    /// Whether a chunkserver takes no part in a copyset although it is up: the leader or most of `members` can not reach it. Needs a
    /// majority, because a chunkserver that is itself cut off reports all others.
    pub fn is_out_of_reach(
        &self,
        copyset: CopysetId,
        members: &[ChunkserverId],
        id: ChunkserverId,
        now: Instant,
    ) -> bool {
        if !self.missed.contains_key(&id) {
            return false;
        }
        let by_leader =
            self.leader(copyset, now).is_some_and(|leader| self.misses(leader.chunkserver, id, now));
        by_leader || members.iter().filter(|from| self.misses(**from, id, now)).count() > members.len() / 2
    }

    /// Space that a chunkserver may use, in bytes; 0 if unknown.
    pub fn capacity(&self, id: ChunkserverId) -> u64 {
        self.servers.get(&id).and_then(|server| server.report.as_ref()).map_or(0, |report| report.capacity)
    }

    /// Space that a chunkserver has left, in bytes; 0 if unknown.
    pub fn free(&self, id: ChunkserverId) -> u64 {
        let report = self.servers.get(&id).and_then(|server| server.report.as_ref());
        report.map_or(0, |report| report.capacity.saturating_sub(report.used))
    }

    /// Stored bytes of a copyset, in one replica.
    pub fn bytes_of(&self, copyset: CopysetId) -> u64 {
        self.usage.get(&copyset).map_or(0, |volumes| volumes.values().sum())
    }

    /// The leader of a copyset, if it is known and up.
    pub fn leader(&self, copyset: CopysetId, now: Instant) -> Option<&Leader> {
        self.leaders.get(&copyset).filter(|leader| self.is_up(leader.chunkserver, now))
    }

    /// Whether a copyset's leader resigned so recently that the next one may lead without having reported.
    pub fn is_handed_over(&self, copyset: CopysetId, now: Instant) -> bool {
        (self.resigned.get(&copyset))
            .is_some_and(|since| now.saturating_duration_since(*since) < self.down_after)
    }

    /// The last reported term of a leader of the copyset; 0 if there was none.
    pub fn term(&self, copyset: CopysetId) -> u64 {
        self.leaders.get(&copyset).map_or(0, |leader| leader.term)
    }

    /// Stored bytes of each volume, in one replica.
    pub fn bytes_by_volume(&self) -> HashMap<VolumeId, u64> {
        let mut sums = HashMap::new();
        for (volume, bytes) in self.usage.values().flatten() {
            *sums.entry(*volume).or_insert(0) += bytes;
        }
        sums
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOWN_AFTER: Duration = Duration::from_secs(5);
    const COPYSET: CopysetId = CopysetId::new(1);

    fn id(raw: u32) -> ChunkserverId {
        ChunkserverId::new(raw)
    }

    fn heartbeat(leader: bool, term: u64, bytes: u64) -> Heartbeat {
        let usage = vec![(VolumeId::new(9), bytes)];
        let replica = ReplicaReport { copyset: COPYSET, leader, term, usage, ..ReplicaReport::default() };
        Heartbeat { replicas: vec![replica], ..Heartbeat::default() }
    }

    #[test]
    fn silence_makes_a_chunkserver_down_and_its_copysets_leaderless() {
        let start = Instant::now();
        let mut topology = Topology::new(DOWN_AFTER, start);
        assert!(!topology.is_up(id(1), start), "never heard");
        assert_eq!(topology.silent_for(id(1), start + DOWN_AFTER), DOWN_AFTER);
        topology.report(id(1), heartbeat(true, 1, 10), start);
        let late = start + DOWN_AFTER;
        let just_before = late - Duration::from_millis(1);
        assert!(topology.is_up(id(1), just_before) && topology.leader(COPYSET, just_before).is_some());
        assert!(!topology.is_up(id(1), late) && topology.leader(COPYSET, late).is_none());
        assert_eq!(topology.up_for(id(1), just_before), DOWN_AFTER - Duration::from_millis(1));
        topology.report(id(1), heartbeat(true, 1, 10), late);
        assert_eq!(topology.up_for(id(1), late), Duration::ZERO, "it was away in between");
    }

    #[test]
    fn chunkservers_that_most_others_can_not_reach_are_out_of_reach() {
        let start = Instant::now();
        let mut topology = Topology::new(DOWN_AFTER, start);
        // Records who reports, whom it can not reach, and when. Returns which chunkservers are out of reach then.
        let mut say = |from: u32, lost: &[u32], second: u64| {
            let now = start + Duration::from_secs(second);
            let lost_peers = lost.iter().copied().map(id).collect();
            topology.report(id(from), Heartbeat { lost_peers, ..Heartbeat::default() }, now);
            [1, 2, 3].map(|server| topology.is_out_of_reach(COPYSET, &[1, 2, 3].map(id), id(server), now))
        };
        // Chunkserver 2 ends and restarts.
        say(2, &[], 0);
        for second in 1..5 {
            say(1, &[2], second);
            assert_eq!(say(3, &[2], second), [false; 3], "it has ended");
        }
        say(2, &[], 5);
        say(1, &[2], 5);
        assert_eq!(say(3, &[2], 5), [false; 3], "the others have not found it yet");
        // The others never reach it.
        for second in 6..8 {
            say(2, &[], second);
            say(1, &[2], second);
            assert_eq!(say(3, &[2], second), [false; 3]);
        }
        say(2, &[], 8);
        say(1, &[2], 8);
        assert_eq!(say(3, &[2], 8), [false, true, false], "it goes on telling");
        assert_eq!(
            say(3, &[], 9),
            [false; 3],
            "one of two reaches it, so it is unclear which one has failed"
        );
        // Chunkserver 1 reaches nobody, but can be reached.
        for second in 9..13 {
            say(2, &[], second);
            say(3, &[], second);
            assert_eq!(say(1, &[2, 3], second), [false; 3]);
        }
        assert_eq!(topology.missed_by(id(2), start + Duration::from_secs(12)), 1);
        let leads = Heartbeat { lost_peers: vec![id(2)], ..heartbeat(true, 1, 0) };
        topology.report(id(1), leads, start + Duration::from_secs(13));
        assert!(topology.is_out_of_reach(COPYSET, &[], id(2), start + Duration::from_secs(13)), "it leads");
    }

    #[test]
    fn the_newest_term_leads() {
        let now = Instant::now();
        let mut topology = Topology::new(DOWN_AFTER, now);
        let leader = |topology: &Topology| topology.leader(COPYSET, now).map(|leader| leader.chunkserver);
        topology.report(id(1), heartbeat(true, 3, 10), now);
        topology.report(id(2), heartbeat(true, 2, 99), now);
        assert_eq!(leader(&topology), Some(id(1)), "chunkserver 2 was deposed and does not know it yet");
        topology.report(id(2), heartbeat(true, 4, 20), now);
        assert_eq!(leader(&topology), Some(id(2)));
        topology.report(id(1), heartbeat(false, 4, 0), now);
        assert_eq!(leader(&topology), Some(id(2)), "a follower's report does not depose the leader");
        assert_eq!(topology.bytes_by_volume().get(&VolumeId::new(9)), Some(&20));
        topology.report(id(2), heartbeat(false, 5, 0), now);
        assert_eq!(leader(&topology), None);
    }
}
