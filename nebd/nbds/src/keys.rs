//! The authority of NBD clients and servers. It has nothing to do with the cluster's, so neither
//! accepts the other's certificates.
//!
//! Called by `spline nbd client add` and `spline nbd certify`; the server never has the authority's
//! key. Certificates run from 1975 to 4096, so no clock locks a client out. Keys are ECDSA P-256,
//! which all clients know. Must not know: where files lie.

use crate::access::{ClientName, Fingerprint};
use anyhow::Context;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use rustls::pki_types::ServerName;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// The subject of every authority. It must not change: certificates of existing authorities name
/// their issuer by it.
const AUTHORITY: &str = "Spline NBD authority";

/// An authority with its key.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
}

/// What a new client gets.
pub struct ClientKeys {
    /// Name and content of each file. QEMU and libnbd look for these names.
    pub files: [(&'static str, String); 3],
    /// Stands for the client in the access file.
    pub fingerprint: Fingerprint,
}

impl Authority {
    /// Makes the file of a new authority: its key, then its certificate.
    ///
    /// # Errors
    /// If the system has no random numbers.
    pub fn generate() -> anyhow::Result<String> {
        let key = KeyPair::generate()?;
        Ok(key.serialize_pem() + &of_authority().self_signed(&key)?.pem())
    }

    /// Reads what [`Authority::generate`] has made.
    ///
    /// # Errors
    /// If it is something else.
    pub fn parse(pem: &str) -> anyhow::Result<Self> {
        let (key, certificate) =
            pem.split_at(pem.find("-----BEGIN CERTIFICATE").context("it has no certificate")?);
        Ok(Self {
            issuer: Issuer::new(of_authority(), KeyPair::from_pem(key)?),
            certificate: certificate.to_owned(),
        })
    }

    /// Makes the file of a server that clients reach by these names and addresses: its key, its
    /// certificate, the authority's.
    ///
    /// # Errors
    /// If a name is not valid.
    pub fn server(&self, names: &[String]) -> anyhow::Result<String> {
        let (key, certificate) =
            self.issue("NBD server", names, ExtendedKeyUsagePurpose::ServerAuth)?;
        Ok(key + &certificate.pem() + &self.certificate)
    }

    /// Makes the files of a client.
    ///
    /// # Errors
    /// If the system has no random numbers.
    pub fn client(&self, name: &ClientName) -> anyhow::Result<ClientKeys> {
        // GnuTLS may take the subject for a host's name. With blanks it is none, so no client can
        // pose as a server.
        let (key, certificate) =
            self.issue(&format!("NBD client {name}"), &[], ExtendedKeyUsagePurpose::ClientAuth)?;
        let files = [
            ("ca-cert.pem", self.certificate.clone()),
            ("client-cert.pem", certificate.pem()),
            ("client-key.pem", key),
        ];
        Ok(ClientKeys { files, fingerprint: Fingerprint::of(certificate.der()) })
    }

    /// Writes no key usage: if there is one, some versions of QEMU want keyEncipherment, which
    /// ECDSA does not have.
    fn issue(
        &self,
        subject: &str,
        names: &[String],
        purpose: ExtendedKeyUsagePurpose,
    ) -> anyhow::Result<(String, rcgen::Certificate)> {
        let mut wanted = CertificateParams::new(names)?;
        wanted.distinguished_name.push(DnType::CommonName, subject);
        wanted.is_ca = IsCa::ExplicitNoCa;
        wanted.extended_key_usages = vec![purpose];
        let key = KeyPair::generate()?;
        Ok((key.serialize_pem(), wanted.signed_by(&key, &self.issuer)?))
    }
}

fn of_authority() -> CertificateParams {
    let mut wanted = CertificateParams::default();
    wanted.distinguished_name.push(DnType::CommonName, AUTHORITY);
    wanted.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    wanted.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    wanted
}

/// Checks a name or an address for a server's certificate.
///
/// # Errors
/// If it is neither.
pub fn server_name(text: &str) -> Result<String, String> {
    match ServerName::try_from(text) {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => Err(format!(
            "not a host's name or address: value={text:?}; write it without port and brackets"
        )),
    }
}

/// This host's name, `localhost`, and the addresses of its interfaces.
///
/// # Errors
/// If the kernel does not list the interfaces.
pub fn own_names() -> anyhow::Result<Vec<String>> {
    let interfaces = nix::ifaddrs::getifaddrs()
        .context("can not list this host's addresses, name them to `spline nbd certify`")?;
    let addresses: BTreeSet<IpAddr> = interfaces
        .filter_map(|interface| {
            let address = interface.address?;
            let v6 = address
                .as_sockaddr_in6()
                .map(|v6| v6.ip())
                .filter(|ip| !ip.is_unicast_link_local());
            v6.map(IpAddr::V6).or(address.as_sockaddr_in().map(|v4| v4.ip().into()))
        })
        .collect();
    let host = server_name(&rustix::system::uname().nodename().to_string_lossy());
    let names: BTreeSet<String> = host.into_iter().chain(["localhost".into()]).collect();
    Ok(names.into_iter().chain(addresses.iter().map(IpAddr::to_string)).collect())
}
