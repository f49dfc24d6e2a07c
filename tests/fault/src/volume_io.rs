//! Starts a cluster, and writes and reads its volumes over NBD.

use crate::workload::RECOVERY_LIMIT;
use spline_harness::nbd::{Connection, Kind};
use spline_harness::{Cluster, Export, Shape, wait_until};

/// Bytes of one request.
const STEP: usize = 4 << 20;

/// Starts a cluster of the newest level.
pub fn start() -> anyhow::Result<Cluster> {
    Cluster::start_as(&Shape { copysets: Some(3), lease: "3s", ..Shape::default() })?.upgraded()
}

/// Connects to an export.
pub fn connect(export: &Export) -> anyhow::Result<Connection> {
    Connection::open(&export.socket, &export.volume, RECOVERY_LIMIT)
}

/// Ends an export. Unless it is of a snapshot, waits until the volume is closed.
pub fn close(cluster: &Cluster, mut export: Export) -> anyhow::Result<()> {
    export.nebd.terminate(RECOVERY_LIMIT)?;
    wait_until("the volume to be closed", RECOVERY_LIMIT, || {
        let is_closed = export.volume.contains('@')
            || cluster.spline(&["volume", "info", &export.volume])?["session"].is_null();
        Ok(is_closed.then_some(()))
    })
}

/// Writes to a closed volume.
pub fn write(cluster: &Cluster, volume: &str, offset: u64, data: &[u8]) -> anyhow::Result<()> {
    let export = cluster.export(volume, false)?;
    let mut client = connect(&export)?;
    for (at, part) in (offset..).step_by(STEP).zip(data.chunks(STEP)) {
        client.succeed(Kind::Write, at, part.len() as u32, part)?;
    }
    client.close()?;
    close(cluster, export)
}

/// The whole content of a snapshot, or of a closed volume.
pub fn content(cluster: &Cluster, name: &str) -> anyhow::Result<Vec<u8>> {
    let export = cluster.export(name, true)?;
    let (mut client, mut all) = (connect(&export)?, Vec::new());
    for at in (0..client.size()).step_by(STEP) {
        all.extend(client.succeed(
            Kind::Read,
            at,
            (client.size() - at).min(STEP as u64) as u32,
            &[],
        )?);
    }
    client.close()?;
    close(cluster, export)?;
    Ok(all)
}
