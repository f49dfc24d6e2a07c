//! Asks a backup store through a worker, and finds backups that way. The store alone knows which
//! backups there are.

use super::Tasks;
use crate::ops::soft_state::store_query::{Addressee, Question, Reply, StoredBackup};
use crate::ops::soft_state::worker_registry::QUESTION_SILENCE;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use spline_metadata::MetaState;
use spline_metadata::record::tasks::{Address, Location};
use spline_metadata::refusal::Refusal;
use spline_types::VolumeId;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Enough to list the backups of some thousand volumes.
const ANSWER_LIMIT: Duration = Duration::from_secs(60);
/// How often a question that waits checks whether an answer can still come.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How long a question waits for a store that no worker sees. One that was just mounted is reported
/// sooner.
const UNSEEN_LIMIT: Duration = Duration::from_secs(5);
/// How long a search that has found a backup waits for the other stores. One of them may hang.
const COPIES_LIMIT: Duration = Duration::from_secs(10);
/// Longest id of a cluster in a store, bytes.
const CLUSTER_MAX: usize = 64;
/// Digits of a backup's id.
const ID_DIGITS: usize = 16;

impl Question {
    /// Refuses a listing with backups that were not asked for, or with one twice. The leader
    /// deletes and restores by what is listed.
    fn check(&self, reply: &Reply, store: &str) -> Result<(), Refusal> {
        let mut seen = BTreeSet::new();
        for StoredBackup { address: Address { cluster, volume, id, .. }, .. } in &reply.backups {
            let is_asked = match self {
                Self::ListAll => true,
                Self::ListVolume(of_cluster, of_volume) => {
                    (cluster, volume) == (of_cluster, of_volume)
                }
                Self::Find(wanted) => id == wanted,
                Self::Test(_)
                | Self::Look
                | Self::Compare(_)
                | Self::Delete(_)
                | Self::Pin(..)
                | Self::PinIfWritable(..)
                | Self::Unpin(..) => return Ok(()),
            };
            if !(is_asked
                && is_id(id)
                && cluster.len() <= CLUSTER_MAX
                && seen.insert((cluster, volume, id)))
            {
                return Err(Refusal::precondition(format!(
                    "a worker has listed a backup that was not asked for, check the workers that \
                     `spline task ls` shows: store={store} backup={:?}",
                    super::clipped(&format!("{cluster}/{volume}/{id}"))
                )));
            }
        }
        Ok(())
    }
}

impl Tasks {
    pub(super) async fn ask_at(
        &self,
        store: Location,
        question: Question,
    ) -> Result<Reply, Refusal> {
        self.ask_worker(Addressee::Any, &store, question).await
    }

    pub(super) async fn ask_worker(
        &self,
        addressee: Addressee,
        store: &Location,
        question: Question,
    ) -> Result<Reply, Refusal> {
        let (name, began) = (store.name.clone(), Instant::now());
        let mut reply =
            self.context.worker_registry().ask(store.clone(), question.clone(), addressee)?;
        self.news.notify_waiters();

        while began.elapsed() < ANSWER_LIMIT {
            if let Ok(answer) = tokio::time::timeout(LOOK_EVERY, &mut reply).await {
                let answer = answer
                    .map_err(|_| Refusal::internal("a question to a worker was dropped"))??;
                return question.check(&answer, &name).map(|()| answer);
            }
            self.context.meta_log.read(|_| ()).await?;
            if self.is_over() {
                return Err(Refusal::unavailable(
                    "the lead of the metadata was interrupted, try again",
                ));
            }
            // A worker that is just being started gets time to call.
            if began.elapsed() >= QUESTION_SILENCE
                && self.context.worker_registry().is_missing(Instant::now())
            {
                return Err(no_worker(&name));
            }
            if let Some(why) = self.why_unanswered(addressee, store, began.elapsed()) {
                return Err(Refusal::precondition(why));
            }
        }
        Err(Refusal::precondition(format!(
            "the store has not answered in time, see the log of spline-worker: store={name} \
             limit={ANSWER_LIMIT:?}"
        )))
    }

    /// Why no worker will take a question, although some live.
    fn why_unanswered(
        &self,
        addressee: Addressee,
        store: &Location,
        waited: Duration,
    ) -> Option<String> {
        let (workers, now) = (self.context.worker_registry(), Instant::now());
        match addressee {
            Addressee::Any if waited >= UNSEEN_LIMIT => workers.why_withheld(store, now),
            Addressee::Worker(id) if !workers.is_calling(id, now) => Some(format!(
                "a worker has fallen silent, see `spline task ls` and try again: store={}",
                store.name
            )),
            _ => None,
        }
    }

    pub(super) async fn ask(&self, store: &str, question: Question) -> Result<Reply, Refusal> {
        match &question {
            Question::Delete(backup) => {
                self.delete_pinned(self.writable_store(store).await?, backup).await
            }
            Question::Unpin(..) => self.ask_at(self.writable_store(store).await?, question).await,
            _ => self.ask_at(self.store(store).await?, question).await,
        }
    }

