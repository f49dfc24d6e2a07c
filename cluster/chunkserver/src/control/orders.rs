//! Executes the orders of the metadata server.

pub(super) mod eras;

use super::address_book::{Revision, resolve, save};
use super::heartbeat::{Heartbeat, Memory};
use super::messages::{Assignment, Digests, EraOrder, Operator, Orders};
use crate::blocking::blocking;
use crate::replica::copyset::{Copyset, chunkserver_of, node_of};
use crate::replica::registry::Standing;
use crate::state_machine::command::Command;
use bytes::Bytes;
use spline_raft::{Group, NodeId, RaftError, Role};
use spline_types::{CopysetId, ReplicaId, VolumeId};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// A removed replica is deleted once it has heard from no leader for this long. A leader that still
/// talks to it relies on it.
const UNHEARD_FOR: Duration = Duration::from_secs(10);
/// How often the revision of the metadata is saved if nothing else has changed.
const KEEP_EVERY: Duration = Duration::from_secs(10);
/// Copysets of which checkpoints are made at once on a full disk.
const RELIEVED_AT_ONCE: usize = 4;
/// A member without a vote is removed if so many heartbeats in a row do not name it. A single
/// answer may be older than the order that added it.
const FORSAKEN_BEATS: u32 = 5;

/// Kinds of work on a copyset. One of each kind runs at a time.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Work {
    /// A change of its members or its leader. It may take as long as the copy of a replica.
    Members,
    /// Work that frees disk space or avoids a full disk.
    Space,
    /// Orders about snapshots.
    Eras,
}

impl Heartbeat {
    pub(super) async fn carry_out(&self, memory: &mut Memory, orders: Orders, seen: Revision) {
        self.server.full.store(Arc::new(orders.full));
        memory.was_answered = true;
        let had = std::mem::replace(&mut memory.digests, orders.digests);
        // An older metadata server sends everything.
        let is_older = orders.digests == Digests::default();
        memory.usage.forget(|id| orders.usage_wanted.contains(id));
        if is_older || orders.digests.assignments != had.assignments {
            memory.assignments = orders.assignments.into();
        }
        if (is_older || orders.digests.book != had.book) && orders.book != memory.book {
            let places = orders.book.clone();
            let book =
                tokio::task::spawn_blocking(move || resolve(&places)).await.unwrap_or_default();
            self.server.book.store(Arc::new(book.clone()));
            self.copysets.host().set_addresses(book);
            memory.book = orders.book;
            memory.kept = None;
        }
        // The level is saved before anything is written in its versions, so that no older build
        // starts here afterwards.
        let level = &self.copysets.disk().level;
        if orders.level > level.get() {
            memory.kept = None;
        }
        let is_kept = |(kept, at): (Revision, Instant)| {
            kept == seen || (kept.history == seen.history && at.elapsed() < KEEP_EVERY)
        };
        if !memory.kept.is_some_and(is_kept) {
            let newest = orders.level.max(level.get());
            let (dir, book) = (self.data_dir.clone(), memory.book.clone());
            match blocking(move || save(&dir, seen, newest, &book)).await {
                Ok(()) => {
                    if newest > level.get() {
                        tracing::info!(level = %newest, "the cluster has a new level");
                        level.raise(newest);
                    }
                    memory.kept = Some((seen, Instant::now()));
                }
                Err(error) => {
                    tracing::warn!(%error, "could not save what the metadata server has told")
                }
            }
        }
        self.scrub.ask(orders.scrub);
        self.remove(memory, &orders.removed);
        self.copysets.retire_damaged().await;
        memory.absent.clear();
        for assignment in Arc::clone(&memory.assignments).iter() {
            self.assign(memory, assignment).await;
        }
        for (id, replica) in self.copysets.unlogged() {
            // The metadata server names only reported replicas as removed.
            memory.absent.entry(id).or_insert((replica, Standing::Lost));
            if let Err(error) =
                self.copysets.let_go(id, replica, orders.removed.contains(&(id, replica))).await
            {
                tracing::error!(
                    copyset = %id,
                    error = format!("{error:#}"),
                    "could not delete a replica whose log is damaged"
                );
            }
        }
        self.drop_forsaken(memory, &orders.operators);
        for operator in orders.operators {
            self.operate(memory, operator);
        }
        memory.reclaims.clear();
        for (copyset, volume) in orders.reclaims {
            memory.reclaims.entry(copyset).or_default().insert(volume);
            self.reclaim(memory, copyset, volume);
        }
        for (copyset, left) in memory.eras.left(orders.eras) {
            self.log_eras(memory, copyset, left);
        }
    }

