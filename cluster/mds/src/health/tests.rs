use super::*;
use crate::command::{Command, Members};
use crate::topology::{Heartbeat, ReplicaReport};
use std::time::Duration;

const DOWN_AFTER: Duration = Duration::from_secs(5);

/// Chunkservers 1 to 4 in different zones, and two copysets on 1, 2, 3, led by 1 and 2.
struct Lab {
    state: MetaState,
    topology: Topology,
    config: Config,
    start: Instant,
}

fn id(raw: u32) -> ChunkserverId {
    ChunkserverId::new(raw)
}

impl Lab {
    /// Without copysets. `zones` are the zones of the chunkservers.
    fn empty(zones: &[&str]) -> Self {
        let start = Instant::now();
        let (state, topology) = (MetaState::default(), Topology::new(DOWN_AFTER, start));
        let mut lab = Self { state, topology, config: Config::default(), start };
        for (number, zone) in (1..).zip(zones) {
            lab.register(number, &format!("10.0.0.{number}:6800"), zone);
            lab.hear(number, Heartbeat::default(), start);
        }
        lab
    }

    fn new() -> Self {
        let mut lab = Self::empty(&["a", "b", "c", "d"]);
        let copysets = vec![Members([1, 2, 3].map(id).to_vec()); 2];
        lab.state.apply(&Command::CreateCopysets { copysets }).expect("created");
        lab.hear_all(&[1, 2, 3, 4], lab.start);
        lab
    }

    fn register(&mut self, number: u32, address: &str, zone: &str) {
        let command = Command::RegisterChunkserver {
            store_uuid: format!("store{number}"),
            address: address.to_owned(),
            zone: zone.to_owned(),
            election_max_ms: 1000,
            replaces: None,
            now_ms: 1,
        };
        self.state.apply(&command).expect("registered");
    }

    fn hear(&mut self, number: u32, heartbeat: Heartbeat, now: Instant) {
        self.topology.report(id(number), heartbeat, now);
    }

    /// These chunkservers report. 1 and 2 report that they lead a copyset each.
    fn hear_all(&mut self, numbers: &[u32], now: Instant) {
        for number in numbers {
            let lead = ReplicaReport {
                copyset: CopysetId::new(*number),
                leader: true,
                term: 1,
                ..ReplicaReport::default()
            };
            let replicas = if *number <= 2 { vec![lead] } else { Vec::new() };
            self.hear(*number, Heartbeat { replicas, ..Heartbeat::default() }, now);
        }
    }

    /// The condition at `now`: the state of writes, and the kinds of the warnings.
    fn told(&self, now: Instant) -> (Writes, Vec<&'static str>) {
        let condition = condition(&self.state, &self.topology, &self.config, now);
        assert!(condition.warnings.iter().all(|warning| Warning::KINDS.contains(&warning.kind)));
        (condition.writes, condition.warnings.iter().map(|warning| warning.kind).collect())
    }

    fn text(&self, now: Instant) -> String {
        let condition = condition(&self.state, &self.topology, &self.config, now);
        condition.warnings.into_iter().map(|warning| warning.text + "\n").collect()
    }
}

#[test]
fn a_cluster_that_is_well_has_no_warnings() {
    let lab = Lab::new();
    assert_eq!(lab.told(lab.start), (Writes::GoOn, vec![]));
}

#[test]
fn one_of_three_is_lost_and_writes_go_on() {
    let mut lab = Lab::new();
    let later = lab.start + DOWN_AFTER;
    lab.hear_all(&[1, 2, 4], later);
    assert_eq!(lab.told(later), (Writes::GoOn, vec!["degraded", "down"]));
    assert!(lab.text(later).contains("chunkserver 3 is down: see the log there,"), "{}", lab.text(later));
    // A chunkserver without replicas may be retired.
    let much_later = later + DOWN_AFTER;
    lab.hear_all(&[1, 2, 3], much_later);
    assert_eq!(lab.told(much_later), (Writes::GoOn, vec![]));
}

