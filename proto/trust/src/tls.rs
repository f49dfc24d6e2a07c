//! The settings of TLS, and the check of the other side's certificate in a handshake: TLS 1.3 only,
//! no resumption, no early data.
//!
//! Called by `connector` and the acceptor. Each handshake has its own [`PeerCheck`], which keeps
//! what it has found.

use crate::certificate::{VerifiedHost, verify};
use crate::connection_rules::PolicyView;
use crate::{Certificate, Credentials, ExpectedServer, Fingerprint, Refusal};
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
    LazyLock::new(|| Arc::new(provider(ring_is_faster())));

/// aws-lc uses the vector instructions for AES only with AVX-512. ring needs just AVX2, and is
/// twice as fast on processors that have no more, such as AMD's Zen 3.
fn ring_is_faster() -> bool {
    #[cfg(target_arch = "x86_64")]
    return is_x86_feature_detected!("vaes")
        && is_x86_feature_detected!("vpclmulqdq")
        && !is_x86_feature_detected!("avx512f");
    #[cfg(not(target_arch = "x86_64"))]
    false
}

/// Key exchange and signatures are always aws-lc's. Either way a peer sees the same cipher suites.
fn provider(ring_encrypts: bool) -> CryptoProvider {
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    let of_ring = rustls::crypto::ring::cipher_suite::TLS13_AES_256_GCM_SHA384;
    for suite in &mut provider.cipher_suites {
        if ring_encrypts && suite.suite() == of_ring.suite() {
            *suite = of_ring;
        }
    }
    provider
}

/// Whose certificates count.
#[derive(Debug)]
pub(crate) enum Anchor {
    /// Those that credentials and policy accept.
    View(PolicyView),
    /// Those of the authorities that a token or a site names. The peer shows its authority's
    /// certificate.
    Pinned(Vec<Fingerprint>),
}

/// Checks the other side of one handshake.
#[derive(Debug)]
pub(crate) struct PeerCheck {
    anchor: Anchor,
    expected: Option<ExpectedServer>,
    /// Whose certificate was shown. It is proved only when the handshake has succeeded, or failed
    /// with `Revoked`.
    pub(crate) shown: OnceLock<VerifiedHost>,
    pub(crate) refusal: OnceLock<Refusal>,
}

impl PeerCheck {
    pub(crate) fn new(anchor: Anchor, expected: Option<ExpectedServer>) -> Arc<Self> {
        Arc::new(Self { anchor, expected, shown: OnceLock::new(), refusal: OnceLock::new() })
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
            Anchor::Pinned(named) => {
                verify(leaf, others.iter().filter(|other| named.contains(&Fingerprint::of(other))))
            }
        };
        let verified = verified.map_err(|refusal| self.refuse(refusal))?;
        let host = &self.shown.get_or_init(|| verified).host;
        let policy =
            if let Anchor::View(view) = &self.anchor { view.policy_of_keys() } else { None };
        if let Some(expected) = &self.expected {
            expected.ensure_is(host, policy).map_err(|refusal| self.refuse(refusal))?;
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

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::{CipherSuite, RootCertStore};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    #[tokio::test]
    async fn each_library_reads_what_the_other_has_encrypted() {
        let [of_aws_lc, of_ring] =
            [false, true].map(|ring| provider(ring).cipher_suites[0].tls13().expect("is TLS 1.3"));
        assert!(!std::ptr::eq(of_aws_lc, of_ring));

        let own = rcgen::generate_simple_self_signed(["server".to_owned()]).expect("signs");
        let sent = Vec::from_iter((0..100_000_u32).flat_map(u32::to_le_bytes));

        for client_has_ring in [false, true] {
            let mut roots = RootCertStore::empty();
            roots.add(own.cert.der().clone()).expect("parses");
            let client = ClientConfig::builder_with_provider(provider(client_has_ring).into())
                .with_safe_default_protocol_versions()
                .expect("has suites")
                .with_root_certificates(roots)
                .with_no_client_auth();
            let key = own.signing_key.serialize_der().try_into().expect("is a key");
            let server = ServerConfig::builder_with_provider(provider(!client_has_ring).into())
                .with_safe_default_protocol_versions()
                .expect("has suites")
                .with_no_client_auth()
                .with_single_cert(vec![own.cert.der().clone()], key)
                .expect("fits");

            let (near, far) = tokio::io::duplex(2 * sent.len());
            let name = ServerName::try_from("server").expect("is a name");
            let (mut client, mut server) = tokio::try_join!(
                TlsConnector::from(Arc::new(client)).connect(name, near),
                TlsAcceptor::from(Arc::new(server)).accept(far),
            )
            .expect("shakes hands");
            let suite = client.get_ref().1.negotiated_cipher_suite().map(|suite| suite.suite());
            assert_eq!(suite, Some(CipherSuite::TLS13_AES_256_GCM_SHA384));

            let mut received = Vec::new();
            client.write_all(&sent).await.expect("writes");
            client.shutdown().await.expect("ends");
            server.read_to_end(&mut received).await.expect("reads");
            assert!(received == sent, "client_has_ring={client_has_ring}");
        }
    }
}
