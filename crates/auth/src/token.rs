//! Bearer tokens: JSON Web Tokens from Microsoft Entra ID, OIDC issuers and Kubernetes, and static tokens.

mod claims;
mod crypto;
pub mod entra;
mod error;
mod keys;
mod source;
mod static_token;
mod verifier;

pub use claims::Claims;
pub use error::TokenError;
pub use keys::KEY_RETRY_INTERVAL;
pub use source::{IssuerUrl, KeyFetcher, KeyLocation};
pub use static_token::{StaticTokenHash, generate_static_token};
pub use verifier::{TokenVerifier, VerifierConfig, unverified_issuer};

/// An Entra token with the maximum of 200 groups is about 12 kB.
pub const TOKEN_BYTES_MAX: usize = 16 * 1_024;
/// Clock skew tolerated for `exp` and `nbf`, in seconds.
pub const SKEW_S: u64 = 60;

/// Extracts the bearer token from an `Authorization` header.
pub fn bearer(header: &str) -> Option<&str> {
    let (scheme, token) = header.split_once(' ')?;
    scheme.eq_ignore_ascii_case("Bearer").then(|| token.trim())
}

#[cfg(test)]
#[allow(dead_code, reason = "other crates' tests include this file too")]
mod mock;
#[cfg(test)]
mod tests;
