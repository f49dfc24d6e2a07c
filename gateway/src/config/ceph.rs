//! `[[ceph]]`: a Ceph cluster whose RBD images this gateway may serve.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use spline_process::config::path;
use spline_types::OnUnavailable;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Upper limit of `connections`. Each takes more than a dozen threads.
const CONNECTIONS_MAX: usize = 64;

/// A Ceph cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Ceph {
    /// The cluster's name in volume names, `rbd:NAME:pool/image`. Empty: that of `rbd:pool/image`.
    pub name: String,
    /// Ceph's configuration file. Empty: the one that Ceph's own tools use.
    pub config_file: PathBuf,
    /// The Ceph user, without `client.`.
    pub user: String,
    /// The file with the user's key. Empty: where Ceph's own tools look for it.
    pub keyring: PathBuf,
    /// Connections that all images of this cluster share.
    pub connections: usize,
    /// What requests do while the cluster does not answer.
    #[serde(serialize_with = "write_policy", deserialize_with = "read_policy")]
    pub on_unavailable: OnUnavailable,
    /// Images without the feature `exclusive-lock` that may be written anyway, as `pool/image`.
    pub without_lock: Vec<String>,
    /// Further options of Ceph, by name.
    pub options: BTreeMap<String, String>,
}

impl Default for Ceph {
    fn default() -> Self {
        Self {
            name: String::new(),
            config_file: PathBuf::new(),
            user: "admin".into(),
            keyring: PathBuf::new(),
            connections: 4,
            on_unavailable: OnUnavailable::Wait,
            without_lock: Vec::new(),
            options: BTreeMap::new(),
        }
    }
}

impl Ceph {
    /// Checks what the types can not express.
    ///
    /// # Errors
    /// A message that names the key, its value and what is allowed.
    pub(super) fn check(&self) -> Result<(), String> {
        let refused =
            |why: String| Err(format!("[[ceph]] is refused: name={:?}: {why}", self.name));
        if !self.name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-')) {
            return refused("a name has only letters, digits, '_' and '-'".into());
        }
        if self.user.is_empty() || self.user.starts_with("client.") {
            return refused(format!("write the user without client.: user={:?}", self.user));
        }
        if !(1..=CONNECTIONS_MAX).contains(&self.connections) {
            let value = self.connections;
            return refused(format!(
                "value is out of range: connections={value} allowed=1..={CONNECTIONS_MAX}"
            ));
        }
        for (key, file) in [("config_file", &self.config_file), ("keyring", &self.keyring)] {
            if !file.as_os_str().is_empty() {
                path::check_absolute(key, file).or_else(refused)?;
            }
        }
        Ok(())
    }
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn write_policy<S: Serializer>(policy: &OnUnavailable, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(policy)
}

fn read_policy<'de, D: Deserializer<'de>>(deserializer: D) -> Result<OnUnavailable, D::Error> {
    String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
}
