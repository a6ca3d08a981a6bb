//! Random tokens that a node recognizes by their hash.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use berth_io::Secret;
use data_encoding::HEXLOWER;
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use ring::rand::{SecureRandom as _, SystemRandom};

/// Returns a token with 256 random bits. Its prefix lets secret scanners recognize it.
pub fn generate_static_token() -> std::io::Result<Secret> {
    let mut bytes = [0; 32];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| std::io::Error::other("the system's random number generator failed"))?;
    Ok(Secret::new(format!("berth_{}", URL_SAFE_NO_PAD.encode(bytes))))
}

/// The SHA-256 of a token, written as `sha256:HEX`.
///
/// Comparisons need not take constant time, because the hash does not reveal the token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StaticTokenHash(String);

impl StaticTokenHash {
    pub fn of(token: &str) -> Self {
        Self(HEXLOWER.encode(digest(&SHA256, token.as_bytes()).as_ref()))
    }

    /// Rejects the hash of the empty string, which a script produces from an unset variable.
    pub fn parse(text: &str) -> Option<Self> {
        let hex = text.strip_prefix("sha256:")?;
        let is_valid = hex.len() == 2 * SHA256_OUTPUT_LEN && hex.bytes().all(|byte| byte.is_ascii_hexdigit());
        Some(Self(hex.to_ascii_lowercase())).filter(|hash| is_valid && *hash != Self::of(""))
    }
}

impl fmt::Display for StaticTokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sha256:{}", self.0)
    }
}
