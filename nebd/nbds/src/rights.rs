//! The rights of this process's client, as the access file changes.
//!
//! Asked by `options` for each option, and by `relay` every [`LOOK_EVERY`]. Must not know:
//! connections.

use crate::access::{Access, ClientName, Fingerprint, Grant, Right};
use anyhow::{Context, ensure};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Time between two looks at the file.
pub(crate) const LOOK_EVERY: Duration = Duration::from_millis(300);
/// Looks in a row at which a right must be missing, together well below a second. While an editor
/// saves, the file is empty or gone for a moment, and that must cut nobody.
const MISSES_MAX: u8 = 2;

/// A client that the access file named when it connected.
pub(crate) struct Rights {
    client: ClientName,
    certificate: Fingerprint,
    path: PathBuf,
    access: Access,
    misses: u8,
    is_broken: bool,
}

impl Rights {
    pub(crate) fn of(certificate: Fingerprint, path: &Path) -> anyhow::Result<Self> {
        let access = Access::load(path)?;
        let (client, _) = access.owner(&certificate).with_context(|| {
            format!(
                "its certificate is not in the access file: certificate={certificate} path={}",
                path.display()
            )
        })?;
        Ok(Self {
            client: client.clone(),
            certificate,
            path: path.to_owned(),
            access,
            misses: 0,
            is_broken: false,
        })
    }

    pub(crate) const fn client(&self) -> &ClientName {
        &self.client
    }

    /// What the file grants now.
    pub(crate) fn now(&mut self) -> anyhow::Result<&Grant> {
        self.access.reload(&self.path)?;
        Ok(self.access.owner(&self.certificate).context("it was removed from the access file")?.1)
    }

    /// Fails once a right in use is gone. While the file has a mistake, its last valid content
    /// counts, unless the client's own section was edited: that may be a mistyped revocation.
    pub(crate) fn keep(&mut self, volume: &str, right: Right) -> anyhow::Result<()> {
        let mistake = self.access.reload(&self.path).err();
        let owner = self
            .access
            .owner(&self.certificate)
            .filter(|(name, _)| mistake.is_none() || !self.access.is_edited(name, &self.path));
        if let Some(error) = mistake.as_ref().filter(|_| !self.is_broken) {
            if owner.is_some() {
                tracing::error!("client keeps its rights for now: {error:#}");
            } else {
                tracing::error!("client's section is changed and grants nothing: {error:#}");
            }
        }
        self.is_broken = mistake.is_some();

        let granted = owner.and_then(|(_, grant)| grant.right(volume));
        self.misses = if granted >= Some(right) { 0 } else { self.misses + 1 };
        ensure!(self.misses < MISSES_MAX, "its right is gone: volume={volume} right={right}");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_right_survives_an_editor_and_a_mistake_but_not_a_second_without_it() {
        assert!(LOOK_EVERY * u32::from(MISSES_MAX) < Duration::from_secs(1));
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("access");
        let certificate = Fingerprint::of(b"a");
        let [write, read] = ["write", "read"]
            .map(|key| format!("[a]\ncertificate = '{certificate}'\n{key} = ['v']"));
        std::fs::write(&path, &write).unwrap();
        let mut rights = Rights::of(certificate, &path).unwrap();
        let broken = format!("{write}\n# Another client.\n[b");
        for text in ["", &write, "[", &write, "", &write, &broken, &broken, &broken, &read] {
            std::fs::write(&path, text).unwrap();
            rights.keep("v", Right::Write).unwrap();
        }
        assert!(rights.keep("v", Right::Write).is_err());
    }

    #[test]
    fn a_mistyped_revocation_ends_the_right() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("access");
        let certificate = Fingerprint::of(b"a");
        let valid = format!("[a]\ncertificate = '{certificate}'\nwrite = ['v']\n");
        for mistyped in [
            valid.replace("['v']", "["),
            valid.replace("[a]", "#[a]"),
            format!("{valid}enabled = false"),
            "[b".to_owned(),
        ] {
            std::fs::write(&path, &valid).unwrap();
            let mut rights = Rights::of(certificate.clone(), &path).unwrap();
            std::fs::write(&path, &mistyped).unwrap();
            rights.keep("v", Right::Write).unwrap();
            assert!(rights.keep("v", Right::Write).is_err(), "{mistyped}");
        }
    }
}
