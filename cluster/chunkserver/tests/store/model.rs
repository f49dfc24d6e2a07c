//! Three replicas get the same changes. Each logs, truncates, applies, keeps maps, makes
//! checkpoints, merges, purges, restarts and takes replica transfers at random times of its own. At
//! the same entry they must have the same content and digests.

use crate::change::{Change, Entry, chunk};
use crate::history::{CHUNKS, History};
use crate::replica::{COPYSET, Replica, STALE, with_a_replica};
use crate::{alone, runtime, seeded, until};
use rand::RngExt;
use rand::rngs::StdRng;
use spline_chunkserver::state_machine::command::Command;
use spline_raft::StateMachine;
use std::path::Path;
use std::time::Duration;

const STEPS: usize = 600;
const KEPT_MAX: usize = 3;

pub(crate) struct Model {
    history: History,
    pub(crate) replicas: Vec<Replica>,
    /// For each replica the last entry of which its slots may have data. After a restart or a
    /// replica transfer that is more than it has applied, and its chunks are a mixture until it has
    /// caught up.
    pub(crate) newest: [u64; 3],
    installed: usize,
    pub(crate) merges: u64,
}

fn changes(rng: &mut StdRng) -> Vec<Change> {
    (0..rng.random_range(1..5)).map(|_| Change::random(rng.random_range(0..CHUNKS), rng)).collect()
}

impl Model {
    pub(crate) async fn open(dirs: [&Path; 3]) -> Self {
        let replicas = futures_util::future::join_all(dirs.map(Replica::open)).await;
        Self { history: History::new(), replicas, newest: [0; 3], installed: 0, merges: 0 }
    }

    pub(crate) async fn step(&mut self, rng: &mut StdRng) {
        let who = rng.random_range(0..3);
        match rng.random_range(0..20) {
            0 => self.restart(who).await,
            1..4 => self.snapshot((who + rng.random_range(1..3)) % 3, who, rng).await,
            _ => self.work(who, rng).await,
        }
    }

    /// A step that can also happen while a replica transfer is under way.
    async fn work(&mut self, who: usize, rng: &mut StdRng) {
        let replica = &mut self.replicas[who];
        match rng.random_range(0..19) {
            0..3 => {
                changes(rng).into_iter().for_each(|change| self.history.commit(change));
                (0..rng.random_range(0..5)).for_each(|_| self.history.commit_with_eras(rng));
                self.history.send(replica, self.history.last()).await;
            }
            3 => replica.append(&changes(rng), STALE).await,
            4..9 => {
                let upto = replica.logged.min(replica.applied + rng.random_range(1..35));
                self.apply(who, upto).await;
            }
            9 => replica.begin_checkpoint(),
            10..13 => replica.checkpoint().await.expect("is durable"),
            13 | 14 => {
                self.history.check_log(replica);
                replica.purge(replica.checkpointed().saturating_sub(rng.random_range(0..3)));
            }
            15..18 => {
                let store = &replica.shared.store;
                let before = store.disk().merges.get();
                store.merge_slots(Duration::ZERO).await.expect("merges");
                self.merges += store.disk().merges.get() - before;
            }
            _ => {
                let store = &replica.shared.store;
                let living = store.get(chunk(rng.random_range(0..CHUNKS)));
                if let Some(living) = living.filter(|_| replica.applied >= self.newest[who]) {
                    replica.kept.push((replica.applied, store.fork(&living, living.key())));
                }
                self.drop_kept(who, rng.random_range(1..=KEPT_MAX));
            }
        }
    }

    async fn apply(&mut self, who: usize, upto: u64) {
        self.replicas[who].apply(upto).await;
        if upto >= self.newest[who] {
            self.newest[who] = upto;
            self.history.check_chunks(&self.replicas[who]);
        }
    }

    /// Checks the oldest kept maps and gives them up, until so many are `left`.
    fn drop_kept(&mut self, who: usize, left: usize) {
        let Replica { kept, shared, .. } = &mut self.replicas[who];
        for (index, chunk) in kept.drain(..kept.len().saturating_sub(left)) {
            self.history.check(index, &chunk);
            shared.store.drop_spare(&chunk);
        }
    }

    async fn restart(&mut self, who: usize) {
        let replica = self.replicas.remove(who);
        // No file names kept maps, so they end here.
        replica.kept.iter().for_each(|(index, chunk)| self.history.check(*index, chunk));
        let logged = replica.logged;
        self.replicas.insert(who, replica.restart().await);
        assert_eq!(self.replicas[who].logged, logged, "entries are lost");
    }