    fn log_eras(&self, memory: &Memory, id: CopysetId, orders: Vec<EraOrder>) {
        let Some(copyset) = self.copysets.get(id) else { return };
        if !memory.busy.lock().expect("no panic under the lock").insert((id, Work::Eras)) {
            return;
        }
        let (busy, changed, done) =
            (Arc::clone(&memory.busy), Arc::clone(&memory.changed), Arc::clone(&memory.eras));
        self.tasks.spawn(async move {
            let is_done = done.carry_out(&copyset, orders).await;
            busy.lock().expect("no panic under the lock").remove(&(id, Work::Eras));
            if is_done {
                changed.notify_one();
            }
        });
    }

    async fn assign(&self, memory: &mut Memory, assignment: &Assignment) {
        let Assignment { id, replica, joins, .. } = *assignment;
        let copyset = match self.copysets.get(id) {
            Some(copyset) if copyset.group().node() == node_of(replica) => copyset,
            // Another replica of this copyset is here. If the assigned one joins, the other is
            // removed first. If the assigned one is a member already, it was here and is lost.
            Some(_) if joins => return,
            Some(_) => {
                memory.absent.insert(id, (replica, Standing::Lost));
                return;
            }
            // The previous replica is being deleted.
            None if memory
                .busy
                .lock()
                .expect("no panic under the lock")
                .contains(&(id, Work::Members)) =>
            {
                return;
            }
            None => match self.create(assignment).await {
                Ok(Ok(copyset)) => copyset,
                Ok(Err(standing)) => {
                    memory.absent.insert(id, (replica, standing));
                    return;
                }
                Err(error) => {
                    let error = format!("{error:#}");
                    memory.absent.insert(id, (replica, Standing::Stopped));
                    return tracing::error!(
                        copyset = %id, error, "assigned replica could not be created"
                    );
                }
            },
        };
        copyset.tell_members(&assignment.members);
        let first = assignment.members.first() == Some(&replica);
        if assignment.bootstrap && first && copyset.group().status().voters.is_empty() {
            let members: Vec<_> = assignment.members.iter().copied().map(node_of).collect();
            self.change(memory, id, Work::Members, "bootstrap", move |group: Group| async move {
                group.bootstrap(&members).await
            });
        }
    }

    /// Creates an empty replica if its id was never here, and if it is being added or is one of the
    /// copyset's first replicas. Any other missing replica has lost what it had promised. It is
    /// reported as lost, and then replaced under another id.
    async fn create(
        &self,
        assignment: &Assignment,
    ) -> anyhow::Result<Result<Arc<Copyset>, Standing>> {
        let Assignment { id, replica, joins, .. } = *assignment;
        match self.copysets.standing(id, replica) {
            Standing::New if joins || replica.number() == 0 => {
                self.copysets.create(id, replica).await.map(Ok)
            }
            Standing::Stopped => Ok(Err(Standing::Stopped)),
            Standing::Unlogged => Ok(Err(Standing::Lost)),
            Standing::New | Standing::Lost => {
                tracing::error!(copyset = %id, %replica, "replica is lost, it will be replaced");
                self.copysets.forget(id, replica.number()).await?;
                Ok(Err(Standing::Lost))
            }
        }
    }

