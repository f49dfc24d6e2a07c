//! The cut, step by step as gateways see it.

use super::*;
use pb::{Hold, SessionEra};

impl Lab {
    async fn follow(&self, session: SessionEra) -> Option<SessionEra> {
        self.eras()
            .follow(pb::FollowErasRequest { sessions: vec![session] })
            .await
            .unwrap()
            .into_inner()
            .orders
            .pop()
    }

    /// Reports a session until it gets an order, which must be this one.
    pub(super) async fn expect(&self, session: SessionEra, era: u64, hold: Hold) -> SessionEra {
        let wanted = SessionEra { era, hold: hold.into(), ..session };
        until(async || {
            self.follow(session).await.inspect(|order| assert_eq!(*order, wanted)).is_some()
        })
        .await;
        wanted
    }

    /// Plays a good gateway for each session until the work is done.
    pub(super) async fn serve<T>(
        &self,
        sessions: &[SessionEra],
        work: impl Future<Output = T>,
    ) -> T {
        let gateway = async |mut session| loop {
            session = self.follow(session).await.unwrap_or(session);
        };
        tokio::select! {
            done = work => done,
            _ = futures_util::future::join_all(sessions.iter().copied().map(gateway))
                => unreachable!(),
        }
    }
}

#[tokio::test]
async fn a_session_that_begins_or_ends_makes_the_cut_begin_anew() {
    let lab = Lab::new(LONG).await;
    let old = lab.write("a").await;
    let cut = lab.begin("a@s b@s", false);
    lab.expect(old, 2, Hold::None).await;
    assert_eq!(lab.list("", true).await, "", "an order is not a cut");
    let new = lab.write("a").await;
    lab.expect(SessionEra { era: 2, ..new }, 3, Hold::None).await;
    lab.close(new).await;
    cut.await.unwrap().unwrap();
    assert_eq!(lab.list("", true).await, "a@s:3 b@s:3");
    lab.until_listed(4, &[3]).await;
}

#[tokio::test]
async fn a_group_is_released_when_all_have_cut_and_ready_if_all_have_held() {
    let lab = Lab::new(LONG).await;
    let (a, b) = (lab.write("a").await, lab.write("b").await);
    let cut = lab.begin("a@s b@s", false);
    let a = lab.expect(a, 2, Hold::Holding).await;
    let b = lab.expect(b, 2, Hold::Holding).await;
    assert_eq!(lab.follow(a).await, None, "b has not told that it has cut");
    let b = lab.expect(b, 2, Hold::Released).await;
    let a = SessionEra { hold: Hold::Broken.into(), ..a };
    lab.serve(&[a, b], cut).await.unwrap().unwrap();
    assert_eq!(lab.list("", true).await, "a@s:2 b@s:2");
}

#[tokio::test]
async fn a_gateway_with_all_sessions_of_a_group_gets_the_releases_with_the_orders() {
    let lab = Lab::new(LONG).await;
    let sessions = [lab.write("a").await, lab.write("b").await];
    let follow = async |sessions: &[SessionEra]| {
        let request = pb::FollowErasRequest { sessions: sessions.to_vec() };
        lab.eras().follow(request).await.unwrap().into_inner()
    };
    let cut = lab.begin("a@s b@s", false);
    lab.expect(sessions[1], 2, Hold::Holding).await;
    assert_eq!(follow(&sessions[1..]).await.releases, [], "a may be on another host");

    let reply = follow(&sessions).await;
    let with =
        |hold: Hold| [0, 1].map(|at| SessionEra { era: 2, hold: hold.into(), ..sessions[at] });
    assert_eq!([&reply.orders, &reply.releases], [&with(Hold::Holding), &with(Hold::Released)]);
    lab.serve(&reply.releases, cut).await.unwrap().unwrap();
    assert_eq!(lab.list("", true).await, "a@s:1 b@s:1");
}

#[tokio::test]
async fn cuts_of_one_volume_take_turns() {
    let lab = Lab::new(LONG).await;
    let sessions = [lab.write("a").await, lab.write("b").await];
    let cuts = ["a@s", "a@s", "a@t b@t", "b@u a@u"].map(|names| lab.cut(names));
    let cuts = lab.serve(&sessions, futures_util::future::try_join_all(cuts)).await.unwrap();
    assert!(cuts[0].existed != cuts[1].existed && cuts[0].snapshots == cuts[1].snapshots);
    assert_eq!((lab.get("a").await.unwrap().snapshots, lab.write("a").await.era), (3, 4));
}

#[tokio::test]
async fn a_caller_that_goes_away_leaves_no_hold_and_no_snapshot() {
    let lab = Lab::new(LONG).await;
    let (a, b) = (lab.write("a").await, lab.write("b").await);
    let cut = lab.begin("a@s b@s", true);
    let a = lab.expect(a, 2, Hold::Holding).await;
    cut.abort();
    lab.expect(a, 2, Hold::None).await;
    lab.expect(b, 2, Hold::None).await;
    lab.until_listed(2, &[]).await;
    assert!(lab.get("b").await.unwrap().session.is_some());
}

#[tokio::test]
async fn the_next_term_buries_a_cut_and_a_retry_cuts_anew() {
    let lab = Lab::new(LONG).await;
    let a = lab.write("a").await;
    let cut = lab.begin("a@s", true);
    let a = lab.expect(a, 2, Hold::None).await;
    // Other settings begin another leadership.
    let settings = pb::ClusterSettings { values: [("lease".into(), "500s".into())].into() };
    pb::members_client::MembersClient::new(lab.channel.clone()).set(settings).await.unwrap();
    refused(lab.serve(&[a], cut).await.unwrap(), Code::Unavailable, "try again");
    assert!(
        lab.get("a").await.unwrap().session.is_some(),
        "the gateway has answered the next term"
    );
    lab.serve(&[a], lab.cut("a@s")).await.unwrap();
    assert_eq!(lab.list("", true).await, "a@s:2");
}

#[tokio::test]
async fn only_force_takes_a_volume_and_only_from_a_silent_gateway() {
    let lab = Lab::new(LONG).await;
    lab.create("c", false).await.unwrap();
    let (_, _, c) = (lab.write("a").await, lab.write("b").await, lab.write("c").await);
    let (gentle, forced) = (lab.begin("a@s", false), lab.begin("b@s c@s", true));
    lab.serve(&[c], forced).await.unwrap().unwrap();
    in_use(gentle.await.unwrap(), "a (gateway g)");
    assert_eq!(lab.list("", true).await, "b@s:2 c@s:2");
    for (name, is_open) in [("a", true), ("b", false), ("c", true)] {
        assert_eq!(lab.get(name).await.unwrap().session.is_some(), is_open, "{name}");
    }
    assert!(!lab.open("b", None).await.unwrap().given_back, "the next gateway must fence");
}

#[tokio::test]
async fn no_guest_is_held_for_a_gateway_whose_lease_has_run_out() {
    let lab = Lab::new(SHORT).await;
    let (a, _) = (lab.write("a").await, lab.write("b").await);
    until(async || lab.get("b").await.unwrap().session.unwrap().lease_left_ms == 0).await;

    let cut = lab.begin("a@s b@s", false);
    while !cut.is_finished() {
        assert_eq!(lab.follow(a).await, None);
    }
    in_use(cut.await.unwrap(), "count=1 volumes=b (gateway g)");
}
