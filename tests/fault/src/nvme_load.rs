//! The [workload](crate::workload) over NVMe/TCP. Like Linux's multipath, it sends what has failed
//! with its path again on whichever is optimized. So every write must take effect, and none late.

use crate::block;
use crate::history::History;
use crate::in_flight::{InFlight, check_read, offset};
use crate::load_thread::{LoadThread, RECOVERY_LIMIT};
use crate::workload::DEPTH;
use anyhow::{Context, ensure};
use spline_harness::nvme::{Command, Controller, INACCESSIBLE, Path};
use spline_harness::{Cluster, wait_until};
use spline_types::lock::Mutex;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The NQN of the host that [`export`] allows.
pub const HOST: &str = "nqn.2014-08.org.example:host";

/// Exports a volume at these portals, and returns the paths to it.
///
/// # Errors
/// Why that is refused.
pub fn export(
    cluster: &Cluster,
    volume: &str,
    portals: &[SocketAddr],
) -> anyhow::Result<Vec<Path>> {
    let flags = Vec::from_iter(portals.iter().map(|portal| format!("--portal={portal}")));
    let mut line = vec!["nvme", "export", volume, "--allow", HOST, "--from", "127.0.0.0/8"];
    // The tests' own initiator cannot authenticate.
    line.push("--no-secret");
    line.extend(flags.iter().map(String::as_str));
    let export = cluster.spline(&line)?;

    let nqn = export["nqn"].as_str().context("no NQN")?;
    let path = |&portal| Path { portal, subsystem: nqn.into(), host: HOST.into(), digests: false };
    Ok(portals.iter().map(path).collect())
}

/// Waits until one of the paths is optimized.
///
/// # Errors
/// If none gets so.
pub fn optimized(paths: &[Path]) -> anyhow::Result<Controller> {
    wait_until("an optimized path", RECOVERY_LIMIT, || {
        let mut connected = paths.iter().filter_map(|path| path.connect().ok());
        Ok(connected.find_map(|mut it| it.is_optimized().ok()?.then_some(it)))
    })
}

/// The longest time between two answers.
#[derive(Debug, Default)]
pub struct LongestGap(Mutex<Duration>);

/// A running workload.
pub type NvmeLoad = LoadThread<LongestGap>;

impl NvmeLoad {
    /// Starts it.
    pub fn start(paths: Vec<Path>, history: History, seed: u64) -> Self {
        Self::spawn("nvme", move |control, gap| {
            let mut requests = InFlight::new(DEPTH, history, seed, control);
            let mut open = Vec::from_iter((0..DEPTH).map(|tag| Some(begin(&mut requests, tag))));
            let mut answered = Instant::now();
            while !requests.is_empty() {
                serve(optimized(&paths)?, &mut requests, &mut open, || {
                    let since = std::mem::replace(&mut answered, Instant::now()).elapsed();
                    let mut longest = gap.0.lock();
                    *longest = since.max(*longest);
                })?;
            }

            let mut controller = optimized(&paths)?;
            for number in 0..requests.history.blocks() {
                let read = Command::io(2, offset(number), block::BYTES);
                // A busy machine can cause one more failover.
                let bytes = controller.io.fetch(read).or_else(|_| {
                    controller = optimized(&paths)?;
                    controller.io.fetch(read)
                })?;
                check_read(&mut requests.history, number, &bytes)?;
            }
            Ok(requests.history)
        })
    }

    /// The longest time between two answers since the last call.
    pub fn take_gap(&self) -> Duration {
        std::mem::take(&mut *self.shared.0.lock())
    }
}

type Request = (Command, Vec<u8>);

fn begin(requests: &mut InFlight, tag: usize) -> Request {
    let (number, data) = requests.begin(tag);
    let opcode = if data.is_some() { 1 } else { 2 };
    (Command::io(opcode, offset(number), block::BYTES), data.unwrap_or_default())
}

/// Returns when the path fails, or the workload has ended.
fn serve(
    mut controller: Controller,
    requests: &mut InFlight,
    open: &mut [Option<Request>],
    mut answered: impl FnMut(),
) -> anyhow::Result<()> {
    let mut unsent = Vec::from_iter(0..open.len());
    let mut bytes = vec![0; block::BYTES];
    while !requests.is_empty() {
        for tag in unsent.drain(..) {
            if let Some((command, data)) = &open[tag]
                && controller.io.submit(tag as u16, *command, data).is_err()
            {
                return Ok(());
            }
        }

        let done = controller.io.complete(&mut bytes).ok();
        let Some(done) = done.filter(|it| it.status != INACCESSIBLE) else { break };
        ensure!(done.status == 0, "the initiator got an error: {done:x?}");
        answered();
        let tag = usize::from(done.id);
        requests.complete(tag, &bytes)?;
        open[tag] = (!requests.is_stopped()).then(|| begin(requests, tag));
        unsent.push(tag);
    }
    Ok(())
}
