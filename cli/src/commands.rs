//! One module for each command, named as it is typed.

pub mod audit;
pub mod authority;
pub mod backup;
pub mod clone;
pub mod cluster;
pub mod dev;
pub mod export;
pub mod gateway;
pub mod host;
pub mod join;
pub mod libvirt;
pub mod manual;
pub mod mds;
pub mod nbd;
pub mod schedule;
pub mod snapshot;
pub mod task;
pub mod top;
pub mod vhost;
pub mod volume;

/// Runs a short command, for which one thread is enough.
pub(crate) fn block_on(command: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let outcome = runtime.block_on(command);
    // Does not wait for a name that is still being resolved.
    runtime.shutdown_background();
    outcome
}
