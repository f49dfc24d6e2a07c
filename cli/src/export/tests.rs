use super::*;
use crate::nebd::VhostDevice;
use std::os::unix::fs::FileExt;

fn spec(listen: Listen) -> NebdSpec {
    NebdSpec {
        volume: "a".into(),
        gateway: "/g.sock".into(),
        listen,
        read_only: false,
        shared: false,
        force: false,
        migrate: false,
        user: None,
        metrics: None,
        runtime_dir: "/run".into(),
        log: "/run/a.log".into(),
    }
}

fn found(kind: Kind, socket: &str) -> ExportStatus {
    let more = serde_json::json!({
        "kind": kind, "pid": 1, "volume": "a", "sockets": [socket], "version": "1", "read_only": false, "queues": 4,
        "serial": "a", "metrics": "127.0.0.1:9",
    });
    serde_json::from_value(more).expect("a status")
}

#[test]
fn what_is_exported_already_is_answered_unless_it_differs() {
    let unix = |path: &str| Listen::Nbd(NbdAddress::Unix(path.into()));
    let tcp = |port: u16| Listen::Nbd(NbdAddress::Tcp(([127, 0, 0, 1], port).into()));
    let device = |queues, serial: Option<&str>| {
        let serial = serial.map(str::to_owned);
        Listen::Vhost(VhostDevice { socket: "/a b".into(), queues, threads: None, serial })
    };
    let (nbd, vhost) = (found(Kind::Nbd, "nbd+unix:///?socket=/a%20b"), found(Kind::Vhost, "/a b"));
    let port = found(Kind::Nbd, "nbd://127.0.0.1:7");
    for (found, listen) in [
        (&nbd, unix("/a b")),
        (&port, tcp(7)),
        (&port, tcp(0)),
        (&vhost, device(4, None)),
        (&vhost, device(2, Some("a"))),
    ] {
        assert_eq!(same(found.clone(), &spec(listen)).expect("the same"), *found);
    }
    let refused = |found: &ExportStatus, wanted: &NebdSpec| {
        let said = same(found.clone(), wanted).expect_err("differs").to_string();
        assert!(said.contains("exported already") && said.contains(" rm: volume=a"), "{said}");
        said
    };
    for (found, listen) in [
        (&nbd, unix("/b")),
        (&nbd, tcp(0)),
        (&port, tcp(8)),
        (&port, Listen::Nbd(NbdAddress::Tcp(([0; 4], 0).into()))),
        (&vhost, device(8, None)),
        (&vhost, device(4, Some("b"))),
    ] {
        refused(found, &spec(listen));
    }
    let wanted = spec(unix("/a b"));
    let metrics = |port| Some(([127, 0, 0, 1], port).into());
    assert!(refused(&nbd, &NebdSpec { read_only: true, ..wanted.clone() }).contains("for writing too"));
    assert!(
        refused(&ExportStatus { read_only: Some(true), ..nbd.clone() }, &wanted).contains("for reading only")
    );
    let migrate = NebdSpec { migrate: true, ..wanted.clone() };
    assert!(refused(&nbd, &migrate).contains("does not wait"));
    same(ExportStatus { turn: Some("waiting".into()), ..nbd.clone() }, &migrate).expect("it waits");
    refused(&nbd, &NebdSpec { force: true, ..wanted.clone() });
    refused(&nbd, &NebdSpec { metrics: metrics(8), ..wanted.clone() });
    refused(
        &ExportStatus { metrics: None, ..nbd.clone() },
        &NebdSpec { metrics: metrics(0), ..wanted.clone() },
    );
    same(nbd, &NebdSpec { metrics: metrics(0), ..wanted }).expect("any port will do");
}

#[test]
fn an_export_that_is_just_starting_is_waited_for() {
    let dir = tempfile::tempdir().expect("temporary directory");
    std::fs::create_dir(dir.path().join("nebd")).expect("makes");
    // The state of a nebd that waits for its gateway.
    let file = File::create(dir.path().join("nebd/a.json")).expect("creates");
    flock(&file, FlockOperation::NonBlockingLockExclusive).expect("locks");
    let serving = |limit| serving(Kind::Nbd, "a", dir.path(), limit);
    let early = serving(Duration::ZERO).expect_err("does not serve yet").to_string();
    assert!(early.contains("exported already") && early.contains("volume=a"), "{early}");
    let status = serde_json::to_vec(&found(Kind::Nbd, "nbd://127.0.0.1:7")).expect("a status");
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| serving(SERVE_LIMIT));
        file.write_all_at(&status, 0).expect("writes");
        let export = waiting.join().expect("ends").expect("serves").expect("is found");
        assert_eq!(export.sockets, ["nbd://127.0.0.1:7"]);
    });
}
