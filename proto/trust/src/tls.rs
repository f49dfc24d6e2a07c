//! The settings of TLS, and the check of the other side's certificate in a handshake: TLS 1.3 only,
//! no resumption, no early data.
//!
//! Called by `connector` and the acceptor. Each handshake has its own [`PeerCheck`], which keeps
//! what it has found.

use crate::certificate::{VerifiedHost, verify};
use crate::connection_rules::PolicyView;
use crate::{Certificate, Credentials, Fingerprint, Refusal, Role};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme,
};
use std::sync::{Arc, LazyLock, OnceLock};

pub(crate) static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(rustls::crypto::aws_lc_rs::default_provider()));

/// Whose certificates count.
#[derive(Debug)]
pub(crate) enum Anchor {
    /// Those that credentials and policy accept.
    View(PolicyView),
    /// Those of the authority that a token names. The server shows that authority's certificate.
    Token(Fingerprint),
}

/// Checks the other side of one handshake.
#[derive(Debug)]
pub(crate) struct PeerCheck {
    anchor: Anchor,
    role: Option<Role>,
    /// Whose certificate was shown. It is proved only when the handshake has succeeded, or failed
    /// with `Revoked`.
    pub(crate) shown: OnceLock<VerifiedHost>,
    pub(crate) refusal: OnceLock<Refusal>,
}

impl PeerCheck {
    pub(crate) fn new(anchor: Anchor, role: Option<Role>) -> Arc<Self> {
        Arc::new(Self { anchor, role, shown: OnceLock::new(), refusal: OnceLock::new() })
    }

    pub(crate) fn client(
        self: &Arc<Self>,
        own: Option<Arc<CertifiedKey>>,
    ) -> Result<ClientConfig, Error> {
        let builder = ClientConfig::builder_with_provider(PROVIDER.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(self.clone());
        let mut config = match own {
            Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
            None => builder.with_no_client_auth(),
        };
        config.resumption = rustls::client::Resumption::disabled();
        Ok(config)
    }

    pub(crate) fn server(self: &Arc<Self>, own: &Credentials) -> Result<ServerConfig, Error> {
        let mut config = ServerConfig::builder_with_provider(PROVIDER.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(self.clone())
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(own.shown.clone())));
        config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    fn certificate(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        let verified = match &self.anchor {
            Anchor::View(view) => verify(leaf, view.authorities().iter().map(Certificate::der)),
            Anchor::Token(named) => verify(
                leaf,
                others.iter().find(|other| Fingerprint::of(other) == *named).into_iter(),
            ),
        };
        let verified = verified.map_err(|refusal| self.refuse(refusal))?;
        let host = &self.shown.get_or_init(|| verified).host;
        let policy =
            if let Anchor::View(view) = &self.anchor { view.policy_of_keys() } else { None };
        if self.role.is_some_and(|role| !host.may_act_as(role, policy)) {
            return Err(self.refuse(Refusal::WrongRole));
        }
        Ok(())
    }

    /// The generation is judged after the signature: anybody can show an old certificate, but only
    /// a copy of the key deserves an alarm.
    fn signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let valid = rustls::crypto::verify_tls13_signature(
            message,
            leaf,
            signed,
            &PROVIDER.signature_verification_algorithms,
        )?;
        let shown = self.shown.get().ok_or(Error::NoCertificatesPresented)?;
        if let Anchor::View(view) = &self.anchor {
            view.accepts(shown).map_err(|refusal| self.refuse(refusal))?;
        }
        Ok(valid)
    }

    fn refuse(&self, refusal: Refusal) -> Error {
        self.refusal.get_or_init(|| refusal).to_tls()
    }
}

/// The methods that the verifiers of both sides have in common.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(self.refuse(Refusal::Version))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.signature(message, leaf, signed)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            PROVIDER.signature_verification_algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for PeerCheck {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.certificate(leaf, others).map(|()| ServerCertVerified::assertion())
    }

    signatures!();
}

impl ClientCertVerifier for PeerCheck {
    /// A host that joins has no certificate yet.
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.certificate(leaf, others).map(|()| ClientCertVerified::assertion())
    }

    signatures!();
}
