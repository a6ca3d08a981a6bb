//! Fetches an issuer's signing keys.

use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use berth_azure::id::HostName;
use berth_azure::{Endpoints, Transport};
use berth_io::blocking::{FILE_TIMEOUT, SharedReads, check_regular};
use berth_io::{CredentialError, KeySource, Secret};
use http::Uri;
use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyAlgorithm, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey};
use serde::Deserialize;
use serde_json::Value;

/// Maximum size of a key set or discovery document. An Entra tenant's key set is about 20 kB.
const BYTES_MAX: usize = 256 * 1_024;

/// The issuers that have a `ca_file` start from the same endpoints, so they can share a result.
static CA_READS: SharedReads<Result<Endpoints, String>> = SharedReads::new(FILE_TIMEOUT);

/// An HTTPS URL, or an HTTP URL on loopback.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuerUrl {
    pub host: HostName,
    /// Path and query.
    pub path: String,
    pub is_plain: bool,
}

impl IssuerUrl {
    /// Requires TLS except on loopback. An attacker who could alter the keys could impersonate any caller.
    pub fn parse(url: &str) -> Result<Self, &'static str> {
        let uri = url.parse::<Uri>().ok().filter(|uri| matches!(uri.scheme_str(), Some("http" | "https")));
        let host = uri.as_ref().and_then(|uri| HostName::new(uri.authority()?.as_str()).ok());
        let (Some(uri), Some(host)) = (uri, host) else {
            return Err("expected https://HOST/PATH");
        };
        let is_plain = uri.scheme_str() == Some("http");
        let is_loopback =
            host.name() == "localhost" || host.name().parse::<Ipv4Addr>().is_ok_and(|ip| ip.is_loopback());
        if is_plain && !is_loopback {
            return Err("http is allowed only for loopback addresses; use https");
        }
        let path = uri.path_and_query().map_or("/", |path| path.as_str()).to_owned();
        Ok(Self { host, path, is_plain })
    }

    fn join(&self, suffix: &str) -> Self {
        Self { path: format!("{}/{suffix}", self.path.trim_end_matches('/')), ..self.clone() }
    }
}

impl fmt::Display for IssuerUrl {
    /// Omits the query string, which may contain a signature.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.host, self.path.split('?').next().unwrap_or_default())
    }
}

/// The location of a JSON Web Key Set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyLocation {
    File(PathBuf),
    Url(IssuerUrl),
    /// An OIDC issuer. Its discovery document has the URL of the keys.
    Discovery(IssuerUrl),
    /// A Kubernetes API server, and a service account token that may read its keys.
    Kubernetes {
        server: IssuerUrl,
        token_file: PathBuf,
    },
}

impl fmt::Display for KeyLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(f, "file {}", path.display()),
            Self::Url(url) | Self::Discovery(url) | Self::Kubernetes { server: url, .. } => {
                write!(f, "{url}")
            }
        }
    }
}

/// Fetches a key set. Each fetch reads the CA and token files again, because they rotate.
#[derive(Debug)]
pub struct KeyFetcher {
    pub location: KeyLocation,
    pub endpoints: Endpoints,
    /// Certificate authorities to trust in addition to those of `endpoints`.
    pub ca_file: Option<PathBuf>,
}

#[derive(Debug, Default)]
pub(super) struct KeySet {
    /// Each key is valid for one algorithm, so a token cannot choose another.
    pub(super) keys: BTreeMap<String, (Algorithm, DecodingKey)>,
    /// The issuer name in the discovery document.
    pub(super) issuer: Option<String>,
}

#[derive(Deserialize)]
struct DiscoveryDocument {
    issuer: String,
    jwks_uri: String,
}

impl KeyFetcher {
    /// The caller sets the timeout.
    pub(super) async fn fetch(&self, algorithms: &[Algorithm]) -> Result<KeySet, String> {
        let (url, token, issuer) = match &self.location {
            KeyLocation::File(path) => {
                let file = KeySource::File(path.clone());
                let set = file.load().await.and_then(|text| KeySet::from_file(&file, &text, algorithms));
                return set.map_err(|error| error.to_string());
            }
            KeyLocation::Url(url) => (url.clone(), None, None),
            KeyLocation::Discovery(url) => {
                let document = self.discover(url, None).await?;
                (document.keys_url(url)?, None, Some(document.issuer))
            }
            KeyLocation::Kubernetes { server, token_file } => {
                let token =
                    KeySource::File(token_file.clone()).load().await.map_err(|error| error.to_string())?;
                let document = self.discover(server, Some(&token)).await?;
                // `jwks_uri` can name another host, which must not receive the token.
                (server.join("openid/v1/jwks"), Some(token), Some(document.issuer))
            }
        };
        let body = self.get(&url, token.as_ref()).await?;
        let set = KeySet::parse(&body, algorithms).map_err(|problem| format!("{url} {problem}"))?;
        Ok(KeySet { issuer, ..set })
    }