    /// Deletes replicas that are no longer members. A replica that no order names is kept, because
    /// the metadata server may not know it.
    fn remove(&self, memory: &mut Memory, removed: &[(CopysetId, ReplicaId)]) {
        let now = Instant::now();
        memory.removed.retain(|id, _| removed.iter().any(|(removed, _)| removed == id));
        for (id, replica) in removed.iter().copied() {
            let Some(copyset) = self.copysets.get(id) else { continue };
            if copyset.group().node() != node_of(replica) || copyset.group().is_in_touch() {
                memory.removed.remove(&id);
                continue;
            }
            let unheard_since = *memory.removed.entry(id).or_insert(now);
            if now.duration_since(unheard_since) < UNHEARD_FOR
                || !memory.busy.lock().expect("no panic under the lock").insert((id, Work::Members))
            {
                continue;
            }
            let copysets = Arc::clone(&self.copysets);
            let busy = Arc::clone(&memory.busy);
            self.tasks.spawn(async move {
                match copysets.remove(id).await {
                    Ok(()) => tracing::info!(
                        copyset = %id, %replica, "replica deleted, it is no longer a member"
                    ),
                    Err(error) => {
                        tracing::error!(
                            copyset = %id,
                            error = format!("{error:#}"),
                            "could not delete a replica"
                        );
                    }
                }
                busy.lock().expect("no panic under the lock").remove(&(id, Work::Members));
            });
        }
    }

    /// Removes members without a vote that no order adds any more: the replacement was given up,
    /// perhaps while another replica led. Completes changes of voters that such a leader left half
    /// done.
    fn drop_forsaken(&self, memory: &mut Memory, operators: &[Operator]) {
        let mut forsaken = HashMap::new();
        for (id, copyset) in self.copysets.all() {
            let status = copyset.group().status();
            if status.role != Role::Leader {
                continue;
            }
            if status.is_joint {
                self.change(
                    memory,
                    id,
                    Work::Members,
                    "complete a change",
                    |group: Group| async move { group.change_members(&[], &[]).await },
                );
                continue;
            }
            let is_ordered = |learner: &NodeId| {
                operators.iter().any(|operator| match operator {
                    Operator::ChangeMembers { copyset, add, .. } => {
                        *copyset == id && add.iter().any(|new| node_of(*new) == *learner)
                    }
                    Operator::Transfer { .. } => false,
                })
            };
            let mut due = Vec::new();
            for learner in status.learners.into_iter().filter(|learner| !is_ordered(learner)) {
                let beats = memory.forsaken.get(&(id, learner)).map_or(1, |beats| beats + 1);
                forsaken.insert((id, learner), beats);
                if beats.is_multiple_of(FORSAKEN_BEATS) {
                    due.push(learner);
                }
            }
            if due.is_empty() {
                continue;
            }
            let group = copyset.group().clone();
            // Runs beside other changes of the copyset, because a change that adds such a member
            // waits until it is removed.
            self.tasks.spawn(async move {
                match group.change_members(&[], &due).await {
                    Ok(()) => {
                        tracing::info!(
                            copyset = %id,
                            learners = ?due,
                            "unneeded members without a vote removed"
                        );
                    }
                    Err(error) => {
                        tracing::warn!(
                            copyset = %id, %error, "members without a vote could not be removed yet"
                        );
                    }
                }
            });
        }
        memory.forsaken = forsaken;
    }

    fn operate(&self, memory: &Memory, operator: Operator) {
        match operator {
            Operator::ChangeMembers { copyset, add, remove } => {
                let [add, remove] =
                    [add, remove].map(|ids| ids.into_iter().map(node_of).collect::<Vec<_>>());
                self.change(
                    memory,
                    copyset,
                    Work::Members,
                    "change members",
                    move |group: Group| async move { group.change_members(&add, &remove).await },
                );
            }
            Operator::Transfer { copyset, to } => {
                self.change(
                    memory,
                    copyset,
                    Work::Members,
                    "transfer leader",
                    move |group: Group| async move {
                        let status = group.status();
                        let member = status
                            .voters
                            .into_iter()
                            .filter(|voter| chunkserver_of(*voter) == to)
                            .max();
                        match member {
                            Some(member) => group.transfer_leadership(member).await,
                            None => Err(RaftError::Refused(format!(
                                "no member there: chunkserver={to}"
                            ))),
                        }
                    },
                );
            }
        }
    }

