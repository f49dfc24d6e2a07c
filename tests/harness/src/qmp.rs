//! The part of QEMU's machine protocol that tests use (QEMU's manual, "QMP protocol
//! specification").

use anyhow::{Context, bail};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

/// Time limit for an answer or an event. An emulated guest on a busy machine unplugs a disk within
/// seconds.
const LIMIT: Duration = Duration::from_secs(60);

/// A connection to a running QEMU.
#[derive(Debug)]
pub struct Qmp {
    reader: BufReader<UnixStream>,
    /// Events that arrived while the test waited for something else.
    events: Vec<Value>,
}

impl Qmp {
    /// Connects and negotiates.
    ///
    /// # Errors
    /// If nobody listens, or it is not QEMU.
    pub fn connect(socket: &Path) -> anyhow::Result<Self> {
        let stream = UnixStream::connect(socket).with_context(|| socket.display().to_string())?;
        stream.set_read_timeout(Some(LIMIT))?;
        let mut qmp = Self { reader: BufReader::new(stream), events: Vec::new() };
        let greeting = qmp.read()?;
        greeting.get("QMP").with_context(|| format!("no greeting: {greeting}"))?;
        qmp.execute("qmp_capabilities", json!({}))?;
        Ok(qmp)
    }

    /// Gives the guest one more disk: the vhost-user-blk device at `socket`. One at a time.
    ///
    /// # Errors
    /// If QEMU refuses.
    pub fn plug_disk(&mut self, socket: &Path) -> anyhow::Result<()> {
        let address = json!({ "type": "unix", "data": { "path": socket } });
        let backend = json!({
            "type": "socket",
            "data": { "addr": address, "server": false, "reconnect": 1 },
        });
        self.execute("chardev-add", json!({ "id": "second", "backend": backend }))?;
        let device = json!({
            "driver": "vhost-user-blk-pci", "id": "plugged", "chardev": "second", "num-queues": 2,
        });
        self.execute("device_add", device)?;
        Ok(())
    }

    /// Undoes [`Qmp::plug_disk`].
    ///
    /// # Errors
    /// If QEMU refuses.
    pub fn unplug_disk(&mut self) -> anyhow::Result<()> {
        self.execute("device_del", json!({ "id": "plugged" }))?;
        self.wait_for_event("DEVICE_DELETED", "plugged")?;
        self.execute("chardev-remove", json!({ "id": "second" }))?;
        Ok(())
    }

    /// Runs a command and returns its result.
    ///
    /// # Errors
    /// The error of QEMU.
    pub fn execute(&mut self, command: &str, arguments: Value) -> anyhow::Result<Value> {
        let line = json!({ "execute": command, "arguments": arguments });
        writeln!(self.reader.get_mut(), "{line}")?;
        loop {
            let mut answer = self.read()?;
            if answer.get("event").is_some() {
                self.events.push(answer);
            } else if let Some(value) = answer.get_mut("return") {
                return Ok(value.take());
            } else {
                bail!("refused: command={command} {answer}");
            }
        }
    }

    /// Waits for an event whose data contains `device`, such as `DEVICE_DELETED`. Events that have
    /// already arrived count.
    ///
    /// # Errors
    /// If it does not arrive.
    pub fn wait_for_event(&mut self, name: &str, device: &str) -> anyhow::Result<()> {
        let wanted = |event: &Value| event["event"] == name && event["data"]["device"] == device;
        while !self.events.iter().any(wanted) {
            let event = self
                .read()
                .with_context(|| format!("waited in vain: event={name} device={device}"))?;
            self.events.push(event);
        }
        self.events.retain(|event| !wanted(event));
        Ok(())
    }

    /// The process id of QEMU.
    pub(crate) fn process(&self) -> anyhow::Result<i32> {
        Ok(rustix::net::sockopt::socket_peercred(self.reader.get_ref())?.pid.as_raw_nonzero().get())
    }

    fn read(&mut self) -> anyhow::Result<Value> {
        let mut line = String::new();
        if self.reader.read_line(&mut line)? == 0 {
            bail!("qemu has ended");
        }
        Ok(serde_json::from_str(&line)?)
    }
}