    async fn discover(
        &self,
        issuer: &IssuerUrl,
        token: Option<&Secret>,
    ) -> Result<DiscoveryDocument, String> {
        let url = issuer.join(".well-known/openid-configuration");
        serde_json::from_slice(&self.get(&url, token).await?)
            .map_err(|error| format!("{url} is not an OIDC discovery document: {error}"))
    }

    async fn get(&self, url: &IssuerUrl, token: Option<&Secret>) -> Result<Vec<u8>, String> {
        let mut endpoints = self.endpoints.clone();
        if url.is_plain {
            endpoints = endpoints.plain_at(url.host.clone(), url.host.clone());
        } else if let Some(file) = &self.ca_file {
            let (name, path) = (file.to_string_lossy(), file.clone());
            let trust = move || {
                check_regular(&path)
                    .map_err(|error| format!("{} cannot be opened: {error}", path.display()))?;
                endpoints.trust_file(&path).map_err(|error| error.to_string())
            };
            endpoints = CA_READS
                .run(&name, trust)
                .await
                .map_err(|error| format!("{name} cannot be read: {error}"))??;
        }
        let transport = Transport::new(endpoints).map_err(|error| error.to_string())?;
        transport.read_document(&url.host, &url.path, token, BYTES_MAX).await
    }
}

impl DiscoveryDocument {
    fn keys_url(&self, issuer: &IssuerUrl) -> Result<IssuerUrl, String> {
        if IssuerUrl::parse(&self.issuer).map(|named| named.join("")) != Ok(issuer.join("")) {
            return Err(format!("{issuer} identifies itself as `{:.200}`; set `url` to that", self.issuer));
        }
        let url = IssuerUrl::parse(&self.jwks_uri).ok().filter(|url| issuer.is_plain || !url.is_plain);
        url.ok_or_else(|| format!("the `jwks_uri` of {issuer} is not an https URL"))
    }
}

impl KeySet {
    /// Blocking.
    pub(super) fn read(path: &Path, algorithms: &[Algorithm]) -> Result<Self, CredentialError> {
        let file = KeySource::File(path.to_owned());
        Self::from_file(&file, &file.read_regular()?, algorithms)
    }

    fn from_file(file: &KeySource, text: &Secret, algorithms: &[Algorithm]) -> Result<Self, CredentialError> {
        Self::parse(text.expose().as_bytes(), algorithms)
            .map_err(|problem| CredentialError::new(file, problem))
    }

    /// Parses a JSON Web Key Set (RFC 7517, section 5). Skips keys of other types or for other purposes.
    fn parse(text: &[u8], algorithms: &[Algorithm]) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct JwkSet {
            keys: Vec<Value>,
        }
        let set: JwkSet =
            serde_json::from_slice(text).map_err(|error| format!("is not a JSON Web Key Set: {error}"))?;
        let mut keys: BTreeMap<_, _> = set.keys.into_iter().filter_map(to_signing_key).collect();
        keys.retain(|_, (algorithm, _)| algorithms.contains(algorithm));
        if keys.is_empty() {
            let types = if algorithms.contains(&Algorithm::ES256) { "RSA or P-256" } else { "RSA" };
            return Err(format!("has no {types} key with a `kid`"));
        }
        Ok(Self { keys, issuer: None })
    }
}

fn to_signing_key(key: Value) -> Option<(String, (Algorithm, DecodingKey))> {
    let key: Jwk = serde_json::from_value(key).ok()?;
    // `alg` is optional, and Entra omits it.
    let algorithm = match (&key.algorithm, &key.common.key_algorithm) {
        (AlgorithmParameters::RSA(_), None | Some(KeyAlgorithm::RS256)) => Algorithm::RS256,
        (AlgorithmParameters::EllipticCurve(point), None | Some(KeyAlgorithm::ES256))
            if point.curve == EllipticCurve::P256 =>
        {
            Algorithm::ES256
        }
        _ => return None,
    };
    let is_for_signatures = matches!(key.common.public_key_use, None | Some(PublicKeyUse::Signature));
    let decoding_key = DecodingKey::from_jwk(&key).ok().filter(|_| is_for_signatures)?;
    Some((key.common.key_id?, (algorithm, decoding_key)))
}
