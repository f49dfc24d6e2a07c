//! From an open cluster to a closed one.

use super::*;
use crate::fixtures;
use crate::ops::trust_plan::name_all;

fn open() -> Lab {
    let mut lab = Lab::with(&[1]);
    lab.must(HostCommand::SetPlain(Plain::everybody(), [].into()));
    lab.pass(3);
    lab
}

fn not_ready(lab: &Lab) -> Vec<String> {
    policy::of(&lab.state).not_ready.iter().map(ToString::to_string).collect()
}

#[test]
fn a_host_is_ready_when_all_its_processes_are_and_then_blocks_nothing() {
    let mut lab = open();
    lab.hear(2, "chunkserver", 0);
    lab.hear(2, "gateway", 0);
    lab.admit(2);
    lab.hear(2, "chunkserver", 1);
    assert_eq!(not_ready(&lab), ["10.0.0.2:6800"]);
    assert!(lab.warning("plain").contains("host2 at 10.0.0.2 (gateway)"));
    lab.new_leader();
    lab.hear(2, "chunkserver", 1);
    assert_eq!(not_ready(&lab), ["10.0.0.2:6800"], "the gateway was not heard yet");
    lab.hear(2, "gateway", 0);
    lab.pass(3);
    lab.hear(2, "gateway", 1);
    assert_eq!((not_ready(&lab), lab.view().speak_plain()), (vec![], vec![]));
}

#[test]
fn a_stranger_blocks_for_ten_minutes_and_a_silent_server_until_it_joins() {
    let mut lab = open();
    lab.add_member(3);
    lab.reports.note_plain(ip(9), lab.now);
    lab.pass(599);
    assert_eq!(lab.view().speak_plain(), ["10.0.0.3 (mds)", "10.0.0.9"]);
    lab.pass(1);
    assert_eq!(lab.view().speak_plain(), ["10.0.0.3 (mds)"]);
    assert_eq!(not_ready(&lab), ["10.0.0.3:6700"]);
}

#[test]
fn an_opening_is_for_its_networks_and_its_time() {
    let mut lab = Lab::with(&[1]);
    let plain = Plain {
        networks: vec!["10.0.0.2".parse().expect("a network")],
        until_ms: Some(lab.now_ms + 600_000),
    };
    lab.must(HostCommand::SetPlain(plain, [2, 3].map(|host| (ip(host), 6800).into()).into()));
    assert_eq!(not_ready(&lab), ["10.0.0.2:6800"]);
    lab.must(HostCommand::Expire(lab.now_ms));
    assert!(
        lab.warning("open").starts_with("the cluster is open for 10 min: programs in 10.0.0.2/32")
    );
    lab.pass(600);
    lab.hear(2, "chunkserver", 0);
    assert_eq!((lab.warning("open"), not_ready(&lab)), (String::new(), vec![]));
}

fn register_chunkserver(lab: &mut Lab, host: u8) {
    let command =
        fixtures::register_chunkserver(&format!("store{host}"), &format!("{}:6800", ip(host)), "z");
    lab.state.apply(&command).expect("registers");
}

#[test]
fn a_change_does_not_wait_for_removed_servers_or_former_addresses() {
    let mut lab = Lab::with(&[1, 2, 3, 4, 9]);
    register_chunkserver(&mut lab, 1);
    register_chunkserver(&mut lab, 2);
    for (host, kind) in [(1, "chunkserver"), (2, "chunkserver"), (3, "worker"), (4, "worker")] {
        lab.hear(host, kind, 1);
    }
    lab.state
        .apply(&Command::LoseChunkserver { chunkserver: spline_types::ChunkserverId::new(1) })
        .expect("is lost");
    lab.must(HostCommand::Remove(name(9)));
    let behind = |lab: &Lab| lab.view().behind(lab.state.register().revision);
    assert_eq!(behind(&lab).len(), 4, "a removed server that runs has a port too");

    lab.pass(5);
    let mut moved = lab.report(3, "worker", 1);
    moved.process.listen = Some((ip(3), 6721).into());
    lab.reports.note(moved, lab.now);
    assert_eq!(
        behind(&lab),
        ["chunkserver 10.0.0.2:6800 on host2", "worker 10.0.0.4:6800 on host4"]
    );
}