    /// Sends a replica transfer while both replicas go on. Some transfers are interrupted.
    async fn snapshot(&mut self, from: usize, to: usize, rng: &mut StdRng) {
        let (checkpoint, mut source) = self.replicas[from].source();
        let index = checkpoint.position.map_or(0, |position| position.index);
        // Raft installs no snapshot that the replica has passed.
        let is_wanted = |model: &Self| model.replicas[to].applied < index;
        if !is_wanted(self) {
            return;
        }

        let mut sink = self.replicas[to].machine.snapshot_sink().expect("a sink");
        for item in sink.begin(source.manifest().await.expect("lists")).await.expect("begins") {
            while rng.random() {
                self.work(if rng.random() { from } else { to }, rng).await;
            }
            if !is_wanted(self) || rng.random_ratio(1, 10) {
                return;
            }
            let data = match source.read(item).await {
                Err(error) if error.to_string().contains("its first snapshot") => return,
                data => data.expect("reads"),
            };
            sink.write(item, data).await.expect("writes");
        }
        sink.finish().await.expect("finishes");

        let replica = &mut self.replicas[to];
        replica.truncate();
        replica.machine.installed(checkpoint).await.expect("installs");
        replica.follow_checkpoint();
        self.newest[to] = self.newest[to].max(self.newest[from]);
        self.installed += 1;
    }

    /// Brings all replicas to the last entry. Once nothing else has names, only the slots of their
    /// chunks may be in use.
    pub(crate) async fn finish(mut self) -> History {
        // One more entry overtakes all interrupted transfers.
        self.history.commit(Change::write(0, 1, 1));
        let last = self.history.last();
        for who in 0..3 {
            self.replicas[who].checkpoint().await.expect("is durable");
            self.history.send(&mut self.replicas[who], last).await;
            self.apply(who, last).await;
            self.drop_kept(who, 0);
        }
        for mut replica in self.replicas {
            replica.checkpoint().await.expect("is durable");
            replica.purge(last);
            until("all merges", async || {
                let obstacle =
                    replica.shared.store.merge_slots(Duration::ZERO).await.expect("merges");
                replica.checkpoint().await.expect("is durable");
                obstacle.is_none() && !replica.shared.store.has_unmerged()
            })
            .await;
            for map in replica.shared.store.keys().into_iter().filter(|map| !map.is_kept()) {
                let store = &replica.shared.store;
                let is_split = store.get(map).is_some_and(|chunk| chunk.map().has_splits());
                assert!(
                    !is_split || store.keys_of(map.chunk).len() > 1,
                    "space_comes_back: map={map}"
                );
            }
            let needed: u64 = replica.shared.store.usage().iter().map(|(_, bytes)| bytes).sum();
            until("slots without a name to be free", async || {
                replica.slabs().usage().used == needed
            })
            .await;
            replica.stop();
        }
        self.history
    }
}

#[test]
fn three_replicas_have_equal_digests() {
    let (_alone, mut rng) = (alone(), seeded());
    let (mut entries, mut installed, mut merges) = (0, 0, 0);
    for _ in 0..spline_harness::rounds::rounds(2) {
        let dirs = [(); 3].map(|()| Replica::directory());
        runtime().block_on(async {
            let mut model = Model::open(dirs.each_ref().map(|dir| dir.path())).await;
            for _ in 0..STEPS {
                model.step(&mut rng).await;
            }
            installed += model.installed;
            merges += model.merges;
            entries += model.finish().await.last();
        });
    }
    println!("entries={entries} snapshots={installed} merges={merges}");
    assert!(installed > 0, "no raft snapshot was installed");
}

/// The receiver would lack the clone bitmap that the second write needs.
#[test]
fn a_replica_transfer_does_not_begin_before_the_deletion_of_a_clone() {
    let to_clone = |change: Change| {
        let mut command = change.command(COPYSET);
        command.view.layered = true;
        Entry { payload: change.payload, ..Command::Chunk(command).into() }
    };
    with_a_replica(async |mut replica| {
        let delete = Command::DeleteVolume(chunk(0).volume).into();
        replica
            .log(&[to_clone(Change::write(0, 4096, 1)), to_clone(Change::write(0, 512, 2)), delete])
            .await;
        replica.apply(1).await;
        replica.checkpoint().await.expect("is durable");
        replica.apply(3).await;
        assert_eq!(replica.source().0.position.map(|position| position.index), Some(3));
        replica.stop();
    });
}
