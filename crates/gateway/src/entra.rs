//! Validates Microsoft Entra ID access tokens with the shared verifier, and reports failures as IoT Hub does.
//! Tokens do not carry Azure role assignments, so the gateway's policies do the authorization.

use std::sync::Arc;
use std::time::Duration;

pub(crate) use berth_auth::token::bearer;
use berth_auth::token::{
    Claims, IssuerUrl, KEY_RETRY_INTERVAL, KeyFetcher, KeyLocation, TokenError, TokenVerifier,
    VerifierConfig, entra,
};
use berth_azure::Endpoints;

use crate::config::{AzureConfig, EntraConfig, JwksLocation};
use crate::error::{GatewayError, HubErrorCode};
use crate::metrics::Metrics;
use crate::start_error::StartError;

/// Microsoft publishes new keys well before it uses them.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(60);

#[derive(Debug, Clone)]
pub(crate) struct TokenValidator(TokenVerifier);

impl TokenValidator {
    /// Loads a key file immediately. A URL is first fetched by [`TokenValidator::refresh_loop`].
    pub(crate) fn new(
        config: &EntraConfig,
        metrics: Arc<Metrics>,
        azure: &AzureConfig,
    ) -> Result<Self, StartError> {
        let EntraConfig { issuers, audiences, keys } = config.clone();
        let location = match keys {
            JwksLocation::File(path) => KeyLocation::File(path),
            JwksLocation::Url { host, path, is_plain } => {
                KeyLocation::Url(IssuerUrl { host, path, is_plain })
            }
        };
        let (authority, all_at) = (azure.authority_file.as_deref(), azure.all_at.as_ref());
        // `plain_http` applies only to hubs. Forged keys would let an attacker impersonate any caller.
        let endpoints = Endpoints::configured(authority, all_at, &azure.addresses, false)?;
        let verifier = TokenVerifier::new(
            VerifierConfig { issuers, audiences, is_entra: true, refresh_interval_min: REFRESH_INTERVAL_MIN },
            KeyFetcher { location, endpoints, ca_file: None },
            move |is_ok| metrics.record_key_refresh(is_ok),
        );
        verifier.load_key_file()?;
        Ok(Self(verifier))
    }

    pub(crate) async fn refresh_loop(self) {
        loop {
            self.0.refresh_if_due();
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// Fetches the token's signing key if it is not cached.
    pub(crate) async fn prefetch_key(&self, token: &str) {
        self.0.prefetch_key(token).await;
    }

    /// Checks the signature, issuer, audience and lifetime.
    pub(crate) fn validate(&self, token: &str) -> Result<Claims, GatewayError> {
        self.0.verify(token).map_err(|error| to_gateway_error(&error))
    }
}

fn to_gateway_error(error: &TokenError) -> GatewayError {
    let unauthorized = |problem: &str| GatewayError::new(HubErrorCode::IotHubUnauthorized, problem);
    unauthorized(match error {
        // Use 429, not 503. The listener treats a 503 as proof that the caller is authenticated.
        TokenError::KeysUnavailable => {
            let problem =
                "cannot verify the access token: the Microsoft Entra ID signing keys are unavailable";
            return GatewayError::new(HubErrorCode::ThrottlingException, problem)
                .with_retry_after(KEY_RETRY_INTERVAL);
        }
        TokenError::TooLong(max) => {
            return unauthorized(&format!("the access token is longer than {max} bytes"));
        }
        TokenError::NoApplication => return unauthorized(&error.to_string()),
        TokenError::NoKeyId => "the access token is not a signed JSON Web Token with a key ID (`kid`)",
        TokenError::UnknownKey => "the access token is signed with an unknown key",
        TokenError::Expired => "the access token has expired; get a new one",
        TokenError::NotYetValid => "the access token is not valid yet; check the clocks",
        TokenError::WrongAudience { .. } => "the access token has the wrong audience; see entra.audiences",
        TokenError::WrongIssuer(_) => "the access token is from another tenant; see entra.tenant",
        TokenError::WrongAlgorithm => "the access token is not signed with RS256",
        TokenError::InvalidSignature => "the access token has an invalid signature",
        _ => "the access token has a missing or invalid claim",
    })
}

/// Returns the IDs that a policy would need to list.
pub(crate) fn describe_caller(claims: &Claims) -> String {
    let application = entra::application(claims).unwrap_or("none");
    format!("application {application}, object {}", claims.text("oid").unwrap_or("none"))
}

#[cfg(test)]
#[allow(dead_code, reason = "these tests use only part of the shared mock")]
#[path = "../../auth/src/token/mock.rs"]
mod mock;
#[cfg(test)]
mod tests;
