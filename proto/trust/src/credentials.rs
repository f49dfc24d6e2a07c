//! The key of a host, and what it needs beside the key to prove who it is.
//!
//! Versions of the text: 1: the line `spline-host 1`, then in PEM the key (P-256, PKCS #8), its
//! certificate, and the authorities.

use crate::certificate::{VerifiedHost, verify};
use crate::encoding::{blocks, hex_as_text};
use crate::{Certificate, Fingerprint, Host, TrustError};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateSigningRequestDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;
use std::fmt;
use std::sync::Arc;

const HEADER: &str = "spline-host 1";
/// What comes before the point of a P-256 key in DER: the algorithm, and the head of a bit string.
const BEFORE_POINT: &[u8] =
    b"\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00";

/// The public half of a [`HostKey`]: an uncompressed point of P-256. It is all that the authority
/// gets.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PublicKey([u8; 65]);
hex_as_text!(PublicKey, "a public key");

impl PublicKey {
    /// The key as bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Reads what [`as_bytes`](Self::as_bytes) gave.
    ///
    /// # Errors
    /// If the length is wrong.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, TrustError> {
        let wrong =
            |_| TrustError::Invalid(format!("not a public key: bytes={} expected=65", bytes.len()));
        bytes.try_into().map(Self).map_err(wrong)
    }

    /// The key of a [signing request](HostKey::signing_request). The signature is not checked: a
    /// certificate is of no use without the private key.
    ///
    /// # Errors
    /// If it is no request in PEM, or for another kind of key.
    pub fn of_signing_request(pem: &[u8]) -> Result<Self, TrustError> {
        let point = CertificateSigningRequestDer::from_pem_slice(pem).ok().and_then(|der| {
            let at = der.windows(BEFORE_POINT.len()).position(|bytes| bytes == BEFORE_POINT)?;
            der[at + BEFORE_POINT.len()..].first_chunk().copied()
        });
        let wrong = || TrustError::Invalid("not a signing request for a key of P-256".into());
        point.map(Self).ok_or_else(wrong)
    }
}

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// A private key. Only this crate can write it out.
#[derive(Clone)]
pub struct HostKey {
    pub(crate) pair: Arc<KeyPair>,
    public: PublicKey,
}

impl HostKey {
    /// A new key.
    ///
    /// # Errors
    /// If the system has no random numbers.
    pub fn generate() -> Result<Self, TrustError> {
        Self::of(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?)
    }

    /// Its public half.
    pub fn public(&self) -> PublicKey {
        self.public.clone()
    }

    /// Its public half as a certificate signing request (PKCS #10, in PEM).
    ///
    /// # Errors
    /// If the system has no random numbers.
    pub fn signing_request(&self) -> Result<String, TrustError> {
        Ok(rcgen::CertificateParams::default().serialize_request(&*self.pair)?.pem()?)
    }

    pub(crate) fn decode(pem: &str) -> Result<Self, TrustError> {
        let pair = KeyPair::from_pkcs8_pem_and_sign_algo(pem, &PKCS_ECDSA_P256_SHA256);
        Self::of(pair.map_err(|_| TrustError::Invalid("not a private key of P-256 in PEM".into()))?)
    }

    pub(crate) fn encode(&self) -> String {
        self.pair.serialize_pem()
    }

    /// The key as rustls takes it. Fails unless the first certificate is for this key.
    pub(crate) fn with_chain<'a>(
        &self,
        chain: impl IntoIterator<Item = &'a Certificate>,
    ) -> Result<CertifiedKey, TrustError> {
        let chain = chain.into_iter().map(|certificate| certificate.der().clone()).collect();
        let key = PrivatePkcs8KeyDer::from(self.pair.serialize_der());
        CertifiedKey::from_der(chain, key.into(), &crate::tls::PROVIDER)
            .map_err(|_| TrustError::Invalid("certificate is for another key".into()))
    }

    fn of(pair: KeyPair) -> Result<Self, TrustError> {
        Ok(Self { public: PublicKey::from_bytes(pair.public_key_raw())?, pair: Arc::new(pair) })
    }
}

impl fmt::Debug for HostKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HostKey(public {})", self.public)
    }
}

/// A host's key, its certificate, and the cluster's authorities at the time of issue.
#[derive(Clone, Debug)]
pub struct Credentials {
    pub(crate) key: HostKey,
    certificate: Certificate,
    authorities: Vec<Certificate>,
    verified: VerifiedHost,
    /// What a handshake shows. It includes the issuer, of which a joining host knows only the
    /// fingerprint.
    pub(crate) shown: Arc<CertifiedKey>,
}

impl Credentials {
    /// Puts the parts together.
    ///
    /// # Errors
    /// If the certificate is for another key, names no host, or is of none of the authorities.
    pub fn new(
        key: HostKey,
        certificate: Certificate,
        authorities: Vec<Certificate>,
    ) -> Result<Self, TrustError> {
        let verified = verify(certificate.der(), authorities.iter().map(Certificate::der))
            .map_err(|refusal| TrustError::Invalid(refusal.to_string()))?;
        let issuer =
            authorities.iter().find(|authority| authority.fingerprint() == verified.issuer);
        let shown = Arc::new(key.with_chain(std::iter::once(&certificate).chain(issuer))?);
        Ok(Self { key, certificate, authorities, verified, shown })
    }

    /// The host that they are for.
    pub fn host(&self) -> &Host {
        &self.verified.host
    }

    /// The host's certificate.
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// The authorities that are trusted until a policy names others.
    pub fn authorities(&self) -> &[Certificate] {
        &self.authorities
    }

    /// The authority that has issued the certificate.
    pub fn issuer(&self) -> Fingerprint {
        self.verified.issuer
    }

    pub(crate) fn encode(&self) -> String {
        let authorities: String = self.authorities.iter().map(Certificate::pem).collect();
        format!("{HEADER}\n{}{}{authorities}", self.key.encode(), self.certificate)
    }

    pub(crate) fn decode(text: &str) -> Result<Self, TrustError> {
        let [key, certificate, authorities @ ..] = &blocks(text, HEADER)?[..] else {
            return Err(TrustError::Invalid("key or certificate is missing".into()));
        };
        let authorities = authorities.iter().map(|pem| pem.parse()).collect::<Result<_, _>>()?;
        Self::new(HostKey::decode(key)?, certificate.parse()?, authorities)
    }
}
