//! The committed changes of the model's copyset, and what a replica must have after each.

use crate::change::{Change, Entry, chunk, window, zeros};
use crate::replica::{Replica, STALE};
use crate::volume::Volume;
use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;
use spline_chunkserver::store::Chunk;
use std::cell::OnceCell;
use std::path::Path;
use std::rc::Rc;

pub(crate) const CHUNKS: usize = 3;

/// A chunk between two of its changes.
struct State {
    content: Bytes,
    /// That of the first replica that was checked.
    digest: OnceCell<u64>,
}

impl State {
    fn new(content: Bytes) -> Rc<Self> {
        Rc::new(Self { content, digest: OnceCell::new() })
    }
}

pub(crate) struct History {
    changes: Vec<Entry>,
    /// All chunks, by the last applied entry.
    states: Vec<[Rc<State>; CHUNKS]>,
    /// Likewise the volume that has snapshots.
    volumes: Vec<Volume>,
}

impl History {
    pub(crate) fn new() -> Self {
        Self {
            changes: Vec::new(),
            volumes: vec![Volume::first()],
            states: vec![std::array::from_fn(|_| State::new(zeros()))],
        }
    }

    pub(crate) fn last(&self) -> u64 {
        self.changes.len() as u64
    }

    pub(crate) fn commit(&mut self, change: Change) {
        let mut chunks = self.states[self.changes.len()].clone();
        chunks[change.chunk] = State::new(change.after(&chunks[change.chunk].content));
        self.states.push(chunks);
        self.volumes.push(self.volumes[self.changes.len()].clone());
        self.changes.push(change.into());
    }

    /// Commits a random entry for the volume that has snapshots.
    pub(crate) fn commit_with_eras(&mut self, rng: &mut StdRng) {
        let mut volume = self.volumes[self.changes.len()].clone();
        self.states.push(self.states[self.changes.len()].clone());
        self.changes.push(volume.step(rng));
        self.volumes.push(volume);
    }

    /// Gives a replica the entries that it lacks, up to this one.
    pub(crate) async fn send(&self, replica: &mut Replica, upto: u64) {
        replica
            .log(&self.changes[replica.logged as usize..upto.max(replica.logged) as usize])
            .await;
    }

    /// A leader must be able to send each entry as it was, whatever has happened to its parts
    /// since.
    pub(crate) fn check_log(&self, replica: &Replica) {
        for entry in replica.entries().iter().filter(|entry| entry.header != STALE) {
            let index = entry.index as usize;
            assert!(
                entry.command.payload == self.changes[index - 1].payload,
                "wrong entry: index={index}"
            );
        }
    }

    pub(crate) fn check_chunks(&self, replica: &Replica) {
        self.volumes[replica.applied as usize].check(&replica.shared).expect("is as its model");
        let store = &replica.shared.store;
        for id in (0..CHUNKS).map(chunk) {
            self.check(
                replica.applied,
                &store.get(id).unwrap_or_else(|| store.chunk(id, Default::default())),
            );
        }
    }

    /// Checks content and digest of a chunk that has all entries up to `index`.
    pub(crate) fn check(&self, index: u64, chunk: &Chunk) {
        let id = chunk.id();
        let state = &self.states[index as usize][id.index.get() as usize];
        let found = crate::wait(chunk.read(window())).expect("a chunk reads").concat();
        assert!(found == state.content, "wrong data: chunk={id} index={index}");
        let digest = crate::wait(chunk.summary()).expect("sums up").digest;
        assert_eq!(
            digest,
            *state.digest.get_or_init(|| digest),
            "digests differ: chunk={id} index={index}"
        );
    }

    /// Starts a replica after a power cut. It has acknowledged the entries up to `promised`, and
    /// its slots may have data of those up to `newest`.
    pub(crate) async fn recover(&self, dir: &Path, promised: u64, newest: u64, rng: &mut StdRng) {
        let mut replica = Replica::open(dir).await;
        assert!(
            replica.logged >= promised,
            "entries are lost: last={} promised={promised}",
            replica.logged
        );
        self.check_log(&replica);
        if rng.random_ratio(1, 3) {
            // The process ends before it has applied its whole log again.
            replica.apply(rng.random_range(replica.applied..=replica.logged)).await;
            replica.checkpoint().await.expect("is durable");
            replica = replica.restart().await;
        }
        self.send(&mut replica, newest).await;
        replica.apply(replica.logged).await;
        self.check_chunks(&replica);
        replica.stop();
    }
}
