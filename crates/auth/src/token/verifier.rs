//! Verifies the JSON Web Tokens of one issuer.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use berth_io::CredentialError;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, Validation, decode, decode_header};

use super::claims::Claims;
use super::error::TokenError;
use super::keys::KeyCache;
use super::source::KeyFetcher;
use super::{SKEW_S, TOKEN_BYTES_MAX, crypto, entra};

/// Maximum length of an unverified claim that an error may quote.
const QUOTED_CHARS_MAX: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifierConfig {
    /// Accepted `iss` values. If empty, the discovery document supplies the value.
    pub issuers: Vec<String>,
    /// Accepted `aud` values.
    pub audiences: Vec<String>,
    /// Accepts only RS256, and only access tokens.
    pub is_entra: bool,
    /// Rate limit for key refreshes on an unknown key ID, which any unauthenticated caller can trigger.
    pub refresh_interval_min: Duration,
}

/// Verifies tokens against an issuer's published keys. Clones share the key cache.
#[derive(Debug, Clone)]
pub struct TokenVerifier {
    config: VerifierConfig,
    pub(super) keys: Arc<KeyCache>,
}

impl TokenVerifier {
    /// Creates a verifier without keys. It calls `on_refresh` after each key refresh, with `true` on success.
    pub fn new(
        config: VerifierConfig,
        fetcher: KeyFetcher,
        on_refresh: impl Fn(bool) + Send + Sync + 'static,
    ) -> Self {
        // The provider is process-wide. Another verifier may have installed it already.
        let _ = crypto::RING.install_default();
        let algorithms: &'static [Algorithm] =
            if config.is_entra { &[Algorithm::RS256] } else { &[Algorithm::RS256, Algorithm::ES256] };
        let keys = KeyCache::new(fetcher, algorithms, config.refresh_interval_min, Box::new(on_refresh));
        Self { config, keys: Arc::new(keys) }
    }

    /// Loads the keys immediately if they are in a file.
    pub fn load_key_file(&self) -> Result<(), CredentialError> {
        self.keys.load_file()
    }

    /// Starts a background refresh of the keys if one is due. Call this about once a second.
    pub fn refresh_if_due(&self) {
        self.keys.refresh_if_due();
    }

    /// Fetches the keys without caching them, and returns their number.
    pub async fn probe_keys(&self) -> Result<usize, String> {
        Ok(self.keys.fetch().await?.keys.len())
    }

    /// Returns the error of the last key refresh.
    pub fn problem(&self) -> Option<String> {
        self.keys.problem()
    }

    /// Returns true if `issuer` is an accepted `iss` value, or if that value has not been discovered yet.
    pub fn may_accept_issuer(&self, issuer: &str) -> bool {
        if self.config.issuers.is_empty() {
            return self.keys.current().issuer.as_ref().is_none_or(|discovered| discovered == issuer);
        }
        self.config.issuers.iter().any(|configured| configured == issuer)
    }

    /// Returns true if the token's signing key is cached.
    pub fn has_key(&self, token: &str) -> bool {
        key_id(token).is_ok_and(|id| self.keys.current().keys.contains_key(&id))
    }

    /// Fetches the token's signing key if it is not cached.
    pub async fn prefetch_key(&self, token: &str) {
        if let Ok(id) = key_id(token) {
            self.keys.ensure_key(&id).await;
        }
    }

    /// Checks the signature, issuer, audience and lifetime. Uses only cached keys.
    pub fn verify(&self, token: &str) -> Result<Claims, TokenError> {
        let set = self.keys.current();
        let Some((algorithm, key)) = set.keys.get(&key_id(token)?) else {
            return Err(if self.keys.is_stale() {
                TokenError::KeysUnavailable
            } else {
                TokenError::UnknownKey
            });
        };
        let issuers = self.config.issuers.as_slice();
        let mut validation = Validation::new(*algorithm);
        validation.leeway = SKEW_S;
        validation.validate_nbf = true;
        validation.set_issuer(if issuers.is_empty() { set.issuer.as_slice() } else { issuers });
        validation.set_audience(&self.config.audiences);
        validation.set_required_spec_claims(&["exp", "iss", "aud"]);
        let decoded = decode::<Claims>(token, key, &validation);
        let claims = decoded.map_err(|error| self.classify(error.kind(), token))?.claims;
        // Reject ID tokens, which can have the same audience.
        if self.config.is_entra && entra::application(&claims).is_none() {
            return Err(TokenError::NoApplication);
        }
        Ok(claims)
    }

    fn classify(&self, error: &ErrorKind, token: &str) -> TokenError {
        let quote = |name: &str| {
            let values = decode_part(token, 1).map(|claims| claims.values(name).join(", "));
            truncate(&values.unwrap_or_default())
        };
        match error {
            ErrorKind::ExpiredSignature => TokenError::Expired,
            ErrorKind::ImmatureSignature => TokenError::NotYetValid,
            ErrorKind::InvalidAudience => TokenError::WrongAudience {
                found: quote("aud"),
                expected: self.config.audiences.join(" or "),
            },
            ErrorKind::InvalidIssuer => TokenError::WrongIssuer(quote("iss")),
            ErrorKind::InvalidAlgorithm => TokenError::WrongAlgorithm,
            ErrorKind::InvalidSignature => TokenError::InvalidSignature,
            ErrorKind::MissingRequiredClaim(name) | ErrorKind::InvalidClaimFormat(name) => {
                TokenError::InvalidClaim(name.clone())
            }
            _ => TokenError::Malformed,
        }
    }
}

/// Reads a token's `iss` claim, to choose a verifier. Fails if no verifier could accept the token.
pub fn unverified_issuer(token: &str) -> Result<String, TokenError> {
    check_length(token)?;
    match decode_part(token, 0)?.text("alg") {
        Some(algorithm) if algorithm.eq_ignore_ascii_case("none") || token.ends_with('.') => {
            return Err(TokenError::Unsigned);
        }
        Some("RS256" | "ES256") if token.split('.').count() != 3 => return Err(TokenError::Malformed),
        Some("RS256" | "ES256") => {}
        _ => return Err(TokenError::WrongAlgorithm),
    }
    decode_part(token, 1)?.text("iss").map(truncate).ok_or_else(|| TokenError::InvalidClaim("iss".to_owned()))
}

/// Reads the key ID from the unverified token header.
fn key_id(token: &str) -> Result<String, TokenError> {
    check_length(token)?;
    decode_header(token).ok().and_then(|header| header.kid).ok_or(TokenError::NoKeyId)
}

fn check_length(token: &str) -> Result<(), TokenError> {
    if token.len() > TOKEN_BYTES_MAX { Err(TokenError::TooLong(TOKEN_BYTES_MAX)) } else { Ok(()) }
}

/// Decodes the header (0) or the payload (1) without verification.
fn decode_part(token: &str, index: usize) -> Result<Claims, TokenError> {
    let json = token.split('.').nth(index).and_then(|part| URL_SAFE_NO_PAD.decode(part).ok());
    json.and_then(|json| serde_json::from_slice(&json).ok()).ok_or(TokenError::Malformed)
}

fn truncate(text: &str) -> String {
    text.chars().take(QUOTED_CHARS_MAX).collect()
}
