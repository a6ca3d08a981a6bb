//! Authorizes calls against the gateway's own shared access policies, which work like those of an IoT hub.

use std::time::Duration;

use berth_auth::token::entra::{EntraSelector, GROUPS_OMITTED};
use berth_azure::id::HostName;
use berth_azure::{CredentialError, KeySource, SasToken, SharedKey};
use http::HeaderMap;
use http::header::AUTHORIZATION;
use parking_lot::Mutex;

use crate::config::{Permission, PolicyConfig};
use crate::entra::{self, TokenValidator};
use crate::error::{GatewayError, HubErrorCode};

/// A rotated key takes effect within this interval.
const KEY_RELOAD_INTERVAL: Duration = Duration::from_secs(30);
/// Clock skew tolerated for a signature's expiry.
const SKEW: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct Authorizer {
    /// The gateway's host names, in lowercase.
    hosts: Vec<HostName>,
    policies: Vec<Policy>,
    /// `None` if access tokens are disabled.
    entra: Option<TokenValidator>,
}

#[derive(Debug)]
struct Policy {
    config: PolicyConfig,
    keys: Vec<Mutex<SharedKey>>,
}

impl Authorizer {
    /// Loads every key, so that an invalid reference fails at startup.
    pub(crate) fn new(
        hosts: Vec<HostName>,
        configs: &[PolicyConfig],
        entra: Option<TokenValidator>,
    ) -> Result<Self, CredentialError> {
        let policies = configs.iter().map(|config| {
            #[expect(clippy::disallowed_methods, reason = "the gateway starts on a thread that may block")]
            let read =
                |source: &KeySource| Ok(Mutex::new(SharedKey::from_source(source, &source.read_regular()?)?));
            let keys = config.keys.iter().map(read).collect::<Result<_, CredentialError>>()?;
            Ok(Policy { config: config.clone(), keys })
        });
        Ok(Self { hosts, policies: policies.collect::<Result<_, CredentialError>>()?, entra })
    }

    /// Reloads the keys periodically.
    pub(crate) async fn reload_loop(&self) -> ! {
        loop {
            tokio::time::sleep(KEY_RELOAD_INTERVAL).await;
            self.reload_keys().await;
        }
    }

    async fn reload_keys(&self) {
        for policy in &self.policies {
            for (source, cached) in policy.config.keys.iter().zip(&policy.keys) {
                match source.load().await.and_then(|text| SharedKey::from_source(source, &text)) {
                    Ok(key) => *cached.lock() = key,
                    // A briefly unavailable key source must not lock callers out.
                    Err(error) => {
                        tracing::warn!(policy = policy.config.name, %error, "cannot reload a policy key; keeping the previous key");
                    }
                }
            }
        }
    }

    /// Fetches the token signing key that [`Authorizer::check`] will need, if any.
    pub(crate) async fn prefetch_key(&self, headers: &HeaderMap) {
        let presented = headers.get(AUTHORIZATION).and_then(|header| header.to_str().ok());
        if let (Some(entra), Some(token)) = (&self.entra, presented.and_then(entra::bearer)) {
            entra.prefetch_key(token).await;
        }
    }

    /// Checks that the caller has `permission` for the path in `segments`, and returns the caller's name.
    pub(crate) fn check(
        &self,
        headers: &HeaderMap,
        permission: Permission,
        segments: &[&str],
    ) -> Result<String, GatewayError> {
        let since_epoch = berth_host::since_epoch();
        self.check_at(headers, permission, segments, since_epoch)
    }

    fn check_at(
        &self,
        headers: &HeaderMap,
        permission: Permission,
        segments: &[&str],
        since_epoch: Duration,
    ) -> Result<String, GatewayError> {
        let unauthorized = |problem: String| GatewayError::new(HubErrorCode::IotHubUnauthorized, problem);
        let header =
            headers.get(AUTHORIZATION).ok_or_else(|| unauthorized("Authorization header missing".into()))?;
        let presented = header.to_str().map_err(|_| unauthorized("Authorization is not text".into()))?;
        if let (Some(entra), Some(token)) = (&self.entra, entra::bearer(presented)) {
            return self.check_token(entra, token, permission);
        }
        let presented = SasToken::parse(presented).map_err(|error| unauthorized(error.to_string()))?;
        let policy = self.policies.iter().find(|policy| policy.config.name == presented.policy());
        // Do not reveal whether the policy exists.
        let policy = policy
            .filter(|policy| policy.verify_signature(&presented))
            .ok_or_else(|| unauthorized("invalid signature or unknown policy".into()))?;
        // The caller chooses the expiry, so adding the skew to it could overflow.
        if presented.expiry() < since_epoch.saturating_sub(SKEW) {
            return Err(unauthorized("the signature has expired; create a new one".into()));
        }
        if !self.covers(presented.resource(), segments) {
            return Err(unauthorized(
                "the signature is for another host or path; sign for the gateway's host name".into(),
            ));
        }
        if !policy.config.permissions.contains(&permission) {
            let message = format!("policy `{}` has no permission {permission:?}", policy.config.name);
            return Err(GatewayError::new(HubErrorCode::IotHubUnauthorizedAccess, message));
        }
        Ok(format!("policy `{}`", policy.config.name))
    }

    /// Checks that some policy grants `permission` to the token's caller.
    fn check_token(
        &self,
        entra: &TokenValidator,
        token: &str,
        permission: Permission,
    ) -> Result<String, GatewayError> {
        let claims = entra.validate(token)?;
        let policies = self.policies.iter().filter(|policy| policy.config.permissions.contains(&permission));
        let mut callers = policies.flat_map(|policy| &policy.config.callers);
        let caller = entra::describe_caller(&claims);
        if callers.clone().any(|caller| caller.matches(&claims)) {
            return Ok(caller);
        }
        let mut message = format!("no policy gives permission {permission:?} to this caller ({caller})");
        if claims.omits_groups() && callers.any(|caller| matches!(caller, EntraSelector::Group(_))) {
            message = format!("{message}: {GROUPS_OMITTED}");
        }
        // IoT Hub uses this code for tokens, and `IotHubUnauthorizedAccess` for signatures.
        Err(GatewayError::new(HubErrorCode::IotHubUnauthorized, message))
    }

    /// Returns true if `resource` is the path or a prefix of it, in whole segments. Ignores the port, which
    /// only some callers include.
    fn covers(&self, resource: &str, segments: &[&str]) -> bool {
        let mut parts = resource.trim_end_matches('/').split('/');
        let host = parts.next().unwrap_or_default();
        let name = host.split(':').next().unwrap_or_default();
        let mut segments = segments.iter();
        self.hosts.iter().any(|own| own.name().eq_ignore_ascii_case(name))
            && parts.all(|part| segments.next().is_some_and(|segment| *segment == part))
    }
}

impl Policy {
    fn verify_signature(&self, presented: &SasToken) -> bool {
        self.keys.iter().any(|key| presented.is_signed_by(&key.lock()))
    }
}

#[cfg(test)]
mod tests;
