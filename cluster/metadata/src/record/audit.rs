//! The row of an entry of the audit log.

use serde::{Deserialize, Serialize};

/// One call. Texts are empty for what is not known.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Entry {
    /// Random. A later entry of the same call replaces this one.
    pub call: u64,
    /// When it came, milliseconds since 1970.
    pub ms: u64,
    /// Who has made it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// The name in the certificate of the caller's host.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub host: String,
    /// The caller's IP address, unless that is the leader's host.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// Such as `volume.delete`.
    pub action: String,
    /// Such as `name=disk1 force=true`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub details: String,
    /// What became of it.
    pub end: End,
}

/// What became of a call.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum End {
    /// It goes on, or its caller or the leader went away.
    #[default]
    Unknown,
    /// It was executed.
    Ok,
    /// The caller got this error.
    Failed(String),
}

impl End {
    /// A word for the outcome, and the error if there is one.
    pub fn words(&self) -> (&'static str, &str) {
        match self {
            Self::Unknown => ("unknown", ""),
            Self::Ok => ("ok", ""),
            Self::Failed(error) => ("failed", error),
        }
    }
}
