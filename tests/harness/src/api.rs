//! Runs `spline-api`, and calls it.

use crate::cluster::{START_LIMIT, configured};
use crate::http::{self, Answer};
use crate::{Process, ports};
use anyhow::ensure;
use serde_json::Value;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;

/// A running server.
#[derive(Debug)]
pub struct Api {
    /// Its process.
    pub process: Process,
    /// Where it listens.
    pub address: SocketAddr,
}

impl Api {
    /// Starts it for these metadata servers, with `more` lines in its config.
    ///
    /// # Errors
    /// If it does not start.
    pub fn start(dir: &Path, mds: &[String], more: &str) -> anyhow::Result<Self> {
        let address = ports::free(1)?[0];
        let listen = format!("listen = \"{address}\"\n");
        let text = format!("mds = {mds:?}\n{listen}{more}");
        let mut process = configured(dir, &format!("api-{}", address.port()), "spline-api", &text)?;

        process.start()?;
        process.wait_until_listening(START_LIMIT, || TcpStream::connect(address))?;
        Ok(Self { process, address })
    }

    /// Where a browser finds it.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Sends `METHOD /path BODY`, where the path is below `/api/v1`, with further headers.
    ///
    /// # Errors
    /// If there is no answer.
    pub fn send(&self, headers: &[&str], request: &str) -> anyhow::Result<Answer> {
        let mut parts = request.splitn(3, ' ');
        let [method, path, body] = [(); 3].map(|()| parts.next().unwrap_or_default());
        http::send(self.address, &format!("{method} /api/v1{path}"), headers, body)
    }

    /// Sends such a request with a token.
    ///
    /// # Errors
    /// If there is no answer.
    pub fn call(&self, token: &str, request: &str) -> anyhow::Result<Answer> {
        self.send(&[&format!("Authorization: Bearer {token}")], request)
    }

    /// The same for one that must succeed.
    ///
    /// # Errors
    /// If it does not.
    pub fn json(&self, token: &str, request: &str) -> anyhow::Result<Value> {
        let answer = self.call(token, request)?;
        ensure!(answer.status / 100 == 2, "{request}: {answer:?}");
        Ok(answer.json())
    }
}
