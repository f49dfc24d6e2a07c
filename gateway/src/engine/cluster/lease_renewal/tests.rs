use super::*;
use spline_client::{ClientConfig, OpenedSession, RenewedSession};
use spline_link::Identity;
use spline_types::{BlockSize, Epoch, Geometry, OnUnavailable, VolumeId, VolumeLimits, VolumeName};

const ID: VolumeId = VolumeId::new(7);
const SIZE: u64 = 1 << 30;

/// A session of the one volume, opened under a name.
fn session(name: &str, epoch: u64) -> Arc<ClusterSession> {
    let client = ClusterClient::new(
        ClientConfig::default(),
        &mut prometheus_client::registry::Registry::default(),
    );
    let opened = OpenedSession {
        identity: Default::default(),
        key: None,
        kind: Default::default(),
        generation: 0,
        may_format: false,
        move_record: Default::default(),
        name: "disk".to_owned(),
        history: 0,
        volume: ID,
        geometry: Geometry { size: SIZE, block_size: BlockSize::B4096 },
        epoch: Epoch::new(epoch),
        run_since: Epoch::new(epoch),
        given_back: true,
        ended: None,
        read_only: false,
        on_unavailable: OnUnavailable::Wait,
        limits: VolumeLimits::NONE,
        lease: Duration::from_secs(10),
        era: spline_types::Era::FIRST,
        layers: Arc::default(),
        zero_gaps: false,
        segments: Default::default(),
    };
    let name: VolumeName = name.parse().expect("a name");
    let identity = Identity::new(0, ID.get()).expect("an identity");
    Arc::new(ClusterSession::new(name, client, "gateway", &opened, identity))
}

fn answer(sessions: &[(u64, SessionState)]) -> Renewal {
    let renewed = |(epoch, state): &(u64, SessionState)| RenewedSession {
        volume: ID,
        epoch: Epoch::new(*epoch),
        state: state.clone(),
    };
    Renewal { lease: Duration::from_secs(10), sessions: sessions.iter().map(renewed).collect() }
}

fn alive(size: u64, name: &str) -> SessionState {
    SessionState::Alive {
        size,
        name: name.to_owned(),
        limits: VolumeLimits::NONE,
        has_nvme_export: false,
    }
}

fn is_lost(volume: &ClusterSession) -> bool {
    volume.status.borrow().lost
}

#[tokio::test]
async fn of_two_sessions_of_a_volume_each_gets_its_own_verdict() {
    for turned in [false, true] {
        let (old, new) = (session("disk", 3), session("moved", 4));
        let mut held = vec![Arc::clone(&old), Arc::clone(&new)];
        let mut said = vec![(3, SessionState::Lost), (4, alive(2 * SIZE, "moved"))];
        if turned {
            held.reverse();
            said.reverse();
        }
        apply(&held, &answer(&said), 1);
        assert!(is_lost(&old) && !is_lost(&new), "turned={turned}");
        assert_eq!(new.status.borrow().size, 2 * SIZE);
        assert_eq!(old.status.borrow().size, SIZE);
    }
}

#[tokio::test]
async fn an_answer_that_was_overtaken_brings_no_old_name_back() {
    let volume = session("disk", 3);
    let held = [Arc::clone(&volume)];
    apply(&held, &answer(&[(3, alive(2 * SIZE, "moved"))]), 2);
    // Asked for before the rename, held up on its way.
    apply(&held, &answer(&[(3, alive(SIZE, "disk"))]), 1);
    assert!(volume.ensure_same_name().is_err(), "the name may be another volume's by now");
    assert_eq!(volume.status.borrow().size, 2 * SIZE);
    apply(&held, &answer(&[(3, alive(2 * SIZE, "disk"))]), 3);
    assert!(volume.ensure_same_name().is_ok());
}

#[tokio::test]
async fn new_limits_are_heard_of_in_their_order() {
    let volume = session("disk", 3);
    let limited = |iops| {
        let limits = VolumeLimits { iops: Some(iops), ..VolumeLimits::NONE };
        answer(&[(
            3,
            SessionState::Alive {
                size: SIZE,
                name: "disk".to_owned(),
                limits,
                has_nvme_export: false,
            },
        )])
    };
    let mut limits = volume.limits.subscribe();
    apply(&[Arc::clone(&volume)], &limited(500), 2);
    assert_eq!(limits.borrow_and_update().iops, Some(500));
    apply(&[Arc::clone(&volume)], &limited(500), 3);
    apply(&[Arc::clone(&volume)], &limited(100), 1);
    assert!(!limits.has_changed().expect("is there"), "the same, then an older answer");
}

#[test]
fn a_lease_that_was_made_shorter_is_heard_of_soon() {
    for (lease, expected) in [(3, 1000), (600, 1500), (0, 100)] {
        assert_eq!(
            period(Duration::from_secs(lease)),
            Duration::from_millis(expected),
            "lease={lease}"
        );
    }
}