#[test]
fn two_of_three_are_lost_and_writes_wait_whatever_the_leader_says() {
    let mut lab = Lab::new();
    let later = lab.start + DOWN_AFTER;
    lab.hear_all(&[1, 4], later);
    let copyset = lab.state.copyset(CopysetId::new(1)).expect("there");
    let Health { state, reason, .. } = health(&lab.state, &lab.topology, CopysetId::new(1), copyset, later);
    assert_eq!((state, reason.as_str()), ("unavailable", "chunkserver 2 is down; chunkserver 3 is down"));
    assert_eq!(lab.told(later), (Writes::Wait, vec!["unavailable", "down"]));
    assert!(lab.text(later).contains("wait in 2 of 2 copysets"), "{}", lab.text(later));
    assert!(lab.text(later).contains("chunkservers 2, 3 are down"), "{}", lab.text(later));
}

#[test]
fn a_leader_that_hands_over_is_no_outage() {
    let mut lab = Lab::new();
    let copyset = CopysetId::new(1);
    let follows = ReplicaReport { copyset, term: 2, ..ReplicaReport::default() };
    let later = lab.start + DOWN_AFTER;
    lab.hear_all(&[1, 2, 3], later);
    lab.hear(1, Heartbeat { replicas: vec![follows], ..Heartbeat::default() }, later);
    assert!(lab.topology.leader(copyset, later).is_none(), "the next one was not heard yet");
    assert_eq!(lab.told(later), (Writes::GoOn, vec![]));
    // There is no leader.
    let much_later = later + DOWN_AFTER;
    for number in [1, 2, 3] {
        lab.topology.seen(id(number), much_later);
    }
    assert_eq!(lab.told(much_later), (Writes::Wait, vec!["unavailable"]));
}

#[test]
fn a_metadata_server_that_has_just_started_does_not_know_yet() {
    let mut lab = Lab::new();
    lab.topology = Topology::new(DOWN_AFTER, lab.start);
    assert_eq!(lab.told(lab.start), (Writes::Unknown, vec!["starting"]));
    assert_eq!(lab.told(lab.start + DOWN_AFTER), (Writes::Wait, vec!["unavailable", "down"]));
}

#[test]
fn a_full_member_refuses_what_needs_new_space() {
    let mut lab = Lab::new();
    let full = || Heartbeat { full: true, ..Heartbeat::default() };
    lab.hear(4, full(), lab.start);
    assert_eq!(lab.told(lab.start), (Writes::GoOn, vec![]), "it is a member of nothing");
    lab.hear(3, full(), lab.start);
    assert_eq!(lab.told(lab.start), (Writes::Refused, vec!["full"]));
    assert!(lab.text(lab.start).contains("in 2 of 2 copysets, chunkserver 3 is full: add space"));
    let later = lab.start + DOWN_AFTER;
    lab.hear_all(&[1], later);
    assert_eq!(lab.told(later), (Writes::Wait, vec!["unavailable", "full", "down"]), "the worst counts");
}

#[test]
fn without_copysets_nothing_can_be_written() {
    let lab = Lab::empty(&["a", "b"]);
    assert_eq!(lab.told(lab.start), (Writes::Wait, vec!["no_copysets"]));
    assert!(lab.text(lab.start).contains("2 of 3 chunkservers are up"), "{}", lab.text(lab.start));
    let lab = Lab::empty(&["default"; 3]);
    assert_eq!(lab.told(lab.start), (Writes::Wait, vec!["no_copysets"]));
    let text = lab.text(lab.start);
    assert!(text.contains("1 of 3 zones (default); set a zone"), "{text}");
    let lab = Lab::empty(&["a", "b", "c"]);
    assert!(lab.text(lab.start).contains("they are being created"), "{}", lab.text(lab.start));
}

