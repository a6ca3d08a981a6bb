//! Validates Microsoft Entra ID access tokens and identifies their callers. Tokens do not carry Azure role
//! assignments, so the gateway's policies do the authorization.

mod keys;
mod verifier;

use std::sync::Arc;

use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::{Algorithm, Validation, decode, decode_header};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::config::{AzureConfig, Caller, EntraConfig};
use crate::error::{GatewayError, HubErrorCode};
use crate::metrics::Metrics;
use crate::start_error::StartError;
use keys::KeyCache;

/// A token with the maximum of 200 groups is about 12 kB.
const TOKEN_BYTES_MAX: usize = 16 * 1_024;
/// Clock skew tolerated for `exp` and `nbf`.
const SKEW_S: u64 = 60;

#[derive(Debug, Clone)]
pub(crate) struct TokenValidator {
    keys: Arc<KeyCache>,
    validation: Validation,
}

/// The claims that identify a caller.
#[derive(Debug, Deserialize)]
pub(crate) struct Claims {
    oid: Option<String>,
    /// The application ID in v1 tokens.
    appid: Option<String>,
    /// The application ID in v2 tokens.
    azp: Option<String>,
    /// Delegated scopes. Absent in app-only tokens.
    scp: Option<IgnoredAny>,
    #[serde(default)]
    groups: Vec<String>,
    #[serde(default)]
    roles: Vec<String>,
}

/// Extracts the bearer token from an `Authorization` header.
pub(crate) fn bearer(header: &str) -> Option<&str> {
    let (scheme, token) = header.split_once(' ')?;
    scheme.eq_ignore_ascii_case("Bearer").then(|| token.trim())
}

impl TokenValidator {
    pub(crate) fn new(
        config: &EntraConfig,
        metrics: Arc<Metrics>,
        azure: &AzureConfig,
    ) -> Result<Self, StartError> {
        // The provider is process-wide. Another gateway may have installed it already.
        let _ = verifier::RING.install_default();
        let mut validation = Validation::new(Algorithm::RS256);
        validation.leeway = SKEW_S;
        validation.validate_nbf = true;
        validation.set_issuer(&config.issuers);
        validation.set_audience(&config.audiences);
        validation.set_required_spec_claims(&["exp", "iss", "aud"]);
        Ok(Self { keys: Arc::new(KeyCache::new(&config.keys, metrics, azure)?), validation })
    }

    pub(crate) async fn refresh_loop(self) {
        self.keys.refresh_loop().await;
    }

    /// Fetches the token's signing key if it is not cached.
    pub(crate) async fn prefetch_key(&self, token: &str) {
        if let Some(id) = key_id(token) {
            self.keys.ensure_key(&id).await;
        }
    }

    /// Checks the signature, issuer, audience and lifetime.
    pub(crate) fn validate(&self, token: &str) -> Result<Claims, GatewayError> {
        let unauthorized = |problem: &str| GatewayError::new(HubErrorCode::IotHubUnauthorized, problem);
        if token.len() > TOKEN_BYTES_MAX {
            return Err(unauthorized(&format!("the access token is longer than {TOKEN_BYTES_MAX} bytes")));
        }
        let id = key_id(token).ok_or_else(|| {
            unauthorized("the access token is not a signed JSON Web Token with a key ID (`kid`)")
        })?;
        let key = self.keys.get(&id).ok_or_else(|| match self.keys.is_stale() {
            // Use 429, not 503. The listener treats a 503 as proof that the caller is authenticated.
            true => GatewayError::new(
                HubErrorCode::ThrottlingException,
                "cannot verify the access token: the Microsoft Entra ID signing keys are unavailable",
            )
            .with_retry_after(keys::RETRY_INTERVAL),
            false => unauthorized("the access token is signed with an unknown key"),
        })?;
        let claims: Claims = decode(token, &key, &self.validation)
            .map_err(|error| unauthorized(describe_error(&error)))?
            .claims;
        // Reject ID tokens, which can have the same audience.
        match claims.application() {
            Some(_) => Ok(claims),
            None => {
                Err(unauthorized("the token names no application (`appid` or `azp`); use an access token"))
            }
        }
    }
}

/// Reads the key ID from the unverified token header.
fn key_id(token: &str) -> Option<String> {
    if token.len() > TOKEN_BYTES_MAX {
        return None;
    }
    decode_header(token).ok()?.kid
}

fn describe_error(error: &Error) -> &'static str {
    match error.kind() {
        ErrorKind::ExpiredSignature => "the access token has expired; get a new one",
        ErrorKind::ImmatureSignature => "the access token is not valid yet; check the clocks",
        ErrorKind::InvalidAudience => "the access token has the wrong audience; see entra.audiences",
        ErrorKind::InvalidIssuer => "the access token is from another tenant; see entra.tenant",
        ErrorKind::InvalidAlgorithm => "the access token is not signed with RS256",
        ErrorKind::InvalidSignature => "the access token has an invalid signature",
        _ => "the access token has a missing or invalid claim",
    }
}

impl Claims {
    fn application(&self) -> Option<&str> {
        self.appid.as_deref().or(self.azp.as_deref())
    }

    pub(crate) fn matches(&self, caller: &Caller) -> bool {
        match caller {
            // Delegated tokens carry the application ID too. Users must not inherit the application's
            // permissions.
            Caller::Application(id) => self.scp.is_none() && self.application() == Some(id),
            Caller::Object(id) => self.oid.as_ref() == Some(id),
            Caller::Group(id) => self.groups.contains(id),
            Caller::Role(name) => self.roles.contains(name),
        }
    }
}

impl std::fmt::Display for Claims {
    /// Shows the IDs that a policy would need to list.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (application, object) =
            (self.application().unwrap_or("none"), self.oid.as_deref().unwrap_or("none"));
        write!(f, "application {application}, object {object}")
    }
}

#[cfg(test)]
pub(crate) mod issuer;
#[cfg(test)]
mod tests;
