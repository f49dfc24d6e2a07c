//! Which servers are trusted: those with a certificate from a CA of the host or of the store's
//! `ca_file`, or with one that is in that file.

use crate::{Error, Keys, Result};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};
use rustls_platform_verifier::Verifier;
use std::sync::Arc;

/// Those of the store's `ca_file`.
pub(super) fn certificates(keys: &Keys) -> Result<Vec<CertificateDer<'static>>> {
    let Some(path) = &keys.ca_file else { return Ok(Vec::new()) };
    let certificates: Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(keys.ca_text.as_bytes()).collect();
    certificates.ok().filter(|certificates| !certificates.is_empty()).ok_or_else(|| {
        Error::Refused(format!(
            "the file has no certificates, give one in PEM form, which begins with -----BEGIN \
             CERTIFICATE-----: ca_file={}",
            path.display()
        ))
    })
}

/// Reads the CAs of the host.
pub(super) fn config(own: &[CertificateDer<'static>]) -> Result<ClientConfig, rustls::Error> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let by_ca = Verifier::new_with_extra_roots(own.to_vec(), provider.clone())?;
    Ok(ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Pinning { own: own.to_vec(), by_ca }))
        .with_no_client_auth())
}

/// `openssl req -x509` marks its certificate as a CA's and gives it no `subjectAltName`, and webpki
/// refuses a server for each of these. But a certificate that the user has named for this store,
/// byte for byte, needs neither an issuer nor a name.
#[derive(Debug)]
struct Pinning {
    own: Vec<CertificateDer<'static>>,
    by_ca: Verifier,
}

impl ServerCertVerifier for Pinning {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        use CertificateError::{ExpiredContext, NotValidForNameContext, NotValidYetContext};
        use rustls::Error::InvalidCertificate;

        if !self.own.iter().any(|own| own[..] == certificate[..]) {
            return self.by_ca.verify_server_cert(certificate, intermediates, name, ocsp, now);
        }

        // The dates are the first thing that webpki checks.
        let parsed = ParsedCertificate::try_from(certificate)?;
        let nobody = RootCertStore::empty();
        if let Err(error @ InvalidCertificate(ExpiredContext { .. } | NotValidYetContext { .. })) =
            verify_server_cert_signed_by_trust_anchor(&parsed, &nobody, &[], now, &[])
        {
            return Err(error);
        }

        match verify_server_name(&parsed, name) {
            Err(InvalidCertificate(NotValidForNameContext { presented, .. }))
                if presented.is_empty() => {}
            other => other?,
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.by_ca.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.by_ca.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.by_ca.supported_verify_schemes()
    }
}
