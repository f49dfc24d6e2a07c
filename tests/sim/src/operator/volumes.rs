//! The volumes that exist, each with its guest, and the steps that move them between gateways.

mod local_reads;

use super::calls::{Calls, is_for_space};
use super::tenants;
use crate::cluster::{Node, Role};
use crate::faults::Fault;
use crate::guest::{Guest, Order};
use crate::ownership::Account;
use crate::plan::{any, chance};
use crate::sectors::{SLOTS, VOLUME_BYTES, Value};
use crate::volume::{HEALTHY_IS_READABLE, Volume};
use crate::{coverage, faults, trace};
use spline_admin::Error;
use spline_admin::states::Verdict;
use spline_admin::volumes::{Attributes, Filter, SnapshotDisposal, VolumeSpec};
use spline_gateway::{OpenMode, OpenOptions};
use spline_types::{ByteSize, VolumeName};
use std::rc::Rc;
use std::time::Duration;

const VOLUMES_MAX: usize = 3;
/// The share of encrypted volumes after the first, in a run that has a key.
const ENCRYPTED_SHARE: f64 = 0.6;
/// For 250 ms after a migration, its source may still read a clone's layers.
const LAYER_TRUST: Duration = Duration::from_millis(300);

pub(super) struct Volumes {
    calls: Rc<Calls>,
    /// Each with the guest that has it, or had it last.
    all: Vec<(Rc<Volume>, Rc<Guest>)>,
}

