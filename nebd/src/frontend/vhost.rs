//! The vhost-user-blk export: a guest's virtio disk (virtio 1.2, 5.2) over QEMU's vhost-user
//! protocol.
//!
//! Called by [`frontend`](super). One thread, [`control`], speaks vhost-user with the front-end.
//! Workers serve the queues: each has a group of them and a link of its own to the gateway, so that
//! queues of different workers share no lock.
//!
//! Modules in the order in which a front-end meets them: [`control`] over [`connection`] and
//! [`message`] → [`device`] with [`config_space`] and [`serial_number`] → [`mailbox`] → [`worker`].
//! A worker fetches requests with `spline_virtqueue`. They take [`ring_transport`] to the gateway,
//! or a [`lent_file`](crate::backend::lent_file) to the disk. It lends busy queues to the gateway.
//!
//! Knows: vhost-user, virtqueues, guest memory. Must not know: NBD, the link's encoding beyond its
//! frames, the cluster. `guest_cannot_crash_us`: bytes written by the guest are copied once, then
//! checked, then used.

mod config_space;
mod connection;
mod control;
pub mod device;
pub mod mailbox;
pub mod message;
mod pending_request;
pub(crate) mod ring_transport;
pub(crate) mod serial_number;
mod worker;

#[cfg(test)]
mod tests;

use crate::config::{ExportSettings, VhostSettings};
use crate::frontend::resources::VhostResources;
use crate::frontend::{Nebd, Stopper};
use crate::metrics::Families;
use anyhow::Context;
use mailbox::{Mailbox, Order};
use spline_link::FEATURE_RING;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread::Builder;

/// Starts the threads of one export.
///
/// # Errors
/// If there are no descriptors or threads left.
pub(crate) fn spawn(
    export: &ExportSettings,
    device: VhostSettings,
    mut resources: VhostResources,
    families: &Families,
) -> anyhow::Result<Nebd> {
    let volume = export.volume.as_str();
    let mut hello = export.hello();
    hello.features |= FEATURE_RING;
    let reports = Arc::new(Mailbox::new()?);
    let size = Arc::default();
    let serial = Arc::default();
    let unflushed = Arc::default();
    let pace = worker::Pace::of_environment();

    let mut mailboxes = Vec::new();
    let mut workers = Vec::new();
    for number in 0..usize::from(device.threads) {
        let orders = Arc::new(Mailbox::new()?);
        let thread = format!("vhost-{number}");
        let setup = worker::Setup {
            number,
            gateway: export.gateway_socket.clone(),
            export: export.shown(),
            size: Arc::clone(&size),
            serial: Arc::clone(&serial),
            record: Arc::clone(&resources.record),
            unflushed: Arc::clone(&unflushed),
            pace,
            metrics: families.of(volume, &thread),
            orders: Arc::clone(&orders),
            reports: Arc::clone(&reports),
        };
        mailboxes.push(orders);
        let open = (number == 0).then(|| hello.clone());
        workers.push((thread, worker::Worker::new(setup, open, resources.rings.pop())?));
    }

    let stop = Stopper::new()?;
    let (tell, serving) = channel();
    let setup = control::Setup {
        export: export.shown(),
        device,
        resources,
        hello,
        workers: mailboxes.clone(),
        reports,
        metrics: families.of(volume, "vhost"),
        stop: stop.descriptor()?,
        serving: tell,
        serial,
    };
    let thread =
        Builder::new().name("vhost".into()).spawn(move || serve(setup, workers, &mailboxes))?;
    Ok(Nebd { stop, thread: Some(thread), serving })
}

/// Runs control until it ends, and the workers as long as control runs.
fn serve(
    setup: control::Setup,
    workers: Vec<(String, worker::Worker)>,
    mailboxes: &[Arc<Mailbox<Order>>],
) -> anyhow::Result<()> {
    let record = Arc::clone(&setup.resources.record);
    let mut threads = Vec::new();
    let mut started = Ok(());
    for (name, worker) in workers {
        match Builder::new().name(name).spawn(|| worker.run()) {
            Ok(thread) => threads.push(thread),
            Err(error) => started = Err(error).context("start a worker"),
        }
    }
    // A panic of control is caught, because the workers must end with it.
    let run = || started.and_then(|()| control::run(setup));
    let result = catch_unwind(AssertUnwindSafe(run))
        .unwrap_or_else(|_| Err(anyhow::anyhow!("control panicked")));
    mailboxes.iter().for_each(|orders| orders.put(Order::End));
    // `count` waits for every thread.
    let panicked = threads.into_iter().filter_map(|thread| thread.join().err()).count();
    anyhow::ensure!(panicked == 0, "a worker panicked");
    if result.is_ok() {
        record.stopped();
    }
    result
}
