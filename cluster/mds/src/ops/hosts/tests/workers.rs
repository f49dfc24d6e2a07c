//! The role `worker`, before and after the level is raised.

use super::*;
use crate::ops::hosts::operator_commands::roles_for;
use crate::ops::hosts::worker_role::{check_roles, too_old};
use crate::ops::soft_state::worker_registry::Worker;

fn raise(lab: &mut Lab, level: Level) {
    lab.state.apply(&Command::RaiseLevel { level, force: false }).expect("is raised");
}

fn workers(lab: &Lab) -> Option<Vec<HostName>> {
    policy::of(&lab.state).workers.map(Vec::from_iter)
}

#[test]
fn the_level_gives_the_role_to_hosts_that_run_a_worker_and_to_no_hypervisor() {
    let mut lab = Lab::with(&[2, 3, 4]);
    let certify = |lab: &mut Lab, host, roles: &[Role]| {
        lab.must(HostCommand::Certify(
            name(host),
            roles.iter().copied().collect(),
            lab.signing(host),
            None,
        ));
    };
    certify(&mut lab, 1, &[Role::Gateway, Role::Mds]);
    certify(&mut lab, 5, &[Role::Chunkserver]);
    raise(&mut lab, Level::SNAPSHOTS);
    lab.pass(3);
    lab.hear(2, "worker", 1);
    assert_eq!((workers(&lab), lab.warning("worker_role")), (None, String::new()));
    assert!(!serde_json::to_string(lab.state.register()).expect("writes").contains("worker"));
    let asked = |lab: &Lab| {
        check_roles(&lab.state, &[Role::Worker].into()).map_err(|refusal| refusal.message)
    };
    refused(asked(&lab), "spline cluster upgrade");

    let token = lab.invite(2);
    raise(&mut lab, Level::WORKERS);
    lab.new_leader();
    lab.hear(3, "gateway", 1);
    assert_eq!(workers(&lab), None, "a new leader has not heard all workers yet");
    lab.hear(2, "worker", 1);
    lab.hear(5, "worker", 1);
    lab.pass(3);
    assert_eq!(workers(&lab), Some(vec![name(1), name(2)]));
    assert_eq!(asked(&lab), Ok(()));

    lab.join(token, 2).expect("with a token from before");
    lab.new_leader();
    lab.pass(3);
    for (host, kind, generation) in [(2, "worker", 2), (3, "gateway", 1), (4, "worker", 1)] {
        lab.hear(host, kind, generation);
    }
    assert_eq!(workers(&lab), Some(vec![name(1), name(2)]), "a later worker brings no role");
    let warning = lab.warning("worker_role");
    assert!(
        warning.ends_with("spline host add host4 --role worker, and its line there"),
        "{warning}"
    );
    assert!(!warning.contains("host2"), "{warning}");
}

#[test]
fn a_host_that_has_not_joined_needs_the_role_if_it_runs_a_worker() {
    let mut lab = Lab::with(&[1]);
    lab.hear(2, "worker", 0);
    lab.hear(2, "gateway", 0);
    lab.hear(3, "gateway", 0);
    assert_eq!(
        Vec::from_iter(lab.view().outsiders().iter().map(|host| host.has_worker)),
        [true, false]
    );

    raise(&mut lab, Level::WORKERS);
    let outsiders = lab.view().outsiders();
    let gets = |asked: &[Role]| {
        let asked = asked.iter().copied().collect();
        roles_for(&lab.view(), &name(2), &asked, outsiders.first()).contains(&Role::Worker)
    };
    assert!(gets(&[]) && gets(&[Role::Gateway, Role::Chunkserver, Role::Admin]));
    assert!(!gets(&[Role::Gateway]) && !gets(&[Role::Gateway, Role::Chunkserver]), "--only");
}

#[test]
fn a_token_from_before_the_level_gets_the_role_if_its_host_runs_a_worker() {
    let mut lab = Lab::with(&[]);
    raise(&mut lab, Level::SNAPSHOTS);
    let tokens = [2, 3].map(|host| (lab.invite(host), host));
    raise(&mut lab, Level::WORKERS);
    lab.new_leader();
    lab.pass(0);
    lab.hear(2, "worker", 0);
    lab.hear(3, "gateway", 0);
    lab.pass(3);
    assert!(
        roles_for(&lab.view(), &name(2), &[].into(), None).contains(&Role::Gateway),
        "a second token"
    );

    for (token, host) in tokens {
        lab.join(token, host).expect("joins");
    }
    assert_eq!(workers(&lab), Some(vec![name(2)]));
}

#[test]
fn an_old_worker_holds_the_level_back_unless_a_new_one_has_its_address() {
    let worker = |host, newest_level| Worker {
        id: 1,
        address: (ip(host), 6720).into(),
        version: String::new(),
        newest_level,
    };
    let all =
        [worker(1, Level::SNAPSHOTS), worker(2, Level::SNAPSHOTS), worker(2, Level::newest())];
    assert_eq!(too_old(&all.each_ref()), ["10.0.0.1:6720"]);
}

#[test]
fn the_formats_of_the_role_are_those_that_were_written() {
    let command = Command::Hosts(Box::new(HostCommand::WorkerRole([name(2)].into())));
    assert_eq!(
        command.encode(Level::WORKERS),
        br#"{"v":7,"command":{"hosts":{"worker_role":["host2"]}}}"#
    );
    let mut lab = Lab::with(&[2]);
    lab.state.apply(&command).expect("is applied");
    let row = serde_json::to_string(lab.state.register()).expect("writes");
    assert!(row.contains(r#""roles":["gateway","worker"]"#), "{row}");
    assert!(row.ends_with(r#""restored":null,"has_worker_role":true}"#), "{row}");
}
