//! What a [`Cluster`] needs for its HTTP API.

use super::Cluster;
use crate::Api;
use anyhow::Context;

impl Cluster {
    /// Starts an API with `more` lines in its config.
    ///
    /// # Errors
    /// If it does not start.
    pub fn start_api(&self, more: &str) -> anyhow::Result<Api> {
        Api::start(self.dir(), &self.mds_servers.addresses(), more)
    }

    /// Adds a token with these arguments, such as `a --role viewer`, and returns it.
    ///
    /// # Errors
    /// Why that is refused.
    pub fn add_token(&self, arguments: &str) -> anyhow::Result<String> {
        let line = Vec::from_iter(["token", "add"].into_iter().chain(arguments.split(' ')));
        Ok(self.spline(&line)?["token"].as_str().context("a token")?.to_owned())
    }
}
