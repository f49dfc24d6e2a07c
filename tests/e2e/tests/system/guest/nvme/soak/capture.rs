//! Records the traffic of portals, and lets tshark judge it.

use anyhow::{Context, ensure};
use spline_harness::cluster::START_LIMIT;
use spline_harness::{Process, Tool, wait_until};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// ICReq, ICResp, command, response, data in both directions, and R2T.
const PDU_TYPES: [&str; 7] = ["0", "1", "4", "5", "6", "7", "9"];

pub(super) struct Capture {
    dumpcap: Process,
    file: PathBuf,
    ports: [u16; 2],
}

impl Capture {
    /// Records these ports on the loopback device of the current namespace.
    pub(super) fn start(dir: &Path, ports: [u16; 2]) -> anyhow::Result<Self> {
        let file = dir.join("nvme.pcapng");
        let filter = format!("tcp port {} or tcp port {}", ports[0], ports[1]);
        let flags = ["-q", "-i", "lo", "-B", "256", "-f", &filter, "-w", &file.to_string_lossy()];
        let mut dumpcap =
            Process::new("dumpcap", "dumpcap".into(), flags.map(Into::into).into(), dir);

        dumpcap.start().context("apt-get install tshark")?;
        wait_until("the capture", START_LIMIT, || {
            dumpcap.assert_running()?;
            Ok(file.exists().then_some(()))
        })?;
        Ok(Self { dumpcap, file, ports })
    }

    /// Ends it, and returns the number of PDUs, if none is malformed or has a wrong digest.
    pub(super) fn finish(mut self) -> anyhow::Result<usize> {
        self.dumpcap.terminate(START_LIMIT)?;

        let wrong = "_ws.malformed or nvme-tcp.hdgst.status == 0 or nvme-tcp.ddgst.status == 0";
        let found = self.tshark(&["-Y", wrong])?;
        ensure!(found.is_empty(), "{found:.4000}\n{}", self.dumpcap.log_tail());

        let types = self.tshark(&["-Y", "nvme-tcp", "-T", "fields", "-e", "nvme-tcp.type"])?;
        let types = types.lines().flat_map(|line| line.split(','));
        let seen = BTreeSet::from_iter(types.clone());
        ensure!(seen == PDU_TYPES.into(), "types of PDUs: {seen:?}");
        Ok(types.count())
    }

    fn tshark(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let options =
            ["nvme-tcp.check_hdgst", "nvme-tcp.check_ddgst", "tcp.reassemble_out_of_order"];
        Tool::new("tshark")
            .args([Path::new("-nr"), &self.file])
            .args(self.ports.map(|port| format!("-dtcp.port=={port},nvme-tcp")))
            .args(options.map(|option| format!("-o{option}:TRUE")))
            .args(arguments)
            .run()
    }
}