impl Volumes {
    pub(super) fn new(calls: &Rc<Calls>) -> Self {
        Self { calls: Rc::clone(calls), all: Vec::new() }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = Rc<Volume>> {
        self.all.iter().map(|(volume, _)| Rc::clone(volume))
    }

    pub(super) fn has_room(&self) -> bool {
        self.all.len() < VOLUMES_MAX
    }

    fn start_guest(
        &self,
        volume: &Rc<Volume>,
        options: OpenOptions,
        not_on: Option<&Node>,
    ) -> Rc<Guest> {
        let Calls { cluster, progress, .. } = &*self.calls;
        let hosts = cluster.with_role(Role::Gateway).filter(|node| node.may_open(&volume.name));
        let node = any(hosts.filter(|node| not_on.is_none_or(|other| other.host != node.host)));
        let guest = Guest::start(
            cluster,
            node.expect("several hosts"),
            volume,
            self.calls.unique("guest"),
            options,
        );
        progress.guests.borrow_mut().push(Rc::clone(&guest));
        guest
    }

    /// Notes a volume that has been made, and starts a guest on it.
    pub(super) fn add(&mut self, name: VolumeName, content: Option<Vec<Value>>) {
        self.calls.cluster.ownership.add(Account::DefaultPool, &name, SLOTS);
        self.resume(Rc::new(Volume::new(name, content)));
    }

    /// Likewise for one that may have a history.
    pub(super) fn resume(&mut self, volume: Rc<Volume>) {
        let guest = self.start_guest(&volume, OpenOptions::default(), None);
        self.all.push((volume, guest));
    }

    /// Starts a guest on each volume that has none.
    pub(super) fn replace_lost_guests(&mut self) {
        for at in 0..self.all.len() {
            if self.all[at].1.has_ended.get() {
                self.all[at].1 = self.start_guest(&self.all[at].0, OpenOptions::default(), None);
            }
        }
    }

    /// Ends the guest of a volume, which first reads all of it.
    pub(super) async fn close(&self, volume: &Volume) {
        self.close_with(volume, Order::Close).await;
    }

    /// The same with any order that ends a guest.
    pub(super) async fn close_with(&self, volume: &Volume, order: Order) {
        for (_, guest) in self.all.iter().filter(|(it, _)| it.name == volume.name) {
            self.end(guest, order).await;
        }
    }

    async fn end(&self, guest: &Guest, order: Order) {
        guest.order.send_replace(order);
        self.calls.until(&format!("end {}", guest.name), || guest.has_ended.get()).await;
    }

    /// Ends all guests with an order, and checks their histories.
    pub(super) async fn end_all(&self, order: Order) {
        futures_util::future::join_all(self.all.iter().map(|(_, guest)| self.end(guest, order)))
            .await;
        self.all().for_each(|volume| volume.check());
    }

    /// The same, with new guests for the volumes that have none. Those make no other requests.
    pub(super) async fn reopen_and_end_all(&mut self, order: Order) {
        self.replace_lost_guests();
        self.end_all(order).await;
    }

    pub(super) async fn create(&mut self) -> bool {
        if !self.has_room() {
            return false;
        }

        let has_key = self.calls.cluster.plan.encrypts;
        let encrypt = has_key && (self.all.is_empty() || chance(ENCRYPTED_SHARE));
        let owner = tenants::any_owner(&self.calls, encrypt);
        let name = self.create_empty(&format!("{owner}volume"), encrypt).await;
        if encrypt {
            let get = async || self.calls.mds.get(&name).await;
            let found = self.calls.persist(&format!("find the key of {name}"), get).await;
            coverage::add("volume.encrypted", u64::from(!found.key.is_empty()));
        }
        self.add(name, None);
        true
    }

    pub(super) async fn create_empty(&self, prefix: &str, encrypt: bool) -> VolumeName {
        let (calls, name) = (&self.calls, self.calls.new_name(prefix));
        let attributes = Attributes { encrypt, ..super::pools::any_attributes(calls) };
        let create = async || self.try_create(&name, &attributes).await;
        calls.persist(&format!("create {name}"), create).await;
        name
    }

    pub(super) async fn try_create(
        &self,
        name: &VolumeName,
        attributes: &Attributes,
    ) -> Result<(), Error> {
        let spec = VolumeSpec {
            attributes: attributes.clone(),
            on_unavailable: Some(self.calls.cluster.plan.on_unavailable),
            ..VolumeSpec::of_size(ByteSize(VOLUME_BYTES))
        };
        match self.calls.mds.create(name, &spec).await {
            Err(Error::AlreadyExists(_)) => Ok(()),
            made => made.map(drop),
        }
    }

    /// A volume that may be deleted, because it is not the last one.
    pub(super) fn any_spare(&self) -> Option<Rc<Volume>> {
        any(self.all()).filter(|_| self.all.len() > 1)
    }

    pub(super) async fn delete(&mut self, volume: &Volume) {
        self.close(volume).await;
        volume.check();
        self.calls
            .persist(&format!("delete {}", volume.name), async || self.remove(&volume.name).await)
            .await;
        self.all.retain(|(it, _)| it.name != volume.name);
    }

    pub(super) async fn remove(&self, name: &VolumeName) -> Result<(), Error> {
        match self.calls.mds.delete(name, true, Some(SnapshotDisposal::Delete), false).await {
            Err(Error::NotFound(_)) => Ok(()),
            deleted => deleted.map(drop),
        }
    }

    /// Deletes whatever the cluster has. A call that was given up may have made more than is known.
    pub(super) async fn delete_all(&self) {
        let delete = async || {
            for volume in self.calls.mds.list(&Filter::default()).await? {
                self.remove(&volume.name.parse().expect("a valid name")).await?;
            }
            Ok::<_, Error>(())
        };
        self.calls.persist("delete all volumes", delete).await;
    }

    /// A volume whose guest has opened it, and still runs.
    fn any_served(&self) -> Option<usize> {
        let is_served = |guest: &Guest| guest.has_opened.get() && !guest.has_ended.get();
        any((0..self.all.len()).filter(|at| is_served(&self.all[*at].1)))
    }

    /// Gives a volume to a guest on another host, and returns when that has it.
    async fn hand_over(&mut self, at: usize, mode: OpenMode) {
        let new = self.start_successor(at, OpenOptions { mode, ..OpenOptions::default() });
        self.wait_for_successor(at, new).await;
    }

    fn start_successor(&self, at: usize, options: OpenOptions) -> Rc<Guest> {
        let (volume, old) = &self.all[at];
        old.is_replaced.set(true);
        self.start_guest(volume, options, Some(&old.node))
    }

    async fn wait_for_successor(&mut self, at: usize, new: Rc<Guest>) {
        let what = format!("open {}", self.all[at].0.name);
        self.calls.until(&what, || new.has_opened.get() || new.has_ended.get()).await;
        self.all[at].1 = new;
    }

    pub(super) async fn migrate(&mut self) -> bool {
        let Some(at) = self.stop_any_source().await else { return false };
        self.finish_migration(at).await
    }

    /// Ends the writes of a guest. It goes on reading, unless [`LAYER_TRUST`] would let it read
    /// stale data.
    async fn stop_any_source(&self) -> Option<usize> {
        let at = self.any_served()?;
        let (volume, source) = &self.all[at];
        source.order.send_replace(if volume.is_layered { Order::Stop } else { Order::Read });
        self.calls
            .until(&format!("stop {}", source.name), || {
                source.is_stopped.get() || source.has_ended.get()
            })
            .await;
        Some(at)
    }

    async fn finish_migration(&mut self, at: usize) -> bool {
        let source = Rc::clone(&self.all[at].1);
        self.hand_over(at, OpenMode::Wait).await;

        tokio::time::sleep(LAYER_TRUST).await;
        self.see_fenced(&source, at).await
    }

    pub(super) async fn fail_over(&mut self) -> bool {
        let Some(at) = self.any_served() else { return false };
        let old = Rc::clone(&self.all[at].1);
        let servers = self.calls.cluster.with_role(Role::Mds);
        let heal = faults::cut(servers.map(|server| (old.node.machine, server.machine)).collect());
        let restarts_nebd = self.calls.cluster.plan.faults.contains(&Fault::RestartNebd);
        if restarts_nebd {
            old.node.are_nebds_down.send_replace(true);
        }
        self.hand_over(at, OpenMode::Alone).await;

        heal();
        if restarts_nebd {
            // Now no lease protects the newer data.
            self.end(&self.all[at].1, Order::Close).await;
            old.node.are_nebds_down.send_replace(false);
        }
        self.see_fenced(&old, at).await
    }

    /// Lets a guest go on that has been replaced, until it is refused. Returns whether it has been.
    async fn see_fenced(&self, old: &Guest, at: usize) -> bool {
        let is_replaced = self.all[at].1.has_opened.get();
        old.order.send_replace(if is_replaced { Order::Run } else { Order::Close });
        self.calls.until(&format!("fence {}", old.name), || old.has_ended.get()).await;
        is_replaced
    }

    pub(super) async fn wait_until_opened(&self) {
        let has_opened = |guest: &Guest| guest.has_opened.get() || guest.has_ended.get();
        self.calls.until("open all", || self.all.iter().all(|it| has_opened(&it.1))).await;
    }

    /// Lets the guests that run lose their sessions, until [`Self::take_verdicts`]. Returns them.
    pub(super) fn expect_losses(&self) -> Vec<Rc<Guest>> {
        let guests = self.all.iter().map(|(_, guest)| Rc::clone(guest));
        let running = Vec::from_iter(guests.filter(|guest| !guest.has_ended.get()));
        running.iter().for_each(|guest| guest.is_replaced.set(true));
        running
    }

    /// The guest of an intact volume must go on. Another volume gets a new guest, and its history
    /// must be right outside of the ranges that are reported.
    pub(super) async fn take_verdicts(&mut self, running: &[Rc<Guest>]) {
        let calls = &self.calls;
        calls.cluster.unreadable_breaks.set(HEALTHY_IS_READABLE);
        for (volume, guest) in &self.all {
            let name = &volume.name;
            let ask = async || calls.mds.losses(name).await;
            let losses = calls.persist(&format!("ask what {name} has lost"), ask).await;
            trace::event(format_args!("{name}: {losses:?}"));

            if losses.verdict == Verdict::Intact || losses.accepted {
                coverage::add("verdict.intact", 1);
                guest.is_replaced.set(false);
                if guest.has_ended.get() && running.iter().any(|it| Rc::ptr_eq(it, guest)) {
                    trace::violation("availability", format!("{name} is intact, but was closed"));
                }
                continue;
            }

            coverage::add(&format!("verdict.{}", losses.verdict), 1);
            losses.ranges.iter().for_each(|it| volume.lose(it.offset..it.offset + it.length));
            calls.until(&format!("fence {}", guest.name), || guest.has_ended.get()).await;
            let accept = async || calls.mds.accept_volume_loss(name).await;
            calls.persist(&format!("accept the loss of {name}"), accept).await;
        }
        self.replace_lost_guests();
    }

    /// Begins a flatten, and does not wait for its end.
    pub(super) async fn flatten(&self) -> bool {
        let Some(volume) = any(self.all()) else { return false };
        let flatten = async || match self.calls.mds.flatten(&volume.name).await {
            // As the refusal advises. A new metadata leader overrates what a backup holds.
            Err(error) if is_for_space(&error) => {
                self.calls.mds.flatten_with(&volume.name, true).await
            }
            begun => begun,
        };
        self.calls.persist(&format!("flatten {}", volume.name), flatten).await.is_some()
    }
}