    /// The backups that a question lists, without those that are not done as tasks: they may still
    /// be deleted unasked.
    pub(super) async fn listed(
        &self,
        store: &str,
        question: Question,
    ) -> Result<Vec<StoredBackup>, Refusal> {
        let unsettled =
            || self.context.meta_log.read(|state| state.task_table().unsettled_backups());
        let before = unsettled().await?;
        let mut backups = self.ask(store, question).await?.backups;
        let after = unsettled().await?;
        backups.retain(|backup| {
            !before.contains(&backup.address.id) && !after.contains(&backup.address.id)
        });
        backups.iter_mut().for_each(|backup| store.clone_into(&mut backup.address.store));
        Ok(backups)
    }

    /// The backups of a volume of this cluster that are not deleted, in the order of their cuts.
    pub(super) async fn backups_of(
        &self,
        store: &str,
        volume: VolumeId,
    ) -> Result<Vec<StoredBackup>, Refusal> {
        let mut backups = self.listed(store, Question::ListVolume(self.cluster(), volume)).await?;
        backups.retain(|backup| !backup.deleted);
        backups.sort_by_key(|backup| backup.era);
        Ok(backups)
    }

    /// The backups in a store of the volumes that have or had a name, the oldest first. An empty
    /// text stands for all. If the list may be `partial`, and any store answers, it comes with the
    /// failures of the others.
    pub(crate) async fn backups(
        &self,
        store: &str,
        volume: &str,
        partial: bool,
    ) -> Result<(Vec<StoredBackup>, Vec<Refusal>), Refusal> {
        let stores = self.stores_meant(store).await?;
        let (mut backups, mut failures) = (Vec::new(), Vec::new());
        for answer in
            join_all(stores.iter().map(|store| self.listed(store, Question::ListAll))).await
        {
            match answer {
                Ok(listed) => backups.extend(listed),
                Err(refusal) if partial && failures.len() + 1 < stores.len() => {
                    failures.push(refusal)
                }
                Err(refusal) => return Err(refusal),
            }
        }

        let cluster = self.cluster();
        let id =
            self.context.meta_log.peek(|state| Some(state.volume_named(&volume.parse().ok()?)?.id));
        let is_own = |address: &Address| address.cluster == cluster && Some(address.volume) == id;
        backups.retain(|backup| {
            volume.is_empty() || backup.volume == volume || is_own(&backup.address)
        });
        backups.sort_by_key(|backup| (backup.created_ms, backup.address.volume, backup.era));
        Ok((backups, failures))
    }

    /// Looks for the copies of a backup, until one `is_enough`. A store that fails matters only if
    /// no other has a copy.
    pub(crate) async fn find(
        &self,
        store: &str,
        id: &str,
        is_enough: impl Fn(&StoredBackup) -> bool,
    ) -> Result<Vec<StoredBackup>, Refusal> {
        if !is_id(id) {
            return Err(Refusal::invalid(format!(
                "not the id of a backup: value={:?}; use the {ID_DIGITS} hex digits that `spline \
                 backup ls` shows",
                super::clipped(id)
            )));
        }

        let making = |state: &MetaState| {
            Some(state.task_table().backups().find(|(_, backup)| backup.address.id == id)?.0)
        };
        if let Some(task) = self.context.meta_log.read(making).await? {
            return Err(Refusal::in_use(format!(
                "the backup is still being made: run `spline task wait {task}` or `spline task \
                 cancel {task}`: backup={id}"
            )));
        }

        let stores = self.stores_meant(store).await?;
        let mut answers: FuturesUnordered<_> =
            stores.iter().map(|store| self.listed(store, Question::Find(id.to_owned()))).collect();

        let (mut copies, mut failure) = (Vec::new(), None);
        loop {
            let next = if copies.is_empty() {
                answers.next().await
            } else {
                tokio::time::timeout(COPIES_LIMIT, answers.next()).await.unwrap_or(None)
            };
            let Some(answer) = next else { break };
            match answer.map(|backups| backups.into_iter().find(|backup| backup.address.id == id)) {
                Ok(Some(copy)) if is_enough(&copy) => return Ok(vec![copy]),
                Ok(copy) => copies.extend(copy),
                Err(refusal) => failure = Some(refusal),
            }
        }
        failure.filter(|_| copies.is_empty()).map_or(Ok(copies), Err)
    }

    /// A copy of a backup that is not deleted; a sound one, if there is any.
    pub(super) async fn existing(&self, store: &str, id: &str) -> Result<StoredBackup, Refusal> {
        let copies = self.find(store, id, |copy| !copy.deleted && copy.is_sound()).await?;
        copies
            .into_iter()
            .filter(|copy| !copy.deleted)
            .min_by_key(|copy| copy.damaged_objects)
            .ok_or_else(|| {
                Refusal::not_found(format!(
                    "no such backup, see `spline backup ls` and `spline backup store ls`: \
                     backup={id}"
                ))
            })
    }

    async fn stores_meant(&self, store: &str) -> Result<Vec<String>, Refusal> {
        let all = |state: &MetaState| {
            state.task_table().stores().map(|store| store.location.name.clone()).collect()
        };
        match store {
            "" => self.context.meta_log.read(all).await,
            store => Ok(vec![store.to_owned()]),
        }
    }
}

pub(super) fn no_worker(store: &str) -> Refusal {
    Refusal::precondition(format!(
        "no worker runs, and only workers reach backup stores: start spline-worker: store={store}"
    ))
}

fn is_id(text: &str) -> bool {
    text.len() == ID_DIGITS && text.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
}

/// A new id for a backup or a pin.
pub(super) fn random_id() -> String {
    format!("{:0ID_DIGITS$x}", rand::random::<u64>())
}
