//! The `[[issuers]]` entries of the role file.

use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_auth::token::{
    Claims, IssuerUrl, KeyFetcher, KeyLocation, TokenError, TokenVerifier, VerifierConfig, entra,
};
use berth_azure::Endpoints;
use serde::Deserialize;

use super::caller::CredentialKind;

const KUBERNETES_URL: &str = "https://kubernetes.default.svc";
const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Short, because many issuers sign with a new key as soon as they publish it.
const KEY_REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(3);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct IssuerSettings {
    pub(super) name: String,
    audiences: Vec<String>,
    tenant: Option<String>,
    url: Option<String>,
    #[serde(default)]
    kubernetes: bool,
    issuers: Option<Vec<String>>,
    keys_url: Option<String>,
    keys_file: Option<PathBuf>,
    ca_file: Option<PathBuf>,
    token_file: Option<PathBuf>,
    name_claim: Option<String>,
}

/// A validated token issuer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuerEntry {
    pub name: String,
    pub kind: CredentialKind,
    pub config: VerifierConfig,
    pub keys: KeyLocation,
    ca_file: Option<PathBuf>,
    name_claim: Option<String>,
}

impl IssuerSettings {
    /// Validates the entry. Relative paths start at `folder`.
    pub(super) fn resolve(self, folder: &Path) -> Result<IssuerEntry, String> {
        for (setting, values) in [("audiences", Some(&self.audiences)), ("issuers", self.issuers.as_ref())] {
            if values.is_some_and(|values| values.is_empty() || values.iter().any(String::is_empty)) {
                return Err(format!("`{setting}` needs one or more non-empty values"));
            }
        }
        let (kind, issuers, default_keys) = self.defaults(folder)?;
        let keys = match (&self.keys_url, &self.keys_file) {
            (None, None) => default_keys,
            (Some(_), Some(_)) => return Err("set `keys_url` or `keys_file`, not both".to_owned()),
            _ if self.kubernetes && self.issuers.is_none() => {
                return Err("`keys_url` and `keys_file` disable discovery; set `issuers` too".to_owned());
            }
            (Some(url), None) => KeyLocation::Url(parse_url("keys_url", url)?),
            (None, Some(file)) => KeyLocation::File(folder.join(file)),
        };
        let calls_api_server = matches!(keys, KeyLocation::Kubernetes { .. });
        if self.token_file.is_some() && !calls_api_server {
            return Err("`token_file` is only for a Kubernetes API server; remove it".to_owned());
        }
        let pod_ca =
            (calls_api_server && self.url.is_none()).then(|| Path::new(SERVICE_ACCOUNT_DIR).join("ca.crt"));
        let config = VerifierConfig {
            issuers: self.issuers.unwrap_or(issuers),
            audiences: self.audiences,
            is_entra: kind == CredentialKind::Entra,
            refresh_interval_min: KEY_REFRESH_INTERVAL_MIN,
        };
        let ca_file = self.ca_file.map(|file| folder.join(file)).or(pod_ca);
        Ok(IssuerEntry { name: self.name, kind, config, keys, ca_file, name_claim: self.name_claim })
    }

    /// Returns the kind of issuer, with its default `iss` values and key location.
    fn defaults(&self, folder: &Path) -> Result<(CredentialKind, Vec<String>, KeyLocation), String> {
        match (&self.tenant, self.url.as_deref(), self.kubernetes) {
            (_, Some(url), _) if url.contains(['?', '#']) || url.contains("/.well-known/") => {
                Err("`url` must be the issuer's base URL, without a query or /.well-known/".to_owned())
            }
            (Some(tenant), None, false) => {
                let tenant =
                    entra::normalize_uuid(tenant).ok_or("`tenant` must be the tenant's ID, a UUID")?;
                let keys = KeyLocation::Url(parse_url("tenant", &entra::keys_url(&tenant))?);
                Ok((CredentialKind::Entra, entra::issuers(&tenant), keys))
            }
            (None, Some(url), false) => {
                let url = url.trim_end_matches('/');
                let keys = KeyLocation::Discovery(parse_url("url", url)?);
                Ok((CredentialKind::Oidc, vec![url.to_owned(), format!("{url}/")], keys))
            }
            (None, url, true) => {
                let token_file = match (&self.token_file, url) {
                    (Some(file), _) => folder.join(file),
                    (None, None) => Path::new(SERVICE_ACCOUNT_DIR).join("token"),
                    // Never send the pod's token to another server by default.
                    (None, Some(_)) => return Err("set `token_file` for the API server at `url`".to_owned()),
                };
                let server = parse_url("url", url.unwrap_or(KUBERNETES_URL))?;
                Ok((CredentialKind::Kubernetes, Vec::new(), KeyLocation::Kubernetes { server, token_file }))
            }
            _ => {
                Err("set one of `tenant` (Microsoft Entra ID), `url` (OIDC) and `kubernetes = true`"
                    .to_owned())
            }
        }
    }
}

fn parse_url(setting: &str, url: &str) -> Result<IssuerUrl, String> {
    IssuerUrl::parse(url).map_err(|problem| format!("invalid `{setting}`: {problem}"))
}

/// Returns the subject of a Kubernetes token as `NAMESPACE/NAME`.
pub(super) fn service_account(claims: &Claims) -> Option<String> {
    let (namespace, name) = claims.text("sub")?.strip_prefix("system:serviceaccount:")?.split_once(':')?;
    Some(format!("{namespace}/{name}"))
}

impl IssuerEntry {
    pub fn new_verifier(&self) -> TokenVerifier {
        let (location, ca_file) = (self.keys.clone(), self.ca_file.clone());
        TokenVerifier::new(
            self.config.clone(),
            KeyFetcher { location, endpoints: Endpoints::public(), ca_file },
            |_| (),
        )
    }

    /// Returns the name of a token's subject, and a selector that matches only that subject.
    pub(super) fn subject(&self, claims: &Claims) -> Result<(String, String), TokenError> {
        let text = |claim: &str| claims.text(claim).map(str::to_owned);
        let (claim, prefix, id, user) = match self.kind {
            CredentialKind::Entra => {
                ("oid", "object:", text("oid"), text("upn").or_else(|| text("preferred_username")))
            }
            CredentialKind::Kubernetes => ("sub", "", service_account(claims), None),
            _ => ("sub", "sub=", text("sub"), None),
        };
        let id = id.ok_or_else(|| TokenError::InvalidClaim(claim.to_owned()))?;
        let selector = format!("{}:{prefix}{id}", self.name);
        Ok((self.name_claim.as_deref().and_then(text).or(user).unwrap_or(id), selector))
    }
}
