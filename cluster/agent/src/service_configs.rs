//! The few settings that the agent reads from the configs of the host's other services.

use serde::Deserialize;
use spline_process::config::{self, address};
use spline_process::text_decoder;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// The units name their configs below this directory.
pub(crate) const CONFIG_DIR: &str = "/etc/spline";

/// Other keys are the business of the service.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ServiceConfig {
    pub data_dir: PathBuf,
    listen: String,
    advertise: String,
    metrics_listen: String,
}

impl ServiceConfig {
    /// `None` if the file is missing or wrong. Its service reports that.
    pub(crate) fn read(path: &Path) -> Option<Self> {
        config::parse(&text_decoder::read(path).ok()?).ok()
    }

    /// The address by which the cluster knows the service.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        address::listen(if self.advertise.is_empty() { &self.listen } else { &self.advertise }).ok()
    }

    pub(crate) fn metrics_address(&self) -> Option<SocketAddr> {
        address::listen(&self.metrics_listen).ok()
    }
}

/// The names of the chunkservers that have a config, in order.
pub(crate) fn chunkservers() -> Vec<String> {
    let entries = std::fs::read_dir(Path::new(CONFIG_DIR).join("chunkserver"));
    let files = entries.into_iter().flatten().flatten().map(|entry| entry.file_name());
    let names = files.filter_map(|file| Some(file.to_str()?.strip_suffix(".toml")?.to_owned()));

    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || ":_.-".contains(letter);
    let mut names =
        Vec::from_iter(names.filter(|it| !it.starts_with('.') && it.chars().all(is_plain)));
    names.sort();
    names
}
