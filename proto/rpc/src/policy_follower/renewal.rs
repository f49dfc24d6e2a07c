//! Replaces the host's key. All processes of the host are told to, and the one that gets the lock
//! does it.
//!
//! The new key is on disk before it is named in a call, and the old one counts until the new one
//! was reported. So after a crash at any point the host either has the new certificate, or asks
//! again for the same key.

use super::blocking;
use crate::mds as pb;
use crate::metadata_leader::{Call, Failure, Leader};
use spline_trust::{Certificate, Credentials, HostDir, HostKey, HostLock, Trust, TrustError};
use std::sync::Arc;

#[derive(Debug, thiserror::Error)]
pub(super) enum RenewalError {
    #[error(transparent)]
    Call(#[from] Failure),
    #[error(transparent)]
    Trust(#[from] TrustError),
}

/// Replaces `due`, unless another process does or did.
pub(super) async fn renew(
    trust: &Trust,
    due: Arc<Credentials>,
    leader: &Leader,
    call: Call<'_>,
) -> Result<(), RenewalError> {
    let Some(dir) = trust.dir().cloned() else { return Ok(()) };
    let (host, within) = (due.host().clone(), dir.clone());
    let Some((lock, key)) = blocking(move || prepare(&within, &due)).await? else { return Ok(()) };
    let request = pb::RenewHostRequest {
        host: host.name.to_string(),
        generation: host.generation.get(),
        public_key: key.public().as_bytes().to_vec(),
    };
    let asked = leader.ask(call, pb::hosts::Renew, request);
    let issued = asked.await?.message;
    let authorities = issued.authorities.iter().map(certificate).collect::<Result<_, _>>()?;
    let (new, trust) =
        (Credentials::new(key, certificate(&issued.certificate)?, authorities)?, trust.clone());
    Ok(blocking(move || {
        dir.store(&new)?;
        drop(lock);
        trust.reload()
    })
    .await?)
}

fn prepare(dir: &HostDir, due: &Credentials) -> Result<Option<(HostLock, HostKey)>, TrustError> {
    let Some(lock) = dir.try_lock()? else { return Ok(None) };
    if dir.load()?.is_some_and(|stored| stored.certificate() != due.certificate()) {
        return Ok(None);
    }
    Ok(Some((lock, dir.next_key()?)))
}

fn certificate(pem: impl AsRef<[u8]>) -> Result<Certificate, TrustError> {
    String::from_utf8_lossy(pem.as_ref()).parse()
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_trust::{Authority, Generation, Host};

    #[test]
    fn one_process_renews_and_the_next_goes_on_with_its_key()
    -> Result<(), Box<dyn std::error::Error>> {
        let (temporary, authority) = (tempfile::tempdir()?, Authority::generate()?);
        let dir = HostDir::new(temporary.path());
        let host = Host { name: "a".parse()?, generation: Generation::FIRST, roles: [].into() };
        let due = authority.credentials(&host)?;
        dir.store(&due)?;
        let (lock, key) = prepare(&dir, &due)?.expect("the first");
        assert!(prepare(&dir, &due)?.is_none(), "another one is at it");
        drop(lock);
        assert_eq!(prepare(&dir, &due)?.expect("after a crash").1.public(), key.public());
        dir.store(&authority.credentials(&Host { generation: host.generation.next(), ..host })?)?;
        assert!(prepare(&dir, &due)?.is_none(), "it is done");
        Ok(())
    }
}
