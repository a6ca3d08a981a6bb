//! The server certificate. It is reloaded when its files change, so renewal needs no restart.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;
use xxhash_rust::xxh3::xxh3_64;

const RELOAD_INTERVAL: Duration = Duration::from_secs(60);
const FILE_BYTES_MAX: u64 = 1_024 * 1_024;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsConfig {
    /// PEM file with the certificate and its intermediates.
    pub certificate_file: PathBuf,
    /// PEM file with its private key.
    pub key_file: PathBuf,
}

/// An error from loading the certificate. It never contains key material.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("{path} cannot be read: {source}")]
    Read { path: PathBuf, source: std::io::Error },
    #[error("{path} contains no PEM {what}")]
    Pem {
        path: PathBuf,
        /// `certificate` or `private key`.
        what: &'static str,
    },
    /// The certificate and key do not match, or their type is unsupported.
    #[error("certificate and key cannot be used: {0}")]
    Invalid(#[from] rustls::Error),
}

pub(crate) struct Certificate {
    config: TlsConfig,
    current: ArcSwap<LoadedCertificate>,
}

/// The server configuration and a digest of the files that it came from.
struct LoadedCertificate {
    server: Arc<ServerConfig>,
    digest: u64,
    /// Expiry of the leaf certificate in Unix seconds.
    not_after: Option<i64>,
}

impl Certificate {
    pub(crate) fn read(config: &TlsConfig) -> Result<Arc<Self>, TlsError> {
        let current = ArcSwap::from_pointee(load(config)?);
        Ok(Arc::new(Self { config: config.clone(), current }))
    }

    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(Arc::clone(&self.current.load().server))
    }

    /// Returns the remaining validity of the current certificate. It is negative after the expiry.
    pub(crate) fn seconds_left(&self) -> Option<i64> {
        Some(self.current.load().not_after? - x509_parser::time::ASN1Time::now().timestamp())
    }

    /// Checks the files periodically. Never returns.
    pub(crate) async fn refresh_loop(self: Arc<Self>) {
        let mut has_failed = false;
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            match self.reload() {
                Ok(is_new) => {
                    if is_new {
                        tracing::info!(file = %self.config.certificate_file.display(), "loaded a new certificate");
                    }
                    has_failed = false;
                }
                // Log only the first of consecutive failures.
                Err(error) if !has_failed => {
                    tracing::warn!(%error, "cannot reload the certificate; keeping the previous one");
                    has_failed = true;
                }
                Err(_) => {}
            }
        }
    }

    /// Returns true if the certificate changed.
    fn reload(&self) -> Result<bool, TlsError> {
        let next = load(&self.config)?;
        let is_new = next.digest != self.current.load().digest;
        if is_new {
            self.current.store(Arc::new(next));
        }
        Ok(is_new)
    }
}

fn load(config: &TlsConfig) -> Result<LoadedCertificate, TlsError> {
    let read = |path: &PathBuf| {
        let read = || {
            if std::fs::metadata(path)?.len() > FILE_BYTES_MAX {
                return Err(std::io::Error::other(format!("it is larger than {FILE_BYTES_MAX} bytes")));
            }
            std::fs::read(path)
        };
        read().map_err(|source| TlsError::Read { path: path.clone(), source })
    };
    let missing_pem = |path: &PathBuf, what| TlsError::Pem { path: path.clone(), what };
    let (certificate, key) = (read(&config.certificate_file)?, read(&config.key_file)?);
    let chain = CertificateDer::pem_slice_iter(&certificate).collect::<Result<Vec<_>, _>>();
    let chain = chain.ok().filter(|chain| !chain.is_empty());
    let chain = chain.ok_or_else(|| missing_pem(&config.certificate_file, "certificate"))?;
    let private =
        PrivateKeyDer::from_pem_slice(&key).map_err(|_| missing_pem(&config.key_file, "private key"))?;
    let leaf = chain.first().and_then(|leaf| x509_parser::parse_x509_certificate(leaf).ok());
    let not_after = leaf.map(|(_, leaf)| leaf.validity().not_after.timestamp());
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut server = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, private)?;
    server.alpn_protocols = vec![b"http/1.1".to_vec()];
    let digest = xxh3_64(&certificate) ^ xxh3_64(&key).rotate_left(1);
    Ok(LoadedCertificate { server: Arc::new(server), digest, not_after })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(folder: &std::path::Path) -> TlsConfig {
        let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let config =
            TlsConfig { certificate_file: folder.join("cert.pem"), key_file: folder.join("key.pem") };
        std::fs::write(&config.certificate_file, generated.cert.pem()).unwrap();
        std::fs::write(&config.key_file, generated.signing_key.serialize_pem()).unwrap();
        config
    }

    #[test]
    fn load_error_names_file_and_hides_key() {
        let folder = tempfile::tempdir().unwrap();
        let config = write(folder.path());
        assert!(load(&config).is_ok());
        let swapped = TlsConfig {
            certificate_file: config.key_file.clone(),
            key_file: config.certificate_file.clone(),
        };
        let message = load(&swapped).err().unwrap().to_string();
        assert!(message.ends_with("key.pem contains no PEM certificate"), "{message}");
        let other = tempfile::tempdir().unwrap();
        let mixed = TlsConfig { key_file: write(other.path()).key_file, ..config.clone() };
        assert!(matches!(load(&mixed), Err(TlsError::Invalid(_))));
        std::fs::remove_file(&config.key_file).unwrap();
        assert!(matches!(load(&config), Err(TlsError::Read { .. })));
    }

    #[test]
    fn reload_applies_valid_certificate_only() {
        let folder = tempfile::tempdir().unwrap();
        let certificate = Certificate::read(&write(folder.path())).unwrap();
        let first = certificate.current.load().digest;
        assert!(!certificate.reload().unwrap());
        std::fs::write(&certificate.config.key_file, "no key").unwrap();
        assert!(certificate.reload().is_err());
        assert_eq!(certificate.current.load().digest, first);
        write(folder.path());
        assert!(certificate.reload().unwrap());
        assert_ne!(certificate.current.load().digest, first);
    }
}
