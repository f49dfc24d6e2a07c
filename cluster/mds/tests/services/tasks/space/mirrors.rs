//! Mirrors whose standby lacks space, or differs. The tests play the worker, and with it the site
//! `b`.

use super::*;
use pb::mirror_work_client::MirrorWorkClient;
use pb::mirrors_client::MirrorsClient;
use pb::sites_client::SitesClient;

const FINGERPRINT: &str = "0123456789abcdef0123456789abcdef";
/// The ids of two rounds, which are also those of their attempts.
const FIRST: u64 = 1;
const SECOND: u64 = 2;

/// This site's side of the mirror `m`.
struct Side {
    lab: Lab,
    mirror: pb::MirrorRef,
}

impl Side {
    async fn lab() -> Lab {
        let lab = Lab::new().await;
        let site = pb::SiteRequest {
            name: "b".into(),
            addresses: vec!["127.0.0.1:1".into()],
            fingerprint: Some(FINGERPRINT.into()),
            prefix: Some("copy".into()),
            ..Default::default()
        };
        SitesClient::new(lab.base.channel.clone()).add(site).await.unwrap();
        lab
    }

    /// Has the first round as its point, and half of the second.
    async fn standby() -> Self {
        let mirror = pb::MirrorRef { site: "b".into(), id: 1 };
        let side = Self { lab: Self::lab().await, mirror };
        let volume = pb::OfferedVolume {
            name: "copy".into(),
            size_bytes: 20 * GIB,
            block_size: 4096,
            on_unavailable: "wait".into(),
            limits: "iops=500".into(),
            ..Default::default()
        };
        let offer = Some(pb::MirrorOffer { name: "m".into(), every_ms: 0, volumes: vec![volume] });
        let mirror = Some(side.mirror.clone());
        side.work().accept(pb::AcceptRequest { mirror, offer }).await.unwrap();

        side.receive(FIRST, 0).await;
        side.advance(FIRST, None).await.unwrap();
        side.receive(SECOND, FIRST).await;
        side.advance(SECOND, Some(10 * GIB)).await.unwrap();
        side
    }

    /// Mirrors volume `a`, and has had no round.
    async fn primary() -> Self {
        let mut side = Self { lab: Self::lab().await, mirror: pb::MirrorRef::default() };
        let (name, volumes) = ("m".into(), vec!["a".into()]);
        let request = pb::AddMirrorRequest { name, volumes, site: "b".into(), every_ms: 0 };
        side.mirrors().add(request).await.unwrap();

        side.mirror = pb::MirrorRef { site: "b".into(), id: side.poll().await.sites[0].mirrors[0] };
        side
    }

    fn work(&self) -> MirrorWorkClient {
        MirrorWorkClient::new(self.lab.base.channel.clone())
    }

    fn mirrors(&self) -> MirrorsClient {
        MirrorsClient::new(self.lab.base.channel.clone())
    }

    /// Tells that the other site is reached.
    async fn poll(&self) -> pb::PollSitesReply {
        let site = pb::SiteReport {
            name: "b".into(),
            fingerprint: FINGERPRINT.into(),
            problem: Some(String::new()),
            ..Default::default()
        };
        let (address, sites) = ("127.0.0.1:2".into(), vec![site]);
        let request = pb::PollSitesRequest { worker: 1, address, sites, ..Default::default() };
        // The first poll gets the site, and only then does a report count.
        self.work().poll(request.clone()).await.unwrap();
        self.work().poll(request).await.unwrap().into_inner()
    }

    async fn meet(&self, news: pb::MeetRequest) -> pb::MeetReply {
        let request = pb::MeetRequest { mirror: Some(self.mirror.clone()), ..news };
        self.work().meet(request).await.unwrap().into_inner()
    }

    /// Tells of the other side, and returns this one.
    async fn hear(&self, peer: pb::MirrorSide) -> pb::MirrorSide {
        let own = self.meet(pb::MeetRequest::default()).await.own.unwrap();
        let peer = Some(pb::MirrorSide { generation: own.generation, volumes: 1, ..peer });
        self.meet(pb::MeetRequest { peer, ..Default::default() }).await.own.unwrap()
    }

