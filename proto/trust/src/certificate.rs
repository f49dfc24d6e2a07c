//! Certificates, and the check that an authority has issued one. Pure: it reads no clock.

use crate::encoding::{hash, hex_as_text, serde_as_text};
use crate::{Host, Refusal, TrustError};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;
use webpki::{EndEntityCert, KeyUsage};

/// Certificates are checked as of 1 January 4000. Ours run until 4096, so no clock keeps a host
/// out, and one with a real end is refused.
const CHECKED_AT: Duration = Duration::from_secs(64_060_588_800);

/// Names an authority: the first 128 bits of the SHA-256 of its certificate.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Fingerprint([u8; 16]);
hex_as_text!(Fingerprint, "a fingerprint");

impl Fingerprint {
    pub(crate) fn of(bytes: &[u8]) -> Self {
        Self(hash(bytes))
    }
}

/// The certificate of a host or an authority. It is no secret. Its text is PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct Certificate {
    pem: String,
    der: CertificateDer<'static>,
}

impl Certificate {
    /// As PEM.
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// As DER.
    pub fn der(&self) -> &CertificateDer<'static> {
        &self.der
    }

    /// Its fingerprint.
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.der)
    }

    /// The host that it names. Does not check who has issued it.
    ///
    /// # Errors
    /// If it names none.
    pub fn host(&self) -> Result<Host, TrustError> {
        let host = EndEntityCert::try_from(&self.der).ok().and_then(|parsed| host_in(&parsed));
        host.ok_or_else(|| TrustError::Invalid(Refusal::NoHost.to_string()))
    }
}

impl FromStr for Certificate {
    type Err = TrustError;

    fn from_str(text: &str) -> Result<Self, TrustError> {
        // A second block could be a key, which would be passed on with the text.
        let is_alone = text.matches("-----BEGIN ").count() == 1;
        match CertificateDer::from_pem_slice(text.as_bytes()) {
            Ok(der) if is_alone && EndEntityCert::try_from(&der).is_ok() => {
                Ok(Self { pem: format!("{}\n", text.trim()), der })
            }
            _ => Err(TrustError::Invalid("not one certificate in PEM".into())),
        }
    }
}

impl fmt::Display for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.pem)
    }
}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Certificate({})", self.fingerprint())
    }
}
serde_as_text!(Certificate);

/// A host, and the authority that vouches for it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct VerifiedHost {
    pub(crate) host: Host,
    pub(crate) issuer: Fingerprint,
}

/// Checks that one of the authorities has itself issued the certificate to a host. There are no
/// intermediate authorities.
pub(crate) fn verify<'a, 'der: 'a>(
    certificate: &CertificateDer<'_>,
    authorities: impl Iterator<Item = &'a CertificateDer<'der>>,
) -> Result<VerifiedHost, Refusal> {
    let parsed = EndEntityCert::try_from(certificate).map_err(|_| Refusal::Foreign)?;
    let algorithms = crate::tls::PROVIDER.signature_verification_algorithms.all;
    let time = UnixTime::since_unix_epoch(CHECKED_AT);

    for authority in authorities {
        let Ok(anchor) = webpki::anchor_from_trusted_cert(authority) else { continue };
        if *anchor.subject != *parsed.issuer() {
            continue;
        }
        // Every host is client and server, so one usage stands for both.
        let usage = KeyUsage::client_auth();
        match parsed.verify_for_usage(algorithms, &[anchor], &[], time, usage, None, None) {
            Ok(_) => {
                let host = host_in(&parsed).ok_or(Refusal::NoHost)?;
                return Ok(VerifiedHost { host, issuer: Fingerprint::of(authority) });
            }
            Err(webpki::Error::CertExpired { .. }) => return Err(Refusal::Expired),
            Err(_) => {}
        }
    }
    Err(Refusal::Foreign)
}

fn host_in(certificate: &EndEntityCert<'_>) -> Option<Host> {
    Host::from_dns_names(&certificate.valid_dns_names().collect::<Vec<_>>())
}
