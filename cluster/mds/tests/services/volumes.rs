//! Volumes and their segments, from creation to deletion.

use super::*;

#[tokio::test]
async fn volumes_are_created_grown_renamed_and_deleted() {
    let mut lab = Lab::new().await;

    let created = lab.create("a", GIB).await.expect("created");
    assert_eq!((created.id, created.block_size, created.on_unavailable.as_str()), (1, 512, "wait"));
    assert_eq!(lab.create("a", GIB).await, Err(Code::AlreadyExists));
    assert_eq!(lab.create("../x", GIB).await, Err(Code::InvalidArgument));
    assert_eq!(lab.create("file:/srv/x", GIB).await, Err(Code::InvalidArgument), "a local file");
    assert_eq!(lab.create("b", 1000).await, Err(Code::InvalidArgument));
    assert_eq!(lab.create("b", (64 << 40) + 4096).await, Err(Code::InvalidArgument));
    lab.create("b", 1 << 20).await.expect("created");

    let resize = |size_bytes| pb::ResizeVolumeRequest {
        name: "a".into(),
        size_bytes,
        expected_size_bytes: None,
    };
    assert_eq!(
        lab.volumes.resize(resize(2 * GIB)).await.expect("grown").into_inner().size_bytes,
        2 * GIB
    );
    unmet(lab.volumes.resize(resize(GIB)).await, "can not shrink");

    let grow = pb::ResizeVolumeRequest { expected_size_bytes: Some(2 * GIB), ..resize(3 * GIB) };
    lab.volumes.resize(grow.clone()).await.expect("grown");
    unmet(lab.volumes.resize(grow).await, "the size has changed meanwhile");

    assert_eq!(lab.rename("a", "b", false).await.expect_err("refused").code(), Code::AlreadyExists);
    refused(lab.rename("a", "file:c", false).await, Code::InvalidArgument, "choose another");
    lab.rename("a", "c", false).await.expect("renamed");
    assert_eq!(lab.get("a").await, Err(Code::NotFound));

    lab.delete("b", false).await.expect("deleted");
    let listed = lab
        .volumes
        .list(pb::ListVolumesRequest::default())
        .await
        .expect("lists")
        .into_inner()
        .volumes;
    assert_eq!(listed.iter().map(|volume| volume.name.as_str()).collect::<Vec<_>>(), ["c"]);
    let again = lab.create("b", 1 << 20).await.expect("created");
    assert_eq!(again.id, 3, "ids are not reused");

    for (after, limit, names, next) in
        [("", 0, "bc", None), ("", 1, "b", Some("b")), ("b", 1, "c", None), ("a", 9, "bc", None)]
    {
        let request = pb::ListVolumesRequest { after: after.into(), limit, ..Default::default() };
        let page = lab.volumes.list(request).await.expect("lists").into_inner();
        let listed: String = page.volumes.into_iter().map(|volume| volume.name).collect();
        assert_eq!((listed.as_str(), page.next.as_deref()), (names, next));
    }

    let text = metrics(&lab.registry);
    assert!(
        text.contains(r#"spline_mds_requests_total{method="volumes.create",code="ok"} 3"#),
        "{text}"
    );
    assert!(
        text.contains(r#"spline_mds_commands_total{command="rename_volume",outcome="exists"} 1"#),
        "{text}"
    );
}

/// The gateway keeps serving a guest, but can not reach the metadata server.
#[tokio::test]
async fn a_volume_whose_gateway_is_silent_is_deleted_and_renamed_by_force_only() {
    let mut lab = Lab::with(Config { lease: Duration::from_millis(100), ..config() }).await;
    lab.create("a", GIB).await.expect("created");
    lab.open("a", "g1", false).await.expect("opened");

    lab.until_lease_ends("a").await;

    // A guest may write.
    for result in [lab.rename("a", "b", false).await, lab.delete("a", false).await] {
        unmet(result, "use --force if that host is gone for good: name=a gateway=g1");
    }

    lab.rename("a", "b", true).await.expect("the host is gone for good");
    lab.delete("b", true).await.expect("the host is gone for good");
}

#[tokio::test]
async fn segments_are_allocated_once_and_their_space_comes_back() {
    let mut lab = Lab::new().await;
    let volume = lab.create("a", 2 * GIB).await.expect("created").id;
    let epoch = lab.open("a", "g1", false).await.expect("opened").epoch;

    assert_eq!(lab.allocate(volume, epoch, 0).await, Err(Code::Unavailable), "no copysets yet");
    lab.lead_all().await;

    let copysets = lab.allocate(volume, epoch, 0).await.expect("allocated");
    assert_eq!(copysets.len(), 64);
    assert_eq!(lab.allocate(volume, epoch, 0).await, Ok(copysets.clone()), "idempotent");
    assert_eq!(lab.allocate(volume, epoch, 2).await, Err(Code::InvalidArgument), "past the end");

    let reopened = lab.open("a", "g1", false).await.expect("opened");
    assert_eq!(reopened.segments, [pb::Segment { index: 0, copysets, banned: Vec::new() }]);
    assert_eq!(lab.allocate(volume, epoch, 1).await, Err(Code::FailedPrecondition), "an old epoch");

    lab.close(volume, reopened.epoch).await;
    lab.delete("a", false).await.expect("deleted");
    for (id, port) in [(1, 7001), (2, 7002), (3, 7003)] {
        let reply = lab.heartbeat(id, port, Vec::new()).await;
        assert_eq!(reply.reclaims.len(), 1, "for the copyset of the segment that it leads");
        let routes = lab.routes(&[]).await;
        let done = routes.routes.iter().filter(|route| route.leader == id).map(|route| {
            let members: Vec<u64> = route.members.iter().copied().map(u64::from).collect();
            pb::CopysetReport {
                reclaimed_volumes: vec![volume],
                ..leads(route.copyset, 1, &members)
            }
        });
        let reply = lab.heartbeat(id, port, done.collect()).await;
        assert_eq!(reply.reclaims, []);
    }
}
