//! File servers for a [`Cluster`].

use super::{Cluster, START_LIMIT, configured};
use crate::{Process, ports, wait_until};
use anyhow::Context;
use std::net::{SocketAddr, TcpStream};

/// A `spline-fileserver`.
#[derive(Debug)]
pub struct FileServer {
    /// Its process.
    pub process: Process,
    /// Where mounts connect.
    pub address: SocketAddr,
    /// Where it shows its metrics.
    pub metrics: SocketAddr,
}

impl Cluster {
    /// Starts a file server, and waits until it listens.
    ///
    /// # Errors
    /// If it does not start.
    pub fn start_file_server(&self) -> anyhow::Result<FileServer> {
        self.start_file_server_with("", "")
    }

    /// The same with `more` lines in its own config, and the keys of stores as in a worker's.
    ///
    /// # Errors
    /// If it does not start.
    pub fn start_file_server_with(&self, more: &str, keys: &str) -> anyhow::Result<FileServer> {
        let addresses = ports::free(2)?;
        let (address, metrics) = (addresses[0], addresses[1]);
        let text = format!(
            "mds = {:?}\nlisten = \"{address}\"\nmetrics_listen = \"{metrics}\"\n{more}{}",
            self.mds_servers.addresses(),
            self.key_setting()
        );
        let name = format!("fileserver-{}", address.port());
        let mut process = configured(self.dir(), &name, "spline-fileserver", &text)?;

        if !keys.is_empty() {
            let file = self.dir().join(format!("{name}-keys.toml"));
            std::fs::write(&file, keys)?;
            process.add_arguments(&["--worker-config", &file.to_string_lossy()]);
        }

        process.start()?;
        wait_until("a file server", START_LIMIT, || Ok(Some(TcpStream::connect(address)?)))
            .with_context(|| process.log_tail())?;
        Ok(FileServer { process, address, metrics })
    }
}
