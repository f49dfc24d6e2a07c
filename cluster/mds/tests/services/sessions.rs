//! Sessions: leases, resumption, and who may open a volume.

use super::*;

#[tokio::test]
async fn a_session_is_exclusive_while_its_lease_is_alive() {
    let dir = tempfile::tempdir().expect("directory");
    let mut lab =
        Lab::start(Config { lease: Duration::from_secs(600), ..config(dir.path()) }).await;
    let volume = lab.create("a", GIB).await.expect("created").id;

    assert_eq!(lab.open("a", "g1", false).await.expect("opened").epoch, 1);
    assert_eq!(lab.open("a", "g2", false).await, Err(Code::FailedPrecondition));
    assert_eq!(lab.open("a", "g1", false).await.expect("the same gateway restarted").epoch, 2);
    assert!(lab.renew("g1", volume, 1).await.lost);
    assert!(!lab.renew("g1", volume, 2).await.lost);
    assert!(lab.renew("g2", volume, 2).await.lost, "another gateway's session");

    let delete = pb::DeleteVolumeRequest {
        name: "a".into(),
        force: false,
        snapshots: String::new(),
        ..Default::default()
    };
    assert_eq!(
        lab.volumes.delete(delete.clone()).await.expect_err("in use").code(),
        Code::FailedPrecondition
    );
    let forced = pb::DeleteVolumeRequest { force: true, ..delete.clone() };
    lab.volumes.delete(forced).await.expect_err("its gateway renews the lease");

    assert_eq!(lab.open("a", "g2", true).await.expect("forced").epoch, 3);
    assert!(lab.renew("g1", volume, 2).await.lost);

    let close = |epoch| pb::CloseSessionRequest { volume_id: volume, epoch };
    lab.sessions.close(close(2)).await.expect("an old session's close changes nothing");
    assert!(!lab.renew("g2", volume, 3).await.lost);
    lab.sessions.close(close(3)).await.expect("closed");

    assert_eq!(lab.get("a").await.expect("there").session, None);
    lab.volumes.delete(delete).await.expect("deleted");
    lab.mds.shutdown().await;
}

/// All hosts that were copied from one image are called `localhost`.
#[tokio::test]
async fn gateways_of_one_id_on_two_hosts_do_not_take_volumes_from_each_other() {
    let dir = tempfile::tempdir().expect("directory");
    let mut lab =
        Lab::start(Config { lease: Duration::from_secs(600), ..config(dir.path()) }).await;
    let volume = lab.create("a", GIB).await.expect("created").id;

    let open = |place: &str, resumed_epoch| pb::OpenSessionRequest {
        volume: "a".into(),
        gateway: "localhost".into(),
        place: Some(place.into()),
        resumed_epoch,
        ..Default::default()
    };
    lab.sessions.open(open("first", None)).await.expect("opened");
    let refused = lab.sessions.open(open("second", None)).await.expect_err("the first has it");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    let says = refused.message();
    assert!(
        says.contains("with the same id") && says.contains("gateway=localhost lease_left_ms="),
        "{says}"
    );

    let renewal = |place: &str| pb::RenewSessionsRequest {
        gateway: "localhost".into(),
        sessions: vec![pb::SessionRef { volume_id: volume, epoch: 1 }],
        place: Some(place.into()),
        ..Default::default()
    };
    for (place, lost) in [("first", false), ("second", true)] {
        let renewed = lab.sessions.renew(renewal(place)).await.expect("renews").into_inner();
        assert_eq!(renewed.sessions[0].lost, lost, "{place}");
    }
    assert!(!lab.renew("localhost", volume, 1).await.lost, "a build that does not tell its place");

    // The first gateway restarts. Meanwhile the second one has the volume, so requests that waited
    // for the first are older than its writes.
    lab.sessions
        .close(pb::CloseSessionRequest { volume_id: volume, epoch: 1 })
        .await
        .expect("closed");
    lab.sessions.open(open("second", None)).await.expect("nobody has it");
    lab.sessions
        .close(pb::CloseSessionRequest { volume_id: volume, epoch: 2 })
        .await
        .expect("closed");
    let refused = lab.sessions.open(open("first", Some(1))).await.expect_err("the second had it");
    assert!(refused.message().contains("unanswered requests are not carried out"), "{refused}");
    lab.mds.shutdown().await;
}

#[tokio::test]
async fn a_successor_that_comes_late_opens_nothing() {
    let dir = tempfile::tempdir().expect("directory");
    let mut lab = Lab::start(config(dir.path())).await;
    let volume = lab.create("a", GIB).await.expect("created").id;
    assert_eq!(lab.open("a", "g1", false).await.expect("opened").epoch, 1);
    assert_eq!(lab.follow("a", "g1", 1).await, Ok(2));
    // The caller has given up, and the session that it wanted to follow was replaced. A repetition
    // of the call notices that.
    assert_eq!(lab.open("a", "g1", false).await.expect("opened").epoch, 3);
    assert_eq!(lab.follow("a", "g1", 2).await, Err(Code::FailedPrecondition));
    assert!(!lab.renew("g1", volume, 3).await.lost, "nothing was taken from it");
    lab.mds.shutdown().await;
}

