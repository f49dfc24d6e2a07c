//! The host of a tenant that sends random calls and chunk requests, with the names and ids of
//! others and with invented ones of its own.
//!
//! It checks the answers for `tenant_is_confined`. The histories of the guests show whether it has
//! changed their data, sessions or snapshots.

use crate::cluster::{Cluster, Node, Role, block_on, direct};
use crate::plan::{any, chance, draw, one_of, up_to};
use crate::{coverage, trace};
use anyhow::Context;
use spline_foreign::calls::{self, Case, Scene, Sender};
use spline_foreign::{INTRUDER, Target, chunks};
use spline_types::{
    ChunkCommand, ChunkId, ChunkIndex, ChunkRange, CopysetId, Epoch, Era, FenceTag, Seq, View,
    VolumeId,
};
use spline_wire::chunk_messages::{Reply, decode_request, operations};
use spline_wire::{Greeting, Kind};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Requests on one connection.
const BURST: usize = 8;
/// Some requests wait for ever, with or without a fault.
const BURST_LIMIT: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_millis(400);
const BLOCK_BYTES: u32 = 4096;

pub(crate) struct Intruder {
    cluster: Rc<Cluster>,
    senders: [Sender; 3],
    ours: Target,
    /// The volumes of others.
    pub(crate) targets: RefCell<Vec<Target>>,
    pub(crate) has_ended: Cell<bool>,
}

/// An epoch, era or sequence number that is right, a little ahead, or absurd.
fn around(number: u64) -> u64 {
    let ahead = number + draw(1..=20);
    one_of(&[number, number, draw(1..=number + 1), ahead, 1 << 40, u64::MAX - 1, u64::MAX])
}

impl Intruder {
    pub(crate) fn start(cluster: &Rc<Cluster>, senders: [Sender; 3], ours: Target) -> Rc<Self> {
        let (targets, has_ended) = Default::default();
        let intruder =
            Rc::new(Self { cluster: Rc::clone(cluster), senders, ours, targets, has_ended });
        let own = Rc::clone(&intruder);
        direct(move || own.supervise());
        intruder
    }

    fn supervise(self: Rc<Self>) {
        let is_own = |node: &&Rc<Node>| node.tenant.is_some_and(|it| it.name.as_str() == INTRUDER);
        let node = self.cluster.nodes().iter().find(is_own).expect("it has a host");
        while self.cluster.calm_since.get().is_none() {
            let own = Rc::clone(&self);
            node.run(move || block_on(own.keep_trying()));
            Node::pause_before_restart();
        }
        self.has_ended.set(true);
    }

    async fn keep_trying(&self) {
        let cases = calls::cases();
        while self.cluster.calm_since.get().is_none() {
            let burst = async {
                if chance(0.3) { self.call(&cases).await } else { self.request_chunks().await }
            };
            if let Ok(Err(error)) = timeout(BURST_LIMIT, burst).await {
                trace::request(format_args!("the intruder is cut off: {error:#}"));
            }
            sleep(up_to(PAUSE_MAX)).await;
        }
    }

    fn any_target(&self) -> anyhow::Result<Target> {
        let target = any(self.targets.borrow().iter().cloned()).context("there is no volume")?;
        Ok(Target { era: around(target.era), ..target })
    }

    async fn call(&self, cases: &[Case]) -> anyhow::Result<()> {
        let (address, role) = (any(self.cluster.mds_addresses()), spline_trust::Role::Mds);
        let address = address.expect("there is one");
        let mds =
            spline_rpc::channel::connect(spline_trust::current(), &address, role, |it| it).await?;

        for _ in 0..BURST {
            let case = one_of(cases);
            let sender = any(self.senders.iter().filter(|it| case.is_for(it) || chance(0.1)));
            let sender = sender.expect("somebody may make each call");
            let (theirs, ours) = (self.any_target()?, self.ours.clone());
            let scene = Scene { theirs, ours, task: u64::MAX, ..Scene::default() };
            trace::request(format_args!("the intruder calls {} {}", case.call, case.text(&scene)));

            let answer = calls::send(&mds, sender, case.call, case.message(&scene)).await;
            let refusal = case.refusal(sender, &scene);
            if case.reveals(&scene, &answer) || (refusal.is_some() && answer.is_ok()) {
                trace::violation("tenant_is_confined", format!("{case:?} {scene:?} {answer:?}"));
            }
            let is_as_due = answer.is_err_and(|status| Some(status.code()) == refusal);
            coverage::add("check.foreign_call", is_as_due.into());
        }
        Ok(())
    }

    async fn request_chunks(&self) -> anyhow::Result<()> {
        let address =
            any(self.cluster.with_role(Role::Chunkserver)).expect("there is one").address();
        let (role, greeting) = (spline_trust::Role::Chunkserver, Greeting::default());
        let (sender, mut receiver) =
            spline_wire::connect(address, role, &greeting, BURST_LIMIT).await?;

        for _ in 0..BURST {
            let is_foreign = chance(0.7);
            let command =
                self.draw_command(&if is_foreign { self.any_target()? } else { self.invent() });
            trace::request(format_args!("the intruder sends {command:?}"));
            let request = chunks::request(&command);
            let is_valid = decode_request(&request.meta).is_ok();
            sender.send(request).await?;
            let answer = loop {
                let frame = receiver.next().await?.context("the connection has ended")?;
                if frame.kind == Kind::ChunkReply {
                    break frame;
                }
            };

            let is_done = Reply::decode(&answer.meta)?.result.is_ok();
            match is_foreign {
                false => coverage::add("intruder.own_request", is_done.into()),
                true if chunks::may_be_served(&command) => {
                    coverage::add("intruder.public_read", is_done.into())
                }
                true if !is_valid && !is_done => {}
                true if chunks::is_refusal(&answer) => coverage::add("check.foreign_chunk", 1),
                true => trace::violation("tenant_is_confined", format!("{command:?} {answer:?}")),
            }
        }
        Ok(())
    }

    /// Its volume, one that it may get later, or one that would use the counter of ids up.
    fn invent(&self) -> Target {
        let id = self.ours.id + one_of(&[0, 0, draw(1..30), 1 << 40, 1 << 46]);
        Target { id, ..self.ours.clone() }
    }

    fn draw_command(&self, target: &Target) -> ChunkCommand {
        let (volume, seq) = (VolumeId::new(target.id), Seq::new(around(1)));
        let snapshot = chance(0.4);
        ChunkCommand {
            copyset: CopysetId::new(draw(1..=self.cluster.plan.copysets)),
            chunk: ChunkId { volume, index: ChunkIndex::new(one_of(&[0, 0, 1, 70, u32::MAX])) },
            op: one_of(&Vec::from_iter(operations())),
            range: ChunkRange::new(0, BLOCK_BYTES).expect("it lies in a chunk"),
            fence: FenceTag { epoch: Epoch::new(around(target.epoch)), seq, floor: seq },
            view: View { era: Era::new(around(target.epoch)), snapshot, layered: chance(0.2) },
        }
    }
}