#[test]
fn a_change_waits_for_all_servers_that_it_does_not_fence() {
    let mut lab = open();
    register_chunkserver(&mut lab, 1);
    lab.admit(2);
    for (host, kind, generation) in
        [(1, "chunkserver", 1), (1, "spline", 1), (2, "gateway", 1), (3, "gateway", 0)]
    {
        lab.hear(host, kind, generation);
    }
    let behind = |lab: &Lab| lab.view().behind(lab.state.register().revision);
    lab.must(HostCommand::Remove(name(2)));
    assert_eq!(behind(&lab), ["chunkserver 10.0.0.1:6800 on host1", "gateway on host3"]);
    lab.must(HostCommand::SetPlain(Plain::default(), [].into()));
    lab.pass(60);
    assert_eq!(
        behind(&lab),
        ["chunkserver 10.0.0.1:6800 on host1"],
        "a silent server may still run"
    );
    lab.hear(1, "chunkserver", 1);
    assert!(behind(&lab).is_empty());
}

#[test]
fn a_server_that_is_fenced_with_an_open_port_is_named_but_not_awaited() {
    let mut lab = open();
    lab.hear(3, "chunkserver", 0);
    lab.hear(3, "gateway", 0);
    lab.must(HostCommand::SetPlain(Plain::default(), [].into()));
    let revision = lab.state.register().revision;
    assert_eq!(lab.view().left_open(revision), ["chunkserver 10.0.0.3:6800 on host3"]);
    assert!(lab.view().behind(revision).is_empty());
}

#[test]
fn all_hosts_get_one_name_each() {
    let mut lab = open();
    lab.add_member(22);
    let mut two_interfaces = lab.report(2, "chunkserver", 0);
    two_interfaces.process.listen = Some((ip(22), 6800).into());
    lab.reports.note(two_interfaces, lab.now);
    for (host, hostname) in [(1, 1), (2, 2), (3, 7), (4, 7), (5, 1)] {
        lab.reports.note(
            Report { hostname: Some(name(hostname)), ..lab.report(host, "gateway", 0) },
            lab.now,
        );
    }
    let all = name_all(lab.state.register(), &lab.view().outsiders()).expect("names");
    let all: Vec<_> = all.iter().map(|(name, host)| (name.as_str(), host.has_mds)).collect();
    assert_eq!(
        all,
        [
            ("host-10-0-0-3", false),
            ("host-10-0-0-4", false),
            ("host-10-0-0-5", false),
            ("host2", true)
        ]
    );
}

#[test]
fn no_metadata_server_is_locked_out() {
    let mut lab = open();
    lab.add_member(3);
    let token = lab.invite(3);
    refused(lab.join(token, 3), "--role mds");
    let next = [
        Plain::default(),
        Plain { until_ms: Some(u64::MAX), ..Plain::everybody() },
        Plain::everybody(),
    ];
    assert_eq!(
        next.map(|plain| lab.view().members_cut_by(&plain)),
        [vec![ip(3)], vec![ip(3)], vec![]]
    );
}

#[test]
fn keys_go_to_listed_hosts_and_during_a_replacement_only_to_the_addresses_of_members() {
    let mut lab = open();
    lab.add_member(3);
    lab.must(HostCommand::Certify(name(3), Role::ALL.into(), lab.signing(3), None));
    let given = |lab: &Lab| {
        [(Some(3), 3), (Some(3), 9), (Some(9), 3), (Some(1), 3), (None, 3)].map(|(shown, from)| {
            let who = spline_rpc::caller::Origin {
                user: None,
                host: shown.map(|number| host(number, 1)),
                address: Some(ip(from)),
            };
            crate::ops::hosts::may_have_keys(&lab.state, &who, Role::Mds)
        })
    };
    assert_eq!(given(&lab), [true, true, false, false, false]);
    lab.must(HostCommand::Replace(authority(), 0));
    assert_eq!(given(&lab), [true, false, false, false, false]);
}