#[tokio::test]
async fn an_open_tells_whether_the_session_before_was_closed() {
    let dir = tempfile::tempdir().expect("directory");
    let mut lab = Lab::start(config(dir.path())).await;
    let volume = lab.create("a", GIB).await.expect("created").id;
    let first = lab.open("a", "g1", false).await.expect("opened");
    assert!(first.given_back, "there was none");
    assert!(!lab.open("a", "g2", true).await.expect("forced").given_back);
    assert!(!lab.open("a", "g2", false).await.expect("its own, which it did not close").given_back);
    let close = pb::CloseSessionRequest { volume_id: volume, epoch: 3 };
    lab.sessions.close(close).await.expect("closed");
    assert!(lab.open("a", "g1", false).await.expect("opened").given_back);
    lab.mds.shutdown().await;
}

#[tokio::test]
async fn a_session_is_resumed_unless_another_gateway_had_the_volume_since() {
    let dir = tempfile::tempdir().expect("directory");
    let mut lab =
        Lab::start(Config { lease: Duration::from_secs(600), ..config(dir.path()) }).await;
    let volume = lab.create("a", GIB).await.expect("created").id;

    assert_eq!(lab.open("a", "g1", false).await.expect("opened").run_since, 1);
    assert_eq!(lab.resume("a", "g1", 1).await, Ok((2, 1)));
    let close = |epoch| pb::CloseSessionRequest { volume_id: volume, epoch };
    lab.sessions.close(close(2)).await.expect("closed");
    assert_eq!(
        lab.resume("a", "g1", 1).await,
        Ok((3, 1)),
        "its own sessions in between do no harm"
    );

    assert_eq!(lab.open("a", "g2", true).await.expect("forced").epoch, 4);
    lab.sessions.close(close(4)).await.expect("closed");
    let refused = lab.resume("a", "g1", 3).await.expect_err("g2 had it");
    assert!(refused.contains("resumed_epoch=3 epoch=4 last_gateway=g2"), "{refused}");

    assert_eq!(lab.open("a", "g1", false).await.expect("opened anew").run_since, 5);
    lab.resume("a", "g1", 3).await.expect_err("g2 had it");
    assert_eq!(lab.resume("a", "g1", 5).await, Ok((6, 5)));
    lab.sessions.close(close(6)).await.expect("closed");

    // The gateway may have another name by now.
    assert_eq!(lab.resume("a", "g9", 6).await, Ok((7, 5)));
    lab.resume("a", "g9", 8).await.expect_err("there was no such session");

    // Another volume with this name is not the one that was open, even after it was opened itself.
    lab.sessions.close(close(7)).await.expect("closed");
    lab.volumes
        .delete(pb::DeleteVolumeRequest {
            name: "a".into(),
            force: false,
            snapshots: String::new(),
            ..Default::default()
        })
        .await
        .expect("deleted");
    lab.create("a", GIB).await.expect("created");
    lab.resume("a", "g9", 7).await.expect_err("a session of the volume before");
    for _ in 0..3 {
        lab.open("a", "g9", false).await.expect("opened");
    }
    lab.resume("a", "g9", 7).await.expect_err("a session of the volume before");
    lab.mds.shutdown().await;
}

#[tokio::test]
async fn a_known_volume_is_not_opened_by_a_name_that_is_another_s() {
    let dir = tempfile::tempdir().expect("directory");
    let mut lab = Lab::start(config(dir.path())).await;
    let (first, second) = (
        lab.create("a", GIB).await.expect("created").id,
        lab.create("b", GIB).await.expect("created").id,
    );
    assert_eq!(lab.open_known("a", first).await.expect("it is").epoch, 1);

    let rename = |name: &str, new_name: &str| pb::RenameVolumeRequest {
        name: name.into(),
        new_name: new_name.into(),
        force: false,
    };
    let refused = lab.volumes.rename(rename("a", "c")).await.expect_err("it is open");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(
        refused.message().contains("end its exports there first: name=a gateway="),
        "{refused}"
    );

    let first_session = pb::CloseSessionRequest { volume_id: first, epoch: 1 };
    lab.sessions.close(first_session).await.expect("closed");
    for (name, new_name) in [("a", "c"), ("b", "a")] {
        lab.volumes.rename(rename(name, new_name)).await.expect("renamed");
    }

    let refused = lab.open_known("a", first).await.expect_err("the name is the second's");
    assert_eq!(refused.code(), Code::AlreadyExists);
    let says = refused.message();
    assert!(says.contains(&format!("name=a volume_id={second} known_id={first}")), "{says}");
    assert!(lab.get("a").await.expect("there").session.is_none(), "nothing was opened");

    assert_eq!(lab.open_known("c", first).await.expect("its name now").epoch, 2);
    lab.open_known("a", second).await.expect("its name now");
    lab.mds.shutdown().await;
}

#[tokio::test]
async fn an_expired_lease_lets_another_gateway_in() {
    let dir = tempfile::tempdir().expect("directory");
    let mut lab =
        Lab::start(Config { lease: Duration::from_millis(100), ..config(dir.path()) }).await;
    lab.create("a", GIB).await.expect("created");
    lab.open("a", "g1", false).await.expect("opened");
    let start = Instant::now();
    while lab
        .get("a")
        .await
        .expect("there")
        .session
        .is_some_and(|session| session.lease_left_ms > 0)
    {
        assert!(start.elapsed() < LIMIT, "the lease does not run out");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(lab.open("a", "g2", false).await.expect("opened").epoch, 2);
    lab.mds.shutdown().await;
}
