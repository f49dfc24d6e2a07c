//! An operator's requests to the server of a file system.

use crate::link::ServerLink;
use crate::locator::{LocateError, Locator};
use spline_files::{Info, ToMount, ToServer};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Longest wait for a connection, and for an answer: enough for a failover and an eviction.
const WAIT_LIMIT: Duration = Duration::from_secs(15);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Why the server of a file system has not answered.
#[derive(thiserror::Error, Debug)]
pub enum AdminError {
    /// It has none.
    #[error(transparent)]
    Locate(#[from] LocateError),
    /// The server can not be reached, refuses, or is silent.
    #[error(
        "the file server does not answer; see `spline cluster status`: {reason}: server={address}"
    )]
    Server {
        /// Where it should be.
        address: SocketAddr,
        /// What has happened.
        reason: String,
    },
}

/// A connection to a file system, which keeps that open.
#[derive(Debug)]
pub struct Admin(ServerLink);

impl Admin {
    /// Has the file system opened, and connects to its server.
    ///
    /// # Errors
    /// At once if there is no server; after some seconds if it does not answer.
    pub async fn connect(locator: &mut Locator) -> Result<Self, AdminError> {
        let begun = Instant::now();
        loop {
            let address = locator.locate(None).await?;
            match ServerLink::connect(address, locator.target()).await {
                Ok(link) => return Ok(Self(link)),
                Err(_) if begun.elapsed() < WAIT_LIMIT => sleep(RETRY_PAUSE).await,
                Err(error) => {
                    return Err(AdminError::Server { address, reason: error.to_string() });
                }
            }
        }
    }

    /// Its space, mounts and locks.
    ///
    /// # Errors
    /// If the server does not answer.
    pub async fn info(&mut self) -> Result<Info, AdminError> {
        match self.ask(&ToServer::Info).await? {
            ToMount::Info(info) => Ok(info),
            _ => Err(self.error("it has answered another question")),
        }
    }

    /// Evicts the mounts of a host, durably. Returns their number.
    ///
    /// # Errors
    /// If the server does not answer. They may have been evicted all the same.
    pub async fn evict(&mut self, host: &str) -> Result<u32, AdminError> {
        match self.ask(&ToServer::Evict { host: host.to_owned() }).await? {
            ToMount::EvictedMounts(count) => Ok(count),
            _ => Err(self.error("it has answered another question")),
        }
    }

    async fn ask(&mut self, question: &ToServer) -> Result<ToMount, AdminError> {
        self.0.send(question).map_err(|error| self.error(error))?;
        let answer = timeout(WAIT_LIMIT, self.0.next()).await;
        answer.map_err(|_| self.error("it is silent"))?.map_err(|error| self.error(error))
    }

    fn error(&self, reason: impl ToString) -> AdminError {
        AdminError::Server { address: self.0.address, reason: reason.to_string() }
    }
}
