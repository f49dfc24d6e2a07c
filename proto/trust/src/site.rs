//! TLS between the workers of two clusters. Each side shows its host's certificate, and pins the
//! authority of the other.
//!
//! Called by the worker. Must never know what is said on a connection.

use crate::certificate::VerifiedHost;
use crate::tls::{Anchor, PeerCheck};
use crate::{Certificate, Credentials, Fingerprint, Policy, Refusal, Role, Trust};
use rustls::pki_types::ServerName;
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// Whom a cluster accepts as another site.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SitePin {
    /// The authority that an operator has named.
    pub fingerprint: Fingerprint,
    /// The newest policy that the site has sent since. Its authorities replace the named one.
    pub policy: Option<Policy>,
}

/// The host at the other end. `None` in the simulation.
#[derive(Clone, Debug)]
pub struct SitePeer(Option<VerifiedHost>);

/// The bytes of a connection.
pub trait SiteIo: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> SiteIo for T {}

/// A connection to another site.
pub struct SiteStream {
    /// Its bytes.
    pub io: Box<dyn SiteIo>,
    /// Its other end, which the caller checks with [`SitePin::accepts`] before each use.
    pub peer: SitePeer,
}

impl SitePin {
    /// Checks that a peer is a worker of this site, and was not revoked.
    ///
    /// # Errors
    /// Why not.
    pub fn accepts(&self, peer: &SitePeer) -> Result<(), Refusal> {
        let Some(VerifiedHost { host, issuer }) = &peer.0 else { return Ok(()) };
        let is_trusted = match &self.policy {
            Some(policy) => policy.authorities.iter().any(|it| it.fingerprint() == *issuer),
            None => self.fingerprint == *issuer,
        };

        if !is_trusted {
            Err(Refusal::Foreign)
        } else if self.policy.as_ref().is_some_and(|policy| policy.has_revoked(host)) {
            Err(Refusal::Revoked)
        } else if !host.may_act_as(Role::Worker, self.policy.as_ref()) {
            Err(Refusal::WrongRole)
        } else {
            Ok(())
        }
    }

    /// The authorities whose certificates the peer must show.
    fn fingerprints(&self) -> Vec<Fingerprint> {
        match &self.policy {
            Some(policy) => policy.authorities.iter().map(Certificate::fingerprint).collect(),
            None => vec![self.fingerprint],
        }
    }
}

impl Policy {
    /// The part that another site needs. It has no addresses and no tenants.
    pub fn for_sites(&self) -> Self {
        Self {
            cluster: self.cluster.clone(),
            revision: self.revision,
            authorities: self.authorities.clone(),
            lowest: self.lowest.clone(),
            workers: self.workers.clone(),
            lowest_unlisted: self.lowest_unlisted,
            ..Self::default()
        }
    }
}

impl Trust {
    /// Whether this process has what it needs to speak with another site.
    pub fn may_speak_to_sites(&self) -> bool {
        self.is_simulated() || self.host().is_some_and(|host| host.has(Role::Gateway))
    }

    /// Makes the handshake with a site that was called.
    ///
    /// # Errors
    /// `PermissionDenied` if the server is not of that site.
    pub async fn secure_to_site(&self, tcp: TcpStream, pin: &SitePin) -> io::Result<SiteStream> {
        if self.is_simulated() {
            return Ok(SiteStream { io: Box::new(tcp), peer: SitePeer(None) });
        }

        let check = PeerCheck::new(Anchor::Pinned(pin.fingerprints()), None);
        let config = check.client(Some(self.own()?.shown.clone())).map_err(io::Error::other)?;
        let name = ServerName::try_from(Role::Worker.dns_name()).map_err(io::Error::other)?;
        secured(TlsConnector::from(Arc::new(config)).connect(name, tcp).await, &check)
    }

    /// Makes the handshake with a caller that may be of any of these sites.
    ///
    /// # Errors
    /// `PermissionDenied` if it is of none.
    pub async fn secure_from_site(
        &self,
        tcp: TcpStream,
        pins: &[SitePin],
    ) -> io::Result<SiteStream> {
        if self.is_simulated() {
            return Ok(SiteStream { io: Box::new(tcp), peer: SitePeer(None) });
        }

        let pinned = pins.iter().flat_map(SitePin::fingerprints).collect();
        let check = PeerCheck::new(Anchor::Pinned(pinned), None);
        let config = check.server(&*self.own()?).map_err(io::Error::other)?;
        secured(TlsAcceptor::from(Arc::new(config)).accept(tcp).await, &check)
    }

    fn own(&self) -> io::Result<Arc<Credentials>> {
        self.credentials().ok_or_else(|| io::Error::other("this host has no certificate"))
    }
}

fn secured(made: io::Result<impl SiteIo + 'static>, check: &PeerCheck) -> io::Result<SiteStream> {
    let denied = |why: Refusal| io::Error::new(io::ErrorKind::PermissionDenied, why.to_string());
    let io = made.map_err(|error| check.refusal.get().map_or(error, |why| denied(*why)))?;
    // TLS lets a caller without a certificate in.
    let host = check.shown.get().ok_or_else(|| denied(Refusal::Foreign))?;
    Ok(SiteStream { io: Box::new(io), peer: SitePeer(Some(host.clone())) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Authority, Generation, Host};

    #[test]
    fn a_pin_accepts_only_living_workers_of_the_newest_authority() {
        let [old, new] = [(); 2].map(|()| Authority::generate().expect("a key"));
        let peer = |authority: &Authority, name: &str, role| {
            let (name, generation) = (name.parse().expect("a name"), Generation::FIRST);
            let host = Host { name, generation, roles: [role].into() };
            SitePeer(Some(VerifiedHost { host, issuer: authority.fingerprint() }))
        };

        let mut pin = SitePin { fingerprint: old.fingerprint(), policy: None };
        assert_eq!(pin.accepts(&peer(&old, "a", Role::Worker)), Ok(()));
        assert_eq!(pin.accepts(&peer(&new, "a", Role::Worker)), Err(Refusal::Foreign));
        assert_eq!(pin.accepts(&peer(&old, "a", Role::Chunkserver)), Err(Refusal::WrongRole));

        pin.policy = Some(Policy {
            authorities: vec![new.certificate().clone()],
            lowest: serde_json::from_str(r#"{"gone": 2}"#).expect("generations"),
            workers: Some(Default::default()),
            ..Policy::default()
        });
        assert_eq!(pin.accepts(&peer(&new, "a", Role::Worker)), Ok(()));
        assert_eq!(pin.accepts(&peer(&old, "a", Role::Worker)), Err(Refusal::Foreign));
        assert_eq!(pin.accepts(&peer(&new, "gone", Role::Worker)), Err(Refusal::Revoked));
        assert_eq!(pin.accepts(&peer(&new, "a", Role::Gateway)), Err(Refusal::WrongRole));
    }
}
