//! The register of a backup meets what has happened since.

use super::*;
use spline_trust::Policy;

/// The backup is open. Since then host 2 has renewed, 3 was removed, 4 has joined, 5 has come back,
/// and the cluster was closed. Returns the backup and the last policy.
fn outdated() -> (Lab, Policy) {
    let mut lab = Lab::with(&[2, 3, 5]);
    lab.must(HostCommand::Remove(name(5)));
    lab.must(HostCommand::SetPlain(Plain::everybody(), [].into()));
    lab.invite(6);
    let backup = lab.state.clone();
    lab.pass(30 * DAY);
    lab.renew(2, 1, 7).expect("is due");
    lab.hear(2, "gateway", 2);
    lab.pass(60);
    lab.must(HostCommand::Remove(name(3)));
    lab.admit(4);
    lab.admit(5);
    lab.must(HostCommand::Claim(name(4), 7));
    lab.must(HostCommand::SetPlain(Plain::default(), [].into()));
    let last = policy::of(&std::mem::replace(&mut lab.state, backup));
    lab.new_leader();
    (lab, last)
}

fn merge(lab: &mut Lab, kept: &Policy) {
    lab.must(HostCommand::Merge(policy::later(&lab.state, kept).expect("the same cluster")));
}

#[test]
fn newer_certificates_count_and_revocations_come_back_even_with_a_clock_at_zero() {
    let (mut lab, last) = outdated();
    lab.state.restore_hosts(None, 0).expect("restores");
    let register = lab.state.register();
    assert!(
        register.revision > last.revision
            && register.wants_policy(last.revision)
            && !register.wants_policy(register.revision)
    );
    assert_eq!(lab.row(6).invitation, None);
    merge(&mut lab, &last);
    for (host, generation, is_in) in [(2, 2, true), (3, 1, false), (4, 1, true), (5, 2, true)] {
        lab.hear(host, "gateway", generation);
        assert_eq!(
            (lab.accepts(host, generation), lab.row(host).state() == "joined"),
            (is_in, is_in),
            "host {host}"
        );
    }
    assert!(!lab.accepts(2, 1) && !lab.state.register().plain.is_open());
    assert_eq!(policy::of(&lab.state).chunkservers, [(7, name(4))].into());
    lab.pass(600);
    assert!(!lab.state.register().wants_policy(last.revision));
}

#[test]
fn a_removal_after_a_restore_covers_generations_that_the_backup_never_saw() {
    let (mut lab, _) = outdated();
    lab.state.restore_hosts(None, lab.now_ms).expect("restores");
    lab.must(HostCommand::Remove(name(2)));
    lab.must(HostCommand::Remove(name(4)));
    assert!(!lab.accepts(2, 2) && !lab.accepts(4, 1));
}

#[test]
fn the_policy_of_a_chunkserver_lets_nobody_in_and_overrules_no_operator() {
    let (mut lab, last) = outdated();
    lab.state.restore_hosts(None, lab.now_ms).expect("restores");
    let wrong = Policy { authorities: vec![authority()], ..policy::of(&lab.state) };
    merge(&mut lab, &last);
    let before = policy::of(&lab.state);
    merge(&mut lab, &wrong);
    assert_eq!(policy::of(&lab.state), before);
    lab.must(HostCommand::SetPlain(Plain::everybody(), [].into()));
    merge(&mut lab, &last);
    assert!(lab.state.register().plain.is_open());
}

#[test]
fn the_policy_of_the_own_host_brings_a_newer_authority_if_it_is_of_this_cluster() {
    for (cluster, counts) in [("", true), ("other", false)] {
        let (mut lab, last) = outdated();
        let own = Policy { cluster: cluster.into(), authorities: vec![authority()], ..last };
        lab.state.restore_hosts(Some(&own), lab.now_ms).expect("restores");
        let now = policy::of(&lab.state);
        assert_eq!(
            [now.authorities == own.authorities, now.plain.is_empty(), !lab.accepts(3, 1)],
            [counts; 3]
        );
    }
}

#[test]
fn a_second_restore_of_one_backup_gets_beyond_the_first() {
    let restored = |minutes: u64| {
        let mut lab = Lab::with(&[2]);
        lab.state.restore_hosts(None, lab.now_ms + minutes * 60_000).expect("restores");
        lab
    };
    let (mut clock_set_back, first, second) = (restored(0), restored(1), restored(2));
    assert!(second.row(2).issued > first.row(2).issued);
    let revision = first.state.register().revision;
    clock_set_back.must(HostCommand::Skip(revision));
    for register in [second.state.register(), clock_set_back.state.register()] {
        assert!(register.revision > revision && register.wants_policy(revision));
    }
}
