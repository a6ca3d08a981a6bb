//! Symmetric keys and buffers that are hidden from logs and zeroed on drop.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_io::text::secret_kind;
pub use berth_io::{CredentialError, KEY_BYTES_MAX, KEY_BYTES_MIN, KeySource, SECRET_BYTES_MAX, Secret};
use ring::hmac;
use zeroize::Zeroizing;

use crate::id::RegistrationId;

/// A decoded symmetric key that is zeroed on drop and hidden from `Debug`.
#[derive(Clone)]
pub struct SharedKey(Zeroizing<Vec<u8>>);

impl fmt::Debug for SharedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SharedKey(..)")
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("the key is not base64; copy all of it, including any trailing `=`")]
    NotBase64,
    #[error("the key has {bytes} bytes; expected {KEY_BYTES_MIN} to {KEY_BYTES_MAX}")]
    Length { bytes: usize },
}

impl SharedKey {
    /// Decodes a base64 key of 16 to 64 bytes.
    pub fn decode(secret: &Secret) -> Result<Self, KeyError> {
        let bytes = Zeroizing::new(STANDARD.decode(secret.expose().trim()).map_err(|_| KeyError::NotBase64)?);
        if !(KEY_BYTES_MIN..=KEY_BYTES_MAX).contains(&bytes.len()) {
            return Err(KeyError::Length { bytes: bytes.len() });
        }
        Ok(Self(bytes))
    }

    /// Decodes the `text` that was read from `source`. An error says what the source holds instead.
    pub fn from_source(source: &KeySource, text: &Secret) -> Result<Self, CredentialError> {
        Self::decode(&Secret::new(text.unquoted().to_owned())).map_err(|error| {
            let kind =
                secret_kind(text.unquoted()).or(text.expose().starts_with(['{', '[']).then_some("JSON"));
            let problem = kind.map(|kind| format!("holds {kind}; expected only a key in base64"));
            CredentialError::new(source, problem.unwrap_or_else(|| error.to_string()))
        })
    }

    /// Returns the HMAC-SHA256 of `text` in base64.
    pub(crate) fn sign(&self, text: &str) -> String {
        STANDARD.encode(self.hmac(text.as_bytes()))
    }

    /// Verifies the HMAC-SHA256 of `text` in constant time.
    pub fn has_signed(&self, text: &str, signature: &[u8]) -> bool {
        hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), text.as_bytes(), signature).is_ok()
    }

    /// Derives a device key from this group key: the HMAC-SHA256 of the lowercase registration ID.
    pub fn derive(&self, registration: &RegistrationId) -> Self {
        Self(Zeroizing::new(self.hmac(registration.to_lower().as_bytes()).as_ref().to_vec()))
    }

    /// Encodes the key in base64.
    pub fn encode(&self) -> Secret {
        Secret::new(STANDARD.encode(self.0.as_slice()))
    }

    fn hmac(&self, bytes: &[u8]) -> hmac::Tag {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), bytes)
    }
}

/// Like `Vec::reserve`, but zeroes the old allocation.
pub(crate) fn reserve_zeroizing(bytes: &mut Zeroizing<Vec<u8>>, additional: usize) {
    if bytes.capacity() - bytes.len() >= additional {
        return;
    }
    let mut larger = Zeroizing::new(Vec::with_capacity((bytes.len() + additional).max(bytes.capacity() * 2)));
    larger.extend_from_slice(bytes);
    *bytes = larger;
}

/// A write buffer that leaves no copy of its content in memory.
#[derive(Default)]
pub(crate) struct ZeroizingBuffer(pub(crate) Zeroizing<Vec<u8>>);

impl std::io::Write for ZeroizingBuffer {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        reserve_zeroizing(&mut self.0, bytes.len());
        self.0.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VECTOR: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

    #[test]
    fn derived_key_matches_vector_and_ignores_id_case() {
        let group = SharedKey::decode(&Secret::new(VECTOR.into())).unwrap();
        for id in ["dev-1", "DEV-1"] {
            let key = group.derive(&RegistrationId::new(id).unwrap());
            assert_eq!(key.encode().expose(), "uPrGCZtSCJ9Nt+iY0r7te47dbsu7OCYEU9tz7kQloUs=");
        }
    }

    #[test]
    fn debug_hides_secrets() {
        let secret = Secret::new(VECTOR.into());
        let key = SharedKey::decode(&secret).unwrap();
        let output =
            format!("{secret:?} {key:?} {:?}", SharedKey::decode(&Secret::new("not base64 at all".into())));
        assert!(!output.contains("AAEC") && !output.contains("not base64 at all"), "{output}");
    }

    #[test]
    fn secret_matches_only_identical_text() {
        let secret = Secret::new("abcd".into());
        assert!(secret.is("abcd"));
        for other in ["", "abc", "abcde", "abcD", "abcd\0", " abcd"] {
            assert!(!secret.is(other), "{other:?}");
        }
    }

    #[test]
    fn key_length_is_validated() {
        assert_eq!(
            SharedKey::decode(&Secret::new("AAEC".into())).unwrap_err(),
            KeyError::Length { bytes: 3 }
        );
        let long = Secret::new(STANDARD.encode([7; 65]));
        assert_eq!(SharedKey::decode(&long).unwrap_err(), KeyError::Length { bytes: 65 });
    }

    #[test]
    fn source_errors_describe_problem() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let source = KeySource::File(path.clone());
        assert!(source.read().unwrap_err().to_string().contains("cannot be opened"));
        std::fs::write(&path, "  \n").unwrap();
        assert!(source.read().unwrap_err().to_string().ends_with("is empty"));
        std::fs::write(&path, vec![b'x'; 70_000]).unwrap();
        assert!(source.read().unwrap_err().to_string().contains("at most 65536"));
        std::fs::write(&path, [0xff, 0xfe, b'q']).unwrap();
        assert!(source.read().unwrap_err().to_string().contains("not UTF-8 or UTF-16"));
        std::fs::write(&path, format!("\u{feff} {VECTOR}\r\n")).unwrap();
        assert_eq!(source.read().unwrap().expose(), VECTOR);
        let key = |text: String| SharedKey::from_source(&source, &Secret::new(text));
        assert_eq!(key(format!("\"{VECTOR}\"")).unwrap().encode().expose(), VECTOR);
        let error = key(format!("HostName=h;SharedAccessKey={VECTOR}")).unwrap_err();
        assert_eq!(error.problem, "holds a connection string; expected only a key in base64");
        let unset = KeySource::Environment("BERTH_NO_SUCH_VARIABLE".into());
        assert_eq!(
            unset.read().unwrap_err().to_string(),
            "environment variable BERTH_NO_SUCH_VARIABLE: is not set"
        );
    }

    #[cfg(unix)]
    #[tokio::test]
    async fn load_follows_links_and_refuses_pipes() {
        use std::io::Write;
        use std::os::fd::AsRawFd;

        let dir = tempfile::tempdir().unwrap();
        let [file, link] = ["file", "link"].map(|name| dir.path().join(name));
        std::fs::write(&file, "key").unwrap();
        std::os::unix::fs::symlink(file, &link).unwrap();
        assert_eq!(KeySource::File(link).load().await.unwrap().expose(), "key");

        let (reader, mut writer) = std::io::pipe().unwrap();
        writer.write_all(b"key").unwrap();
        drop(writer);
        let pipe = KeySource::File(format!("/dev/fd/{}", reader.as_raw_fd()).into());
        assert!(pipe.load().await.unwrap_err().problem.contains("use a regular file"));
        assert_eq!(pipe.read().unwrap().expose(), "key");
    }
}
