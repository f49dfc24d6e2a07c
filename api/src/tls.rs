//! The server's certificate: the operator's, or one that is made at the first start.

use crate::Config;
use anyhow::Context;
use rcgen::{CertificateParams, DnType, KeyPair};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use spline_atomic_file::{Mode, Options, replace_durably};
use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::sync::Arc;
use tokio_rustls::TlsAcceptor;

/// `None` if the server speaks plain HTTP.
pub(crate) fn acceptor(config: &Config) -> anyhow::Result<Option<TlsAcceptor>> {
    let own = config.state_dir.join("self-signed.pem");
    let (certificate, key) = match config.has_certificate() {
        true => (&config.tls_certificate, &config.tls_key),
        false if config.has_tls() => (&own, &own),
        false => return Ok(None),
    };

    if !config.has_certificate() && !own.exists() {
        self_sign(config, &own).with_context(|| {
            format!("can not make a certificate, check state_dir: path={}", own.display())
        })?;
    }
    Ok(Some(Arc::new(load(certificate, key)?).into()))
}

fn load(certificate: &Path, key: &Path) -> anyhow::Result<ServerConfig> {
    let chain: Vec<_> = (CertificateDer::pem_file_iter(certificate).and_then(Iterator::collect))
        .with_context(|| {
            format!("can not read the certificate, in PEM: path={}", certificate.display())
        })?;
    let secret = PrivateKeyDer::from_pem_file(key).with_context(|| {
        format!("can not read the key, in PEM and without a passphrase: path={}", key.display())
    })?;

    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let server = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth();
    server.with_single_cert(chain, secret).with_context(|| {
        let (certificate, key) = (certificate.display(), key.display());
        format!("can not use the certificate with this key: {certificate} and {key}")
    })
}

/// Writes certificate and key to `path`, and the certificate alone beside it, for clients.
fn self_sign(config: &Config, path: &Path) -> anyhow::Result<()> {
    let mut names = config.all_names();
    names.extend(
        Some(config.listen.ip()).filter(|ip| !ip.is_unspecified()).map(|it| it.to_string()),
    );
    let key = KeyPair::generate()?;
    let mut parameters = CertificateParams::new(names)?;
    // Of several trusted certificates with one subject, OpenSSL tries only the first.
    let unique = RandomState::new().hash_one(path);
    parameters.distinguished_name.push(DnType::CommonName, format!("spline-api {unique:016x}"));
    let certificate = parameters.self_signed(&key)?.pem();

    fs::create_dir_all(&config.state_dir)?;
    // The key comes last, because a start that finds it makes nothing.
    let public = path.with_extension("crt");
    replace_durably(&public, certificate.as_bytes(), Options::default())?;
    let private = Options { mode: Mode::PRIVATE, ..Options::default() };
    replace_durably(path, (certificate + &key.serialize_pem()).as_bytes(), private)?;

    tracing::info!(path = %public.display(), "made a self-signed certificate; give it to clients");
    Ok(())
}