#[test]
fn a_member_without_an_address_of_its_own_is_told() {
    let mut lab = Lab::new();
    // Older metadata servers accepted such an address. If the whole cluster is on one host, it works.
    lab.register(3, "0.0.0.0:6803", "c");
    assert_eq!(lab.told(lab.start), (Writes::GoOn, vec!["address"]));
    assert!(lab.text(lab.start).contains("chunkserver 3 has no address"), "{}", lab.text(lab.start));
    // Another chunkserver has moved to this address.
    let moved = Command::MoveChunkserver { chunkserver: id(4), address: "0.0.0.0:6803".into() };
    lab.state.apply(&moved).expect("moved");
    assert_eq!(lab.told(lab.start), (Writes::GoOn, vec!["degraded", "address"]));
}

/// For a metadata server in a container, chunkservers at 127.0.0.1 of its own host seem to be on another host.
#[test]
fn an_unexpected_origin_of_reports_is_no_outage() {
    let mut lab = Lab::new();
    let leads =
        ReplicaReport { copyset: CopysetId::new(1), leader: true, term: 2, ..ReplicaReport::default() };
    lab.hear(3, Heartbeat { misled: true, replicas: vec![leads], ..Heartbeat::default() }, lab.start);
    assert_eq!(lab.told(lab.start), (Writes::GoOn, vec!["address"]));
}

#[test]
fn chunkservers_out_of_reach_are_reported() {
    let mut lab = Lab::new();
    let second = |second| lab.start + Duration::from_secs(second);
    let (before, now) = (second(2), second(6));
    let mut miss = |missed: u32, by: &[u32]| {
        lab.hear_all(&[1, 2, 3], before);
        for now in [before, now] {
            for reporter in by {
                lab.hear(*reporter, Heartbeat { lost_peers: vec![id(missed)], ..Heartbeat::default() }, now);
            }
            lab.hear(missed, Heartbeat::default(), now);
        }
        (lab.told(now), lab.text(now))
    };
    // Chunkserver 1 leads a copyset with chunkserver 3.
    let (told, text) = miss(3, &[1]);
    assert_eq!(told, (Writes::GoOn, vec!["degraded", "out_of_reach"]));
    assert!(
        text.contains("chunkserver 3 is up, but the others can not reach it")
            && text.contains("set advertise"),
        "{text}"
    );
    // Chunkserver 2 leads the other copyset.
    assert_eq!(miss(2, &[1, 3]).0, (Writes::Wait, vec!["unavailable", "degraded", "out_of_reach"]));
}

#[test]
fn replicas_that_have_stopped_and_zones_that_are_shared_are_told() {
    let mut lab = Lab::new();
    let stopped = ReplicaReport { copyset: CopysetId::new(2), stopped: true, ..ReplicaReport::default() };
    lab.hear(3, Heartbeat { replicas: vec![stopped], ..Heartbeat::default() }, lab.start);
    assert_eq!(lab.told(lab.start), (Writes::GoOn, vec!["degraded", "stopped"]));
    let mut lab = Lab::new();
    lab.register(3, "10.0.0.3:6800", "a");
    assert_eq!(lab.told(lab.start), (Writes::GoOn, vec!["one_zone"]));
}

#[test]
fn findings_of_checks_stand_until_a_full_check_is_clean() {
    let mut lab = Lab::new();
    let mut hear = |number, blocks, chunks, is_complete| {
        let unsound = Unsound { blocks, chunks, is_complete };
        lab.hear(number, Heartbeat { unsound, ..Heartbeat::default() }, lab.start);
        lab.told(lab.start)
    };
    assert_eq!(hear(4, 1, 1, true), (Writes::GoOn, vec![]), "it has no replicas any more");
    assert_eq!(hear(3, 2, 1, true), (Writes::GoOn, vec!["damaged", "differing"]));
    assert_eq!(hear(3, 0, 0, false).1, ["damaged", "differing"], "it was only restarted");
    assert_eq!(hear(3, 0, 1, true).1, ["differing"]);
    assert_eq!(hear(3, 0, 0, true), (Writes::GoOn, vec![]));
}
