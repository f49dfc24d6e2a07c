//! Steps that let a guest read on from its follower, while that lacks what the leader has. Random
//! faults rarely come at the right moment, because a grant lasts only 250 ms.

use super::Volumes;
use crate::cluster::{Node, Role, direct};
use crate::faults::{self, Fault};
use crate::guest::Order;
use crate::kernel::{self, HostId};
use crate::operator::servers::Servers;
use crate::plan::{FAIL_AFTER, chance, draw, one_of};
use crate::trace;
use spline_gateway::OpenOptions;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// For so long after a write, reads of its sectors go to the leader. They would tell a source that
/// it is fenced, or hang while it is cut off.
const LISTED_FOR: Duration = Duration::from_secs(1);
/// How long the machine of a guest is disturbed: longer than a takeover takes.
const DISTURBANCE: Duration = Duration::from_secs(2);
/// Longer than a forced open waits for a copyset.
const SILENCE: Duration = Duration::from_secs(6);
/// Time for a guest to see an order.
const NOTICE: Duration = Duration::from_millis(10);

impl Volumes {
    /// Migrates while the source's follower learns nothing of that, or learns it late.
    pub(in crate::operator) async fn cut_off_and_migrate(&mut self) -> bool {
        use Fault::{BlockedPort, Isolation, SlowNetwork};
        let Some(at) = self.stop_any_source().await else { return false };
        sleep(LISTED_FOR).await;

        let fault = one_of(&[Isolation, BlockedPort, SlowNetwork, SlowNetwork]);
        self.disturb(&self.all[at].1.node, fault, DISTURBANCE);
        // So that the last grant arrives late.
        if fault == SlowNetwork {
            sleep(draw(DISTURBANCE / 4..DISTURBANCE / 2)).await;
        }
        self.finish_migration(at).await
    }

    /// Migrates just after a transfer of leadership, while the source has a grant of the old
    /// leader. An election takes longer than a grant lasts.
    pub(in crate::operator) async fn transfer_and_migrate(&mut self, servers: &Servers) -> bool {
        let Some(at) = self.stop_any_source().await else { return false };
        sleep(LISTED_FOR).await;

        let has_transferred = servers.transfer_leadership().await;
        self.disturb(&self.all[at].1.node, Fault::Isolation, DISTURBANCE);
        self.finish_migration(at).await && has_transferred
    }

    /// Takes a volume by force from a guest that goes on. Either that is cut off with its follower,
    /// or the copyset is silent while the volume is opened.
    ///
    /// The plan must have one copyset and no clones. A silent copyset still confirms the old
    /// session, which then reads holes and layers where the new one has written.
    pub(in crate::operator) async fn force(&mut self) -> bool {
        let Some(at) = self.any_served() else { return false };
        let old = Rc::clone(&self.all[at].1);
        let new = self.start_successor(at, OpenOptions { force: true, ..OpenOptions::default() });

        if chance(0.5) {
            self.disturb(&old.node, Fault::Isolation, DISTURBANCE);
        } else {
            trace::event(format_args!("FAULT {} reaches no other chunkserver", new.node.name));
            let chunkservers = self.others(&new.node, Role::Chunkserver);
            cut_for(SILENCE, chunkservers.map(|other| (new.node.machine, other)));
            // The old gateway must not hear of its successor before the copyset does.
            let servers = self.others(&old.node, Role::Mds);
            cut_for(SILENCE + DISTURBANCE, servers.map(|other| (old.node.machine, other)));
        }

        self.wait_for_successor(at, new).await;
        self.see_fenced(&old, at).await
    }

    /// Holds back the answers to one burst until its writes have failed, and lets the guest read
    /// while its follower still lacks them. A later write would make it wait for that follower.
    pub(in crate::operator) async fn fail_writes(&self) -> bool {
        let Some(at) = self.any_served() else { return false };
        let (guest, silence) = (&self.all[at].1, 2 * FAIL_AFTER);
        self.disturb(&guest.node, Fault::BlockedPort, silence + DISTURBANCE);
        trace::event(format_args!("FAULT no other chunkserver reaches {}", guest.node.name));
        let chunkservers = self.others(&guest.node, Role::Chunkserver);
        cut_for(silence, chunkservers.map(|other| (other, guest.node.machine)));

        // An order ends the pause between two bursts.
        guest.order.send_replace(Order::Run);
        sleep(NOTICE).await;
        guest.order.send_replace(Order::Read);
        sleep(silence + DISTURBANCE).await;

        guest.order.send_replace(Order::Run);
        guest.is_stopped.set(false);
        true
    }

    /// Begins a fault of a machine's network, which ends by itself.
    fn disturb(&self, node: &Node, fault: Fault, time: Duration) {
        trace::event(format_args!("FAULT {fault:?} of {} for {time:.3?}", node.name));
        let (cluster, machine) = (Rc::clone(&self.calls.cluster), node.machine);
        direct(move || {
            faults::disturb_network(&cluster, fault, machine, || kernel::sleep(time));
        });
    }

    /// The machines with a role, except that of `node`.
    fn others(&self, node: &Node, role: Role) -> std::vec::IntoIter<HostId> {
        let machines = self.calls.cluster.with_role(role).map(|other| other.machine);
        Vec::from_iter(machines.filter(|machine| *machine != node.machine)).into_iter()
    }
}

/// Cuts ways between machines, which heal by themselves.
fn cut_for(time: Duration, ways: impl Iterator<Item = (HostId, HostId)>) {
    let heal = faults::cut(ways.collect());
    direct(move || {
        kernel::sleep(time);
        heal();
    });
}