    async fn tell(&self, problem: &str) {
        self.meet(pb::MeetRequest { problem: Some(problem.into()), ..Default::default() }).await;
    }

    /// Returns the id of the new round.
    async fn cut(&self) -> u64 {
        self.work().cut(self.mirror.clone()).await.unwrap();
        self.meet(pb::MeetRequest::default()).await.pending
    }

    async fn receive(&self, id: u64, standby_point: u64) {
        let own = self.meet(pb::MeetRequest::default()).await.own.unwrap();
        let round = Some(pb::MirrorRound {
            id,
            generation: own.generation,
            standby_point,
            has_base: standby_point != 0,
            age_ms: 0,
            sizes: vec![20 * GIB],
        });
        let request = pb::ReceiveRequest { mirror: Some(self.mirror.clone()), round, attempt: id };
        self.work().receive(request).await.unwrap();
    }

    /// Without an offset, ends the round.
    async fn advance(&self, attempt: u64, offset: Option<u64>) -> Result<(), Status> {
        let position = offset.map(|offset| pb::MirrorPosition { volume: 0, offset });
        let request = pb::AdvanceRequest { mirror: Some(self.mirror.clone()), attempt, position };
        self.work().advance(request).await.map(drop)
    }

    async fn promote(&self) -> Result<(), Status> {
        self.mirrors().promote(pb::MirrorRequest { name: "m".into(), force: false }).await.map(drop)
    }

    async fn problem(&self) -> String {
        let listed = self.mirrors().list(pb::ListMirrorsRequest::default()).await;
        listed.unwrap().into_inner().mirrors.remove(0).problem
    }
}

fn peer(role: &str, point: u64) -> pb::MirrorSide {
    pb::MirrorSide { role: role.into(), point, ..Default::default() }
}

#[tokio::test]
async fn a_standby_pauses_its_round_and_then_returns_to_its_point() {
    let mut side = Side::standby().await;
    side.lab.fill(92 * GIB).await;
    // This takes two ticks.
    assert!(side.lab.gives_out_nothing().await);
    refused(side.advance(SECOND, Some(11 * GIB)).await, Code::ResourceExhausted, "waits for space");

    side.lab.fill(96 * GIB).await;
    let end = Instant::now() + LIMIT;
    while side.advance(SECOND, Some(11 * GIB)).await.unwrap_err().message().contains("for space") {
        assert!(Instant::now() < end, "the half round stays");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    let commit = side.advance(SECOND, None).await.unwrap_err();
    assert!(commit.message().contains("is over"), "{commit}");
    assert_eq!(side.hear(peer("primary", FIRST)).await.point, FIRST);
}

#[tokio::test]
async fn a_standby_names_no_way_back_from_a_switchover_whose_problem_may_pass() {
    let side = Side::standby().await;
    side.promote().await.unwrap();
    side.hear(pb::MirrorSide { problem: "no room".into(), ..peer("demoting", FIRST) }).await;
    let problem = side.problem().await;
    assert!(problem.contains("no room") && !problem.contains("go back"), "{problem}");
}

#[tokio::test]
async fn nor_does_the_side_that_has_stepped_down() {
    let side = Side::primary().await;
    let first = side.cut().await;
    side.hear(peer("standby", first)).await;
    side.poll().await;
    let asking = pb::MirrorSide { wants_primary: true, ..peer("standby", first) };
    assert_eq!(side.hear(asking).await.role, "demoting");

    side.tell("the standby is full").await;
    let problem = side.problem().await;
    assert!(problem.contains("the standby is full") && !problem.contains("go back"), "{problem}");
}

#[tokio::test]
async fn a_promotion_by_force_warns_of_other_names_and_of_guests_at_the_primary() {
    let mut side = Side::standby().await;
    let mut summaries = side.hear(peer("primary", FIRST)).await.summaries;
    summaries[0].name = "broken".into();
    side.hear(pb::MirrorSide { summaries, in_use: "broken".into(), ..peer("primary", FIRST) })
        .await;
    side.lab.await_warning("copy is called broken at site b").await;

    let request = pb::MirrorRequest { name: "m".into(), force: true };
    let warnings = side.mirrors().promote(request).await.unwrap().into_inner().warnings.concat();
    assert!(warnings.contains("is called broken") && warnings.contains("has broken in use"));
}
