//! Reads PEM files.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use berth_io::blocking::check_regular;
use berth_io::tls::{DAMAGED_PEM, parse_certificates};
use berth_io::{Secret, text};
use ring::digest;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::{CA_FILE, CERTIFICATE_FILE, DEFAULT_NODE_NAME, KEY_FILE, TlsError};

/// The location and purpose of a set of TLS files.
#[derive(Debug)]
pub(super) enum TlsSource {
    Node { dir: PathBuf, node_name: String },
    Client { dir: Option<PathBuf>, node_name: String },
    Server { certificate: PathBuf, key: PathBuf },
}

pub(super) struct TlsFiles {
    pub(super) authorities: Option<PemFile>,
    /// The certificate and its key.
    pub(super) pair: Option<[PemFile; 2]>,
}

pub(super) struct PemFile {
    path: PathBuf,
    text: Secret,
}

impl TlsSource {
    pub(super) fn node_name(&self) -> &str {
        match self {
            Self::Node { node_name, .. } | Self::Client { node_name, .. } => node_name,
            Self::Server { .. } => DEFAULT_NODE_NAME,
        }
    }

    pub(super) fn path(&self) -> Option<&Path> {
        match self {
            Self::Node { dir: path, .. } | Self::Server { certificate: path, .. } => Some(path),
            Self::Client { dir, .. } => dir.as_deref(),
        }
    }

    pub(super) fn read(&self) -> Result<TlsFiles, TlsError> {
        match self {
            Self::Client { dir: None, .. } => Ok(TlsFiles { authorities: None, pair: None }),
            Self::Server { certificate, key } => {
                Ok(TlsFiles { authorities: None, pair: Some(read_pair(certificate, key)?) })
            }
            Self::Node { dir, .. } | Self::Client { dir: Some(dir), .. } => {
                let authorities = Some(read_authorities(dir)?);
                let (certificate, key) = (dir.join(CERTIFICATE_FILE), dir.join(KEY_FILE));
                let has_pair = matches!(self, Self::Node { .. }) || certificate.exists() || key.exists();
                Ok(TlsFiles {
                    authorities,
                    pair: has_pair.then(|| read_pair(&certificate, &key)).transpose()?,
                })
            }
        }
    }
}

fn read_pair(certificate: &Path, key: &Path) -> Result<[PemFile; 2], TlsError> {
    Ok([PemFile::read_regular(certificate)?, PemFile::read_regular(key)?])
}

fn read_authorities(dir: &Path) -> Result<PemFile, TlsError> {
    use io::ErrorKind::{NotADirectory, NotFound};
    match PemFile::read_regular(&dir.join(CA_FILE)) {
        Err(TlsError::Read { source, .. }) if matches!(source.kind(), NotFound | NotADirectory) => {
            let problem = format!(
                "expected a folder that contains {CA_FILE}, such as DIR/node from `berth certs create DIR`"
            );
            Err(TlsError::Unusable { path: dir.to_owned(), problem })
        }
        result => result,
    }
}

impl TlsFiles {
    pub(super) fn digest(&self) -> Vec<u8> {
        let files = self.authorities.iter().chain(self.pair.iter().flatten());
        files
            .flat_map(|file| digest::digest(&digest::SHA256, file.text.expose().as_bytes()).as_ref().to_vec())
            .collect()
    }
}

impl PemFile {
    fn read_regular(path: &Path) -> Result<Self, TlsError> {
        check_regular(path).map_err(|source| TlsError::Read { path: path.to_owned(), source })?;
        Self::read(path)
    }

    fn read(path: &Path) -> Result<Self, TlsError> {
        Ok(Self { path: path.to_owned(), text: read_pem(path)? })
    }

    pub(super) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let chain = parse_certificates(self.text.expose()).map_err(|problem| self.unusable(problem))?;
        if chain.is_empty() { Err(self.lacks("certificate")) } else { Ok(chain) }
    }

    pub(super) fn key(&self) -> Result<PrivateKeyDer<'static>, TlsError> {
        PrivateKeyDer::from_pem_slice(self.text.expose().as_bytes()).map_err(|error| match error {
            _ if self.text.expose().contains("ENCRYPTED") => {
                self.unusable("the key is encrypted; remove its passphrase with `openssl pkey`")
            }
            pem::Error::NoItemsFound => self.lacks("private key"),
            _ => self.unusable(DAMAGED_PEM),
        })
    }

    pub(super) fn unusable(&self, problem: impl Into<String>) -> TlsError {
        TlsError::Unusable { path: self.path.clone(), problem: problem.into() }
    }

    fn lacks(&self, what: &'static str) -> TlsError {
        TlsError::Pem { path: self.path.clone(), what }
    }
}

/// Reads the text of a PEM file.
pub fn read_pem(path: &Path) -> Result<Secret, TlsError> {
    let pem = File::open(path).and_then(|mut file| text::read_pem(&mut file));
    pem.map_err(|source| TlsError::Read { path: path.to_owned(), source })
}

/// Reads all certificates in a PEM file. Fails if there is none.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    PemFile::read(path)?.certificates()
}
