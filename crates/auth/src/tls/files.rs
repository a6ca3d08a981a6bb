//! Reads PEM files.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use berth_azure::blocking::check_regular;
use ring::digest;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use zeroize::Zeroizing;

use super::{CA_FILE, CERTIFICATE_FILE, DEFAULT_NODE_NAME, KEY_FILE, TlsError};

const FILE_BYTES_MAX: u64 = 1_024 * 1_024;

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
    bytes: Zeroizing<Vec<u8>>,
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
        files.flat_map(|file| digest::digest(&digest::SHA256, &file.bytes).as_ref().to_vec()).collect()
    }
}

impl PemFile {
    fn read_regular(path: &Path) -> Result<Self, TlsError> {
        check_regular(path).map_err(|source| TlsError::Read { path: path.to_owned(), source })?;
        Self::read(path)
    }

    fn read(path: &Path) -> Result<Self, TlsError> {
        let mut bytes = Zeroizing::new(Vec::with_capacity(8 * 1_024));
        let length = File::open(path)
            .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
            .map_err(|source| TlsError::Read { path: path.to_owned(), source })?;
        // PEM is ASCII. This drops byte order marks, the zeros of UTF-16, and indentation.
        let mut at_line_start = true;
        bytes.retain(|byte| {
            let keep = matches!(byte, 1..=127) && !(at_line_start && byte.is_ascii_whitespace());
            if keep {
                at_line_start = matches!(byte, b'\n' | b'\r');
            }
            keep
        });
        let file = Self { path: path.to_owned(), bytes };
        if length as u64 > FILE_BYTES_MAX {
            return Err(file.unusable(format!("it is larger than {FILE_BYTES_MAX} bytes")));
        }
        Ok(file)
    }

    pub(super) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&self.bytes).collect();
        chain
            .and_then(|chain| if chain.is_empty() { Err(pem::Error::NoItemsFound) } else { Ok(chain) })
            .map_err(|error| self.parse_error(&error, "certificate"))
    }

    pub(super) fn key(&self) -> Result<PrivateKeyDer<'static>, TlsError> {
        PrivateKeyDer::from_pem_slice(&self.bytes).map_err(|error| {
            if self.bytes.windows(9).any(|word| word == b"ENCRYPTED") {
                return self.unusable("the key is encrypted; remove its passphrase with `openssl pkey`");
            }
            self.parse_error(&error, "private key")
        })
    }

    pub(super) fn unusable(&self, problem: impl Into<String>) -> TlsError {
        TlsError::Unusable { path: self.path.clone(), problem: problem.into() }
    }

    /// Omits the parser's message, which can quote the file.
    fn parse_error(&self, error: &pem::Error, what: &'static str) -> TlsError {
        match error {
            pem::Error::NoItemsFound => TlsError::Pem { path: self.path.clone(), what },
            _ => self.unusable("a PEM section is truncated or damaged; copy the file again"),
        }
    }
}

/// Reads all certificates in a PEM file. Fails if there is none.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    PemFile::read(path)?.certificates()
}
