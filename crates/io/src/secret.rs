//! Loads secrets, hides them from logs and errors, and zeroes them on drop.

use std::fmt;
use std::path::PathBuf;

use ring::hmac;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use zeroize::Zeroizing;

use crate::blocking::{FILE_TIMEOUT, SharedReads, check_regular};
use crate::text::{self, display_name};

/// Maximum size of a file or environment variable that holds a secret.
pub const SECRET_BYTES_MAX: u64 = 64 * 1_024;
/// Azure's symmetric keys have 16 to 64 bytes.
pub const KEY_BYTES_MAX: usize = 64;
pub const KEY_BYTES_MIN: usize = 16;

static FILE_READS: SharedReads<Result<Secret, CredentialError>> = SharedReads::new(FILE_TIMEOUT);

/// A string that is zeroed on drop and hidden from `Debug`.
///
/// It serializes as plain text, because enrollments and identities contain keys. Never log their JSON.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Zeroizing<String>);

impl Secret {
    pub fn new(text: String) -> Self {
        Self(Zeroizing::new(text))
    }

    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Returns the text without the quotes that `az --query` and `echo` in cmd.exe add. For formats that have none.
    pub fn unquoted(&self) -> &str {
        let inner = |quote| self.0.strip_prefix(quote)?.strip_suffix(quote);
        inner('"').or_else(|| inner('\'')).unwrap_or(&self.0)
    }

    /// Compares with `candidate` in constant time.
    pub fn is(&self, candidate: &str) -> bool {
        // The HMAC key need not be secret. It only reduces both strings to digests of equal length.
        let key = hmac::Key::new(hmac::HMAC_SHA256, b"a text that nobody is to see");
        let digest = hmac::sign(&key, self.0.as_bytes());
        hmac::verify(&key, candidate.as_bytes(), digest.as_ref()).is_ok()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl Serialize for Secret {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Secret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(Self::new)
    }
}

/// The location of a key, token or connection string. Secrets never appear in settings or on command lines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeySource {
    /// A UTF-8 or UTF-16 file that contains only the secret. Surrounding whitespace is ignored.
    File(PathBuf),
    /// The name of an environment variable.
    Environment(String),
}

impl fmt::Display for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(f, "file {}", display_name(path)),
            Self::Environment(name) => write!(f, "environment variable {}", display_name(name.as_ref())),
        }
    }
}

/// A credential is unavailable or invalid. The error never contains the secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{source_name}: {problem}")]
pub struct CredentialError {
    pub source_name: String,
    pub problem: String,
}

impl CredentialError {
    pub fn new(source_name: impl fmt::Display, problem: impl Into<String>) -> Self {
        Self { source_name: source_name.to_string(), problem: problem.into() }
    }
}

impl KeySource {
    /// Parses `file:PATH` or `env:NAME`. The error omits the input, which may be a misplaced secret.
    pub fn named(reference: &str) -> Result<Self, String> {
        match reference.split_once(':') {
            Some(("file", path)) if !path.is_empty() => Ok(Self::File(path.into())),
            Some(("env", name)) if !name.is_empty() => Ok(Self::Environment(name.to_owned())),
            _ => Err("the credential reference is neither file:PATH nor env:NAME".to_owned()),
        }
    }

    /// Like [`Self::read_regular`], but on another thread and with a time limit. Concurrent calls share one read.
    pub async fn load(&self) -> Result<Secret, CredentialError> {
        let Self::File(path) = self else { return self.read() };
        let (name, source) = (path.to_string_lossy(), self.clone());
        let result = FILE_READS.run(&name, move || source.read_regular()).await;
        result.map_err(|error| {
            CredentialError::new(self, format!("cannot be read: {error}; check its mount"))
        })?
    }

    /// Like [`Self::read`], but refuses a file that is not a regular file. Blocking.
    pub fn read_regular(&self) -> Result<Secret, CredentialError> {
        if let Self::File(path) = self {
            check_regular(path)
                .map_err(|error| CredentialError::new(self, format!("cannot be opened: {error}")))?;
        }
        self.read()
    }

    /// Reads the current value and trims whitespace. The file may be a pipe. Blocking.
    pub fn read(&self) -> Result<Secret, CredentialError> {
        let text = match self {
            Self::File(path) => {
                let mut file = std::fs::File::open(path)
                    .map_err(|error| CredentialError::new(self, format!("cannot be opened: {error}")))?;
                text::read(&mut file, SECRET_BYTES_MAX)
            }
            Self::Environment(name) => {
                let value = std::env::var_os(name).ok_or_else(|| CredentialError::new(self, "is not set"))?;
                text::read(&mut Zeroizing::new(value.into_encoded_bytes()).as_slice(), SECRET_BYTES_MAX)
            }
        };
        let text = text.map_err(|error| CredentialError::new(self, format!("cannot be read: {error}")))?;
        match text.expose().trim() {
            "" => Err(CredentialError::new(self, "is empty")),
            text => Ok(Secret::new(text.to_owned())),
        }
    }
}