    fn reclaim(&self, memory: &Memory, id: CopysetId, volume: VolumeId) {
        let Some(copyset) = self.copysets.get(id) else { return };
        let gone =
            copyset.shared().fence.read().expect("no panic under the lock").is_deleted(volume);
        if gone || !memory.busy.lock().expect("no panic under the lock").insert((id, Work::Space)) {
            return;
        }
        let busy = Arc::clone(&memory.busy);
        self.tasks.spawn(async move {
            if let Err(fault) = copyset.propose(Command::DeleteVolume(volume), Bytes::new()).await {
                tracing::info!(
                    copyset = %id, %volume, %fault, "could not remove a deleted volume yet"
                );
            }
            busy.lock().expect("no panic under the lock").remove(&(id, Work::Space));
        });
    }

    /// Runs `work` on a copyset's group, unless other work of that kind is under way.
    fn change<F>(
        &self,
        memory: &Memory,
        id: CopysetId,
        kind: Work,
        what: &'static str,
        work: impl FnOnce(Group) -> F + Send + 'static,
    ) where
        F: Future<Output = Result<(), RaftError>> + Send + 'static,
    {
        let Some(copyset) = self.copysets.get(id) else { return };
        if !memory.busy.lock().expect("no panic under the lock").insert((id, kind)) {
            return;
        }
        let busy = Arc::clone(&memory.busy);
        let changed = Arc::clone(&memory.changed);
        self.tasks.spawn(async move {
            let outcome = work(copyset.group().clone()).await;
            match &outcome {
                Ok(()) => tracing::info!(copyset = %id, what, "copyset changed"),
                Err(error) => {
                    tracing::warn!(copyset = %id, what, %error, "copyset could not be changed yet")
                }
            }
            busy.lock().expect("no panic under the lock").remove(&(id, kind));
            if outcome.is_ok() && kind == Work::Members {
                changed.notify_one();
            }
        });
    }

    /// If an entry here waits for disk space, clients of this leader wait too. So a replica that
    /// has room is asked to lead.
    pub(super) fn step_aside(&self, memory: &Memory) {
        let full = self.server.full.load_full();
        for (id, copyset) in self.copysets.all() {
            if !copyset.shared().starved.load(Ordering::Acquire) {
                continue;
            }
            if copyset.group().status().role == Role::Leader {
                let me = self.id;
                let full = Arc::clone(&full);
                self.change(
                    memory,
                    id,
                    Work::Space,
                    "step aside, the disk is full",
                    move |_| async move {
                        copyset.hand_on_for_room(|id| id != me && !full.contains(&id)).await
                    },
                );
            }
        }
    }

    /// Makes checkpoints of some copysets, in turn, if changes wait for slots that only checkpoints
    /// free.
    pub(super) fn relieve(&self, memory: &mut Memory) {
        self.copysets.disk().keep_files();
        if !self.copysets.disk().slabs.needs_checkpoints() {
            return;
        }
        let all = self.copysets.all();
        let after =
            |(id, _): &&(CopysetId, Arc<Copyset>)| memory.relieved.is_none_or(|last| *id > last);
        let (later, before): (Vec<_>, Vec<_>) = all.iter().partition(after);
        let next: Vec<_> =
            later.into_iter().chain(before).map(|(id, _)| *id).take(RELIEVED_AT_ONCE).collect();
        for id in next {
            memory.relieved = Some(id);
            self.change(memory, id, Work::Space, "checkpoint", move |group: Group| async move {
                group.checkpoint().await
            });
        }
    }
}
