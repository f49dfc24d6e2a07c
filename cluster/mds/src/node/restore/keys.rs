//! The keys of a restore: where the authority's comes from, and how the restore proves to a closed
//! cluster who it is.

use super::Source;
use crate::config::Config;
use crate::ops::hosts::keyring::{self, Keys};
use anyhow::ensure;
use spline_metadata::hosts::Register;
use spline_trust::{
    Credentials, Generation, Host, HostDir, HostKey, Policy, Role, Settings, Trust,
};
use std::path::Path;

/// A directory in `data_dir` that exists for a moment.
pub(super) const SCRATCH: &str = "restore.trust";

/// The keys in the `named` file, and those that lie with the source or in `data_dir`. Guests need
/// no key, so only the first must be readable.
pub(super) fn read(source: Source, named: Option<&Path>, data_dir: &Path) -> anyhow::Result<Keys> {
    let beside = source.path().map(|path| {
        if path.is_dir() { path.join(keyring::FILE) } else { path.with_added_extension("key") }
    });
    let mut keys = Keys::new();
    for path in beside.into_iter().chain([data_dir.join(keyring::FILE)]) {
        keys.extend(
            keyring::read(&path)
                .inspect_err(|error| tracing::warn!("{error:#}"))
                .unwrap_or_default(),
        );
    }
    if let Some(path) = named {
        ensure!(
            path.exists(),
            "no such key file; spline mds backup FILE writes FILE.key: key={}",
            path.display()
        );
        keys.extend(keyring::read(path)?);
    }
    Ok(keys)
}

/// A closed policy with the authority of this process's certificate, older than any other.
pub(super) fn first_policy(cluster: &str) -> Option<Policy> {
    let own = spline_trust::current().credentials()?;
    let authorities = own
        .authorities()
        .iter()
        .filter(|authority| authority.fingerprint() == own.issuer())
        .cloned()
        .collect();
    Some(Policy { cluster: cluster.to_owned(), revision: 1, authorities, ..Policy::default() })
}

/// On a host without a certificate, gives this process one that ends with it. Its name is new, so
/// no policy refuses it.
pub(super) fn certify_process(
    keys: &Keys,
    register: &Register,
    config: &Config,
) -> anyhow::Result<()> {
    let trust = spline_trust::current();
    let signer = register.signer().and_then(|signer| keys.get(&signer.certificate.fingerprint()));
    let Some(authority) =
        signer.or(keys.values().next()).filter(|_| trust.dir().is_some() && trust.host().is_none())
    else {
        return Ok(());
    };
    let name = format!("restore-{:08x}", rand::random::<u32>()).parse()?;
    let key = HostKey::generate()?;
    let certificate = authority.issue(
        &Host { name, generation: Generation::FIRST, roles: [Role::Mds].into() },
        &key.public(),
    )?;
    let authorities = keys.values().map(|authority| authority.certificate().clone()).collect();
    let dir = config.data_dir.join(SCRATCH);
    HostDir::new(&dir).store(&Credentials::new(key, certificate, authorities)?)?;
    spline_trust::install(Trust::open(Settings {
        dir: Some(dir.clone()),
        policy_file: None,
        local_tls: config.local_tls,
    })?);
    Ok(std::fs::remove_dir_all(spline_atomic_file::links::pin(&dir)?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_key_file_that_was_named_must_be_readable() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let (backup, key) = (dir.path().join("today"), dir.path().join("today.key"));
        // Not even root can read this as a file.
        std::fs::create_dir(&key).expect("creates");
        assert!(read(Source::Path(&backup), None, dir.path()).expect("goes on").is_empty());
        read(Source::Path(&backup), Some(&key), dir.path()).expect_err("is refused");
    }
}
