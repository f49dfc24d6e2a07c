//! What the status and the health of volumes say about bad blocks, and about shards.

use super::*;
use crate::fixtures::{create_volume, open_session};
use crate::ops::chunkservers::salvage::ShardCount;
use crate::ops::health::volume_health::{VolumeHealth, VolumeSurvey};
use spline_metadata::command::coding::{CodingCommand, ReportedShards};
use spline_metadata::command::snapshots::{Cut, NewClone, Part, SnapshotCommand, Turns};
use spline_metadata::record::Gateway;
use spline_metadata::record::snapshots::{SnapshotId, Source};
use spline_types::SegmentIndex;
use spline_types::coding::{CodingReport, ShardId, ShardTable};
use spline_types::damage::{Damage, Unreadable};

const COPYSET: CopysetId = CopysetId::new(1);
const CODED: VolumeId = VolumeId::new(1);
const PLAIN: VolumeId = VolumeId::new(2);

fn table() -> ShardTable {
    let shards = [1, 2, 3, 4, 5, 6].map(|disk| ShardId { chunkserver: id(disk), number: 1 });
    ShardTable { version: 1, shards: Some(shards) }
}

fn sound() -> CodingReport {
    CodingReport { table: table(), stripes: 1, ..CodingReport::default() }
}

fn block_of(volume: VolumeId) -> Damage {
    Damage::from_iter([Unreadable { volume, offset: 8192, bytes: 4096, only_in_snapshots: false }])
}

/// A copyset with shards on chunkservers 1 to 6, and a coded and a replicated volume in it.
struct CodedLab {
    lab: Lab,
    now: Instant,
    devices: Vec<String>,
}

impl CodedLab {
    /// Each word is the number of a chunkserver's host, and the letter of its device.
    fn new(places: &str) -> Self {
        let mut lab = Lab::empty(&[]);
        let mut commands = vec![Command::RaiseLevel { level: Level::newest(), force: false }];
        for (number, place) in (1..).zip(places.split(' ')) {
            let address = format!("10.0.0.{}:680{number}", &place[..1]);
            commands.push(register_chunkserver(&address, &address, &format!("z{number}")));
        }
        commands
            .push(Command::CreateCopysets { copysets: vec![Members([1, 2, 3].map(id).into())] });
        let reported = ReportedShards { copyset: COPYSET, term: 1, table: table() };
        commands.push(Command::Coding(CodingCommand::Reported(vec![reported])));
        commands.extend(["coded", "plain"].map(create_volume));
        commands.iter().for_each(|command| drop(lab.state.apply(command).expect("is applied")));
        for volume in [CODED, PLAIN] {
            let epoch = |state: &MetaState| state.volume(volume).expect("exists").epoch;
            let gateway = Gateway { level: Level::newest(), .."g".into() };
            lab.state.apply(&open_session(volume, epoch(&lab.state), gateway)).expect("is opened");
            let epoch = epoch(&lab.state);
            let index = SegmentIndex::new(0);
            let command =
                Command::AllocateSegment { volume, epoch, index, copysets: vec![COPYSET] };
            lab.state.apply(&command).expect("is allocated");
        }

        let devices = places.split(' ').map(|place| place[1..].to_owned()).collect();
        Self { now: lab.start, lab, devices }
    }

    fn apart() -> Self {
        Self::new("1a 2a 3a 4a 5a 6a")
    }

    /// All chunkservers report except those that are `down`. The first leads.
    fn hear(&mut self, coding: CodingReport, damage: Damage, down: &[u32]) {
        self.now += 2 * DOWN_AFTER;
        let leader = ReplicaReport {
            copyset: COPYSET,
            leader: true,
            term: 1,
            usage: vec![(CODED, 1), (PLAIN, 1)],
            coded: vec![(CODED, 1)],
            coding: Some(coding),
            damage,
            ..ReplicaReport::default()
        };
        // The first report of a member after a silence only shows that it may lag.
        for _ in 0..3 {
            for (number, device) in (1..).zip(&self.devices).filter(|it| !down.contains(&it.0)) {
                let heartbeat = Heartbeat {
                    newest_level: Level::newest(),
                    device: device.clone(),
                    replicas: Vec::from_iter((number == 1).then(|| leader.clone())),
                    ..Heartbeat::default()
                };
                self.lab.hear(number, heartbeat, self.now);
            }
        }
    }

    /// That of the coded volume, and of the other one.
    fn health(&self) -> [VolumeHealth; 2] {
        [CODED, PLAIN].map(|volume| self.health_of(volume))
    }

    fn health_of(&self, id: VolumeId) -> VolumeHealth {
        let scene = self.lab.scene(self.now);
        let survey = VolumeSurvey::of(&scene, Survey::of(&scene).copysets.iter());
        survey.health(scene.state, scene.state.volume(id).expect("exists"))
    }

    fn kinds(&self) -> Vec<&'static str> {
        self.lab.told(self.now).1
    }
}

#[test]
fn a_volume_with_an_unreadable_block_is_damaged_and_named() {
    use VolumeHealth::{Damaged, Healthy};
    let mut lab = CodedLab::apart();
    let damaged = CodingReport { damaged_stripes: 1, damage: block_of(CODED), ..sound() };
    lab.hear(damaged.clone(), Damage::default(), &[]);
    assert_eq!(lab.health(), [Damaged, Healthy]);
    lab.lab.says(lab.now, "coded (4 KiB, first at offset 8192)");

    lab.hear(damaged, Damage::default(), &[4, 5, 6]);
    assert!(lab.kinds().contains(&"stripes_damaged"), "{:?}", lab.kinds());

    lab.hear(sound(), block_of(PLAIN), &[]);
    assert_eq!(lab.health(), [Healthy, Damaged]);
    lab.lab.says(lab.now, "plain (4 KiB, first at offset 8192)");

    lab.hear(sound(), Damage::default(), &[]);
    assert_eq!(lab.health(), [Healthy, Healthy]);
    assert!(lab.kinds().is_empty(), "{:?}", lab.kinds());
}

