//! The authority of a cluster: the key that issues the certificates of hosts.
//!
//! Called by the metadata server. Must not know who deserves a certificate.
//!
//! Versions of the text: 1: the line `spline-authority 1`, then in PEM the key (P-256, PKCS #8) and
//! its certificate.

use crate::encoding::blocks;
use crate::{
    Certificate, Credentials, Fingerprint, Host, HostKey, PublicKey, TrustError, private_files,
};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyUsagePurpose, date_time_ymd,
};
use std::path::Path;

const HEADER: &str = "spline-authority 1";

/// An authority with its private key.
#[derive(Clone, Debug)]
pub struct Authority {
    key: HostKey,
    certificate: Certificate,
}

impl Authority {
    /// A new authority.
    ///
    /// # Errors
    /// If the system has no random numbers.
    pub fn generate() -> Result<Self, TrustError> {
        let key = HostKey::generate()?;
        let certificate = own_params(&key)?.self_signed(&*key.pair)?.pem().parse()?;
        Ok(Self { key, certificate })
    }

    /// Its certificate.
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// The fingerprint of its certificate.
    pub fn fingerprint(&self) -> Fingerprint {
        self.certificate.fingerprint()
    }

    /// Certifies that whoever has the private half of `key` is `host`.
    ///
    /// # Errors
    /// If signing fails.
    pub fn issue(&self, host: &Host, key: &PublicKey) -> Result<Certificate, TrustError> {
        let mut params = params("Spline host", host.dns_names())?;
        params.extended_key_usages = vec![ServerAuth, ClientAuth];
        params.use_authority_key_identifier_extension = true;
        self.sign(&params, key)
    }

    /// A new key with its certificate, for the host on which the authority is.
    ///
    /// # Errors
    /// If signing fails.
    pub fn credentials(&self, host: &Host) -> Result<Credentials, TrustError> {
        let key = HostKey::generate()?;
        let certificate = self.issue(host, &key.public())?;
        Credentials::new(key, certificate, vec![self.certificate.clone()])
    }

    pub(crate) fn sign(
        &self,
        params: &CertificateParams,
        key: &PublicKey,
    ) -> Result<Certificate, TrustError> {
        params.signed_by(key, &Issuer::new(own_params(&self.key)?, &*self.key.pair))?.pem().parse()
    }

    /// The authority as text, with its **private key**.
    pub fn encode(&self) -> String {
        format!("{HEADER}\n{}{}", self.key.encode(), self.certificate)
    }

    /// Reads what [`encode`](Self::encode) gave.
    ///
    /// # Errors
    /// If it is damaged, or of an unknown version.
    pub fn decode(text: &str) -> Result<Self, TrustError> {
        let [key, certificate] = &blocks(text, HEADER)?[..] else {
            return Err(TrustError::Invalid("expected one key and one certificate".into()));
        };
        let (key, certificate) = (HostKey::decode(key)?, certificate.parse()?);
        key.with_chain([&certificate])?;
        Ok(Self { key, certificate })
    }

    /// Replaces the file, atomically and durably. Only its owner may read it.
    ///
    /// # Errors
    /// If it can not be written.
    pub fn save(&self, path: &Path) -> Result<(), TrustError> {
        private_files::replace(path, self.encode().as_bytes(), None)
    }

    /// Reads the file; `None` if there is none.
    ///
    /// # Errors
    /// If it can not be read, or is damaged.
    pub fn load(path: &Path) -> Result<Option<Self>, TrustError> {
        let remedy = "copy it from another metadata server, or from a backup";
        private_files::load(path, Self::decode, remedy)
    }
}

/// The authority's name follows from its key: two authorities differ by name, and issuing needs no
/// parser of certificates.
fn own_params(key: &HostKey) -> Result<CertificateParams, TrustError> {
    let name = format!("Spline authority {}", Fingerprint::of(key.public().as_bytes()));
    let mut params = params(&name, Vec::new())?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    Ok(params)
}

fn params(common_name: &str, dns_names: Vec<String>) -> Result<CertificateParams, TrustError> {
    let mut params = CertificateParams::new(dns_names)?;
    params.distinguished_name.push(DnType::CommonName, common_name);
    (params.not_before, params.not_after) = (date_time_ymd(1975, 1, 1), date_time_ymd(4096, 1, 1));
    Ok(params)
}
