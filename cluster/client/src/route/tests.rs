//! Tests of the cache: which chunkserver it selects.

use super::*;

const SET: CopysetId = CopysetId::new(5);

fn id(number: u32) -> ChunkserverId {
    ChunkserverId::new(number)
}

fn update(members: &[u32], leader: Option<u32>) -> RouteUpdate {
    let address = |&n: &u32| (id(n), SocketAddr::from(([127, 0, 0, 1], n as u16)));
    let route = (members.iter().copied().map(id).collect(), leader.map(id));
    RouteUpdate {
        addresses: members.iter().map(address).collect(),
        copysets: [(SET, route)].into(),
        ..RouteUpdate::default()
    }
}

fn target(table: &Table, asked: &[u32]) -> Option<u32> {
    let asked: Vec<_> = asked.iter().copied().map(id).collect();
    table.target(SET, &asked).map(|(id, _)| id.get())
}

#[test]
fn the_leader_is_asked_then_the_others_then_nobody() {
    let mut table = Table::default();
    assert_eq!(target(&table, &[]), None);
    table.apply(update(&[1, 2, 3], Some(2)));
    assert_eq!(target(&table, &[]), Some(2));
    assert_eq!(target(&table, &[2]), Some(1));
    assert_eq!(target(&table, &[2, 1]), Some(3));
    assert_eq!(target(&table, &[2, 1, 3]), None);
}

#[test]
fn one_that_did_not_lead_is_asked_last_until_it_is_named_again() {
    let mut table = Table::default();
    table.apply(update(&[1, 2, 3], Some(1)));
    table.doubt(SET, id(1));
    assert_eq!(target(&table, &[]), Some(2));
    assert_eq!(target(&table, &[2, 3]), Some(1));
    // The metadata server's older information does not replace what replicas answered.
    table.apply(update(&[1, 2, 3], Some(1)));
    assert_eq!(target(&table, &[]), Some(2));
    table.note_leader(SET, id(3));
    // A late failure of 1 does not change that 3 leads.
    table.doubt(SET, id(1));
    assert_eq!(target(&table, &[]), Some(3));
    table.doubt(SET, id(3));
    table.note_leader(SET, id(1));
    assert_eq!(target(&table, &[]), Some(1));
}

#[test]
fn a_member_that_left_is_not_asked() {
    let mut table = Table::default();
    table.apply(update(&[1, 2, 3], Some(1)));
    table.apply(update(&[2, 3, 4], Some(4)));
    assert_eq!(target(&table, &[]), Some(4));
    assert_eq!(target(&table, &[2, 3, 4]), None);
}

#[test]
fn who_leads_is_told_on_and_believed() {
    let (known, fresh) = (Routes::default(), Routes::default());
    known.table.write().apply(update(&[1, 2, 3], None));
    assert_eq!(known.leaders(10), []);
    known.note_leader(SET, id(3));
    assert_eq!(known.leaders(10), [(SET, id(3))]);
    assert_eq!(known.leaders(0), []);
    fresh.note_leader(SET, id(3));
    assert_eq!(fresh.unknown([SET].into()), [SET], "its members are to be asked for all the same");
    fresh.table.write().apply(update(&[1, 2, 3], Some(1)));
    assert_eq!(
        target(&fresh.table.read(), &[]),
        Some(3),
        "what was seen wins over what was reported"
    );
}

#[test]
fn a_local_replica_is_avoided_longer_with_each_silence_until_it_answers_again() {
    let (mut server, mut now) = (LocalServer::default(), Instant::now());
    let mut silence = |answers| {
        *server.answers.get_mut() += answers;
        (0..3).for_each(|_| server.avoid(now));
        now += server.avoided_for;
        server.avoided_for.as_millis()
    };

    let times = [0; 11].map(&mut silence);
    assert_eq!((&times[..3], times[10]), (&[20, 40, 80][..], 10_000));
    assert_eq!(silence(ANSWERS_TO_RECOVER), 20);
}

/// Notes an answer of a server in a term, and returns the servers whose leases count afterwards.
fn prove(routes: &Routes, server: u32, term: u64, sent: Tick) -> Vec<u32> {
    let node = ReplicaId::new(id(server), 9).get();
    routes.note_proof(SET, LogPosition { term, node, index: 1 }, sent);
    (1..=3).filter(|server| routes.trusts(SET, id(*server))).collect()
}

#[test]
fn a_late_answer_does_not_bring_a_deposed_leader_back() {
    let routes = Routes::default();
    assert_eq!(prove(&routes, 1, 5, routes.now()), [1]);
    let before_the_pause = routes.now();
    assert_eq!(prove(&routes, 2, 6, before_the_pause), [2]);
    assert_eq!(prove(&routes, 1, 5, before_the_pause), [2]);
    assert_eq!(prove(&routes, 3, 4, routes.now()), [3], "it has survived a salvage");
}

#[test]
fn after_foreign_changes_only_a_later_request_proves_a_leader() {
    let routes = Routes::default();
    routes.apply(update(&[1, 2, 3], Some(1)));
    assert!(routes.trusted_target(SET).is_some());

    let earlier = routes.now();
    routes.distrust_leaders();
    assert_eq!(routes.trusted_target(SET), None);
    assert_eq!(prove(&routes, 1, 5, earlier), [0; 0]);
    assert_eq!(prove(&routes, 1, 5, routes.now()), [1]);
    assert!(routes.trusted_target(SET).is_some());
}
