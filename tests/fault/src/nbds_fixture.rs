//! A server for NBD over TLS in front of two files, and its client.

use anyhow::Result;
use spline_harness::nbd::Kind;
use spline_harness::nbds::Nbds;
use spline_harness::nbds::client::{Client, Secure, request};
use spline_harness::{Export, Rig};
use std::fs;
use std::path::{Path, PathBuf};

/// Size of each export.
pub const BYTES: u32 = 4 << 20;

/// No deadline ends a handshake, however busy the machine is.
pub const PATIENT: &str = "--handshake-seconds=600";

/// A server with two writable exports. The client `web1` may write `own` and read `golden`.
pub struct TlsServer {
    /// The listener.
    pub server: Nbds,
    /// What `web1` may write.
    pub own: Export,
    /// What `web1` may read.
    pub golden: Export,
    /// The directory of its keys.
    pub web1: PathBuf,
    /// The gateway.
    pub rig: Rig,
}

impl TlsServer {
    /// Starts it with further flags.
    pub fn start(flags: &[&str]) -> Result<Self> {
        let rig = Rig::file()?;
        let mut server = Nbds::new(rig.dir().join("a"))?;
        let own = server.serve(&rig, "web1-a", BYTES.into(), "")?;
        let golden = server.serve(&rig, "golden", BYTES.into(), "")?;
        let web1 = server.add(
            "web1",
            &["--write", &own.volume.replace("-a.img", "-*"), "--read", &golden.volume],
        )?;
        server.start(flags)?;
        Ok(Self { server, own, golden, web1, rig })
    }

    /// Connects with these keys, and starts TLS.
    pub fn connect(&self, keys: &Path) -> Result<Client<Secure>> {
        Client::connect(self.server.address)?.start_tls(keys)
    }

    /// Also opens the export `own`.
    pub fn open(&self, keys: &Path) -> Result<Client<Secure>> {
        self.connect(keys)?.go(&self.own.volume)
    }

    /// Checks that these keys are refused, and that the log says why.
    pub fn refuses(&self, keys: &Path, why: &str) -> Result<()> {
        assert!(self.open(keys).is_err(), "{why}");
        self.server.logs(why)
    }

    /// Replaces a text in the access file.
    pub fn edit_access(&self, from: &str, to: &str) -> Result<()> {
        let [path, new] = ["nbd-access.toml", "edited"].map(|name| self.server.dir.join(name));
        fs::write(&new, fs::read_to_string(&path)?.replace(from, to))?;
        Ok(fs::rename(new, path)?)
    }
}

/// Reads a sector.
pub fn reads(client: &mut Client<Secure>) -> Result<()> {
    client.send(&request(Kind::Read, 7, 0, 512))?;
    assert_eq!(client.reply(&mut [0; 512])?, 7);
    Ok(())
}
