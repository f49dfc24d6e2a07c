//! The nodes of a cluster within Kubernetes, from a file of the chart's ConfigMap.
//!
//! Not from flags: a new node must be let in by pods that are replaced only after it is ready.
//!
//! Versions: 1: a line for each node, `NAME mds` or `NAME chunkserver`.

use anyhow::Context;
use spline_trust::Role;
use std::path::Path;

/// Each node and its highest role, in the order of the chart's values.
#[derive(Clone, Debug, Default)]
pub struct StorageNodes(Vec<(String, Role)>);

impl StorageNodes {
    /// Reads the file.
    ///
    /// # Errors
    /// If it is missing, or a line is wrong.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let read = || Self::parse(&std::fs::read_to_string(path)?);
        read().with_context(|| format!("can not read the storage nodes: path={}", path.display()))
    }

    fn parse(text: &str) -> anyhow::Result<Self> {
        let node = |line: &str| {
            let (name, role) =
                line.split_once(' ').with_context(|| format!("no role: {line:?}"))?;
            anyhow::Ok((name.to_owned(), role.parse()?))
        };
        text.lines().map(node).collect::<Result<_, _>>().map(Self)
    }

    /// `None` if it stores no data.
    pub fn role(&self, node: &str) -> Option<Role> {
        self.0.iter().find(|(name, _)| name == node).map(|(_, role)| *role)
    }

    /// Those with a metadata server. The first founds the cluster.
    pub fn with_mds(&self) -> Vec<String> {
        self.0.iter().filter(|(_, role)| *role == Role::Mds).map(|(name, _)| name.clone()).collect()
    }
}