#[test]
fn a_clone_shares_the_damage_of_its_parent() {
    let mut lab = CodedLab::apart();
    let state = &mut lab.lab.state;
    let parent = state.volume(PLAIN).expect("exists").clone();
    let id = SnapshotId { volume: PLAIN, era: parent.lineage.era };
    let parts = vec![Part { id, epoch: parent.epoch, name: "base".parse().ok() }];
    let cut = Cut { parts, scheduled: false, maker: None, now_ms: 1 };
    for command in [SnapshotCommand::BeginCut(cut.clone()), SnapshotCommand::FinishCut(cut)] {
        state.apply(&Command::Snapshots(command)).expect("is cut");
    }
    let clone = NewClone {
        name: "clone".parse().expect("a name"),
        size: parent.size,
        block_size: parent.block_size,
        on_unavailable: parent.on_unavailable,
        source: Source::Snapshot(id),
        layer: state.as_layer(id).expect("is ready"),
        places: vec![Turns(vec![COPYSET])],
        now_ms: 1,
        attributes: Default::default(),
    };
    state.apply(&Command::Snapshots(SnapshotCommand::Clone(clone))).expect("is cloned");

    for (damaged, health) in [(PLAIN, VolumeHealth::Damaged), (CODED, VolumeHealth::Healthy)] {
        lab.hear(sound(), block_of(damaged), &[]);
        assert_eq!(lab.health_of(VolumeId::new(3)), health);
    }
}

#[test]
fn a_restart_repairs_no_block() {
    let mut lab = CodedLab::apart();
    lab.hear(sound(), block_of(PLAIN), &[]);
    lab.lab.hear(1, Heartbeat { is_first: true, ..Heartbeat::default() }, lab.now);
    lab.hear(sound(), Damage::default(), &[]);
    assert_eq!(lab.health()[1], VolumeHealth::Damaged);

    let unsound = Unsound { is_complete: true, ..Unsound::default() };
    lab.lab.hear(1, Heartbeat { unsound, ..Heartbeat::default() }, lab.now);
    lab.hear(sound(), Damage::default(), &[]);
    assert_eq!(lab.health()[1], VolumeHealth::Healthy);
}

#[test]
fn coded_data_is_not_healthy_while_a_report_leaves_that_open() {
    let of_older_build = CodingReport { damaged_stripes: 1, ..sound() };
    let unlisted = CodingReport { unlisted: table().iter().take(1).collect(), ..sound() };
    for report in [of_older_build, unlisted] {
        let mut lab = CodedLab::apart();
        lab.hear(report, Damage::default(), &[]);
        assert_eq!(lab.health(), [VolumeHealth::Unknown, VolumeHealth::Healthy]);
    }
}

#[test]
fn a_failing_rebuild_and_space_that_waits_are_shown_beside_the_disk_that_is_down() {
    let mut lab = CodedLab::apart();
    let report = CodingReport {
        trouble: "a stripe needs chunkserver 3".into(),
        held_back_bytes: 1 << 20,
        held_back_by: vec![id(3)],
        ..sound()
    };
    lab.hear(report, Damage::default(), &[3]);
    lab.lab.says(lab.now, "a stripe needs chunkserver 3");
    lab.lab.says(lab.now, "cannot free 1 MiB of deleted stripes while chunkserver 3 is away");
}

#[test]
fn shards_that_fail_together_are_watched() {
    let told = |places, down: &[u32]| {
        let mut lab = CodedLab::new(places);
        lab.hear(sound(), Damage::default(), down);
        let kinds = lab.kinds().into_iter().filter(|kind| kind.starts_with("shards_on"));
        (lab.health()[0], Vec::from_iter(kinds).join(" "))
    };
    use VolumeHealth::{Degraded, Healthy, LastReplica};
    assert_eq!(told("1a 2a 3a 1b 2b 3b", &[]), (Healthy, String::new()));
    assert_eq!(told("1a 2a 3a 1b 2b 3b", &[6]), (Degraded, String::new()));
    assert_eq!(told("1a 2a 3a 1b 2b 1c", &[]), (LastReplica, "shards_on_one_host".into()));
    assert_eq!(told("1a 2a 3a 4a 5a 5a 6a", &[]), (Healthy, "shards_on_one_disk".into()));
    assert_eq!(told("1a 2a 3a 1a 2a 3a", &[6]), (LastReplica, String::new()));
}

#[test]
fn the_metadata_alone_tells_which_hosts_take_coded_data_with_them() {
    let mut state = CodedLab::new("1a 2a 3a 1b 2b 3b").lab.state;
    state.apply(&Command::Coding(CodingCommand::Exclude(PLAIN, true))).expect("is excluded");
    let count = |hosts: &[&str]| {
        let hosts = Vec::from_iter(hosts.iter().map(ToString::to_string));
        let ShardCount { without_shards, volumes, .. } = ShardCount::without(&state, &hosts);
        (without_shards, volumes)
    };
    assert_eq!(count(&["10.0.0.2"]), (0, None));
    assert_eq!(count(&["10.0.0.2", "10.0.0.3"]), (1, Some("coded".into())));
}
