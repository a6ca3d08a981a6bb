//! Authentication with a shared access signature or a Microsoft Entra bearer token.

mod azure_cli;
mod connection_string;
mod hubs;
mod identity;
mod incoming;
mod loader;
mod reference;
mod renewal;
mod sas;
mod token;

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, FutureExt as _, Shared, select};
use http::HeaderValue;
use parking_lot::Mutex;

pub use connection_string::extract_connection_string;
pub use hubs::{HubCredentials, HubEntry, LoadedHubCredentials};
pub use incoming::{SAS_TOKEN_BYTES_MAX, SasToken, SasTokenError};
pub use loader::{CredentialLoader, LoadError};
pub use reference::{CredentialRef, EntraIdentity};
pub use token::{StoredToken, TOKEN_REREAD, Token, TokenSource};

pub(crate) use connection_string::ConnectionString;

use crate::clock::ClientClock;
use crate::id::{HostName, IdScope, RegistrationId, encoded};
use crate::secret::{CredentialError, KeySource, Secret, SharedKey};

/// Lifetime of a shared access signature, as in Azure's SDKs.
pub const SIGNATURE_LIFE: Duration = Duration::from_secs(3_600);
/// A signature or token is renewed this long before it expires, to allow for clock skew and slow calls.
pub const RENEW_BEFORE: Duration = Duration::from_secs(300);
/// Timeout of a token fetch, which can outlive the calls that wait for it.
const FETCH_TIMEOUT: Duration = Duration::from_secs(120);
/// Policy name in a device's signature (DPS, "symmetric key attestation").
const DEVICE_POLICY: &str = "registration";

/// Scope of a bearer token for the DPS service API, except in Azure Government.
pub const DPS_SCOPE: &str = "https://azure-devices-provisioning.net/.default";
/// Scope of a bearer token for the IoT Hub service API.
pub const HUB_SCOPE: &str = "https://iothubs.azure.net/.default";
/// Scope of a bearer token for Azure Resource Manager.
pub const ARM_SCOPE: &str = "https://management.azure.com/.default";

/// Creates the `Authorization` header and caches it until shortly before it expires. `Debug` shows no secret.
pub struct Credential {
    scheme: AuthScheme,
    /// Never locked across an await.
    cache: Mutex<HeaderCache>,
}

#[derive(Default)]
struct HeaderCache {
    cached: Option<CachedHeader>,
    /// The fetch in progress, shared by all concurrent calls.
    pending_fetch: Option<TokenFetch>,
}

/// A fetch continues after its callers time out. Otherwise a slow source would never deliver a token.
type TokenFetch = Shared<BoxFuture<'static, Result<CachedHeader, CredentialError>>>;

enum AuthScheme {
    /// A connection string. It is read again for each signature, so a rotated key takes effect and no key
    /// stays in memory.
    Policy {
        source: KeySource,
        host: HostName,
        /// True for the default hub credential, which signs for hubs that its connection string does not name.
        ignores_host_name: bool,
    },
    Device {
        key: DeviceKey,
        resource: String,
        registration: RegistrationId,
    },
    Bearer {
        source: Arc<dyn TokenSource>,
        scope: String,
    },
}

#[derive(Clone)]
struct CachedHeader {
    header: HeaderValue,
    /// Time since the Unix epoch.
    expiry: Duration,
}

/// The key with which a device authenticates to DPS.
#[derive(Debug, Clone)]
pub enum DeviceKey {
    /// The key of an individual enrollment.
    Own(KeySource),
    /// The key of an enrollment group, from which the device key is derived.
    OfGroup(KeySource),
    /// A device key in memory.
    Held(SharedKey),
}

pub(crate) struct Authorization {
    pub(crate) header: HeaderValue,
    /// `false` if the header came from the cache.
    pub(crate) is_fresh: bool,
}

impl std::fmt::Debug for Credential {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.scheme {
            AuthScheme::Policy { source, host, .. } => {
                write!(f, "Credential({host} by connection string in {source})")
            }
            AuthScheme::Device { resource, .. } => write!(f, "Credential({resource} by device key)"),
            AuthScheme::Bearer { scope, .. } => write!(f, "Credential({scope} by bearer token)"),
        }
    }
}

impl Credential {
    /// Reads and validates a connection string: `HostName=…;SharedAccessKeyName=…;SharedAccessKey=…`. Blocking.
    pub fn connection_string(source: KeySource) -> Result<Arc<Self>, CredentialError> {
        let text = source.read()?;
        Self::policy(source, &text)
    }

    fn policy(source: KeySource, text: &Secret) -> Result<Arc<Self>, CredentialError> {
        let host = ConnectionString::new(&source, text)?.host;
        Ok(Self::new(AuthScheme::Policy { source, host, ignores_host_name: false }))
    }

    /// Reads and validates a key for the DPS device API. Blocking.
    pub fn device(
        key: DeviceKey,
        scope: &IdScope,
        registration: &RegistrationId,
    ) -> Result<Arc<Self>, CredentialError> {
        if let DeviceKey::Own(source) | DeviceKey::OfGroup(source) = &key {
            SharedKey::from_source(source, &source.read()?)?;
        }
        let resource = format!("{scope}/registrations/{registration}");
        Ok(Self::new(AuthScheme::Device { key, resource, registration: registration.clone() }))
    }

    /// Uses tokens from `source` for `scope`, such as [`DPS_SCOPE`]. They are sent only over TLS.
    pub fn bearer(source: Arc<dyn TokenSource>, scope: &str) -> Arc<Self> {
        Self::new(AuthScheme::Bearer { source, scope: scope.to_owned() })
    }

    fn new(scheme: AuthScheme) -> Arc<Self> {
        Arc::new(Self { scheme, cache: Mutex::default() })
    }

    /// Returns the host of a connection string, or `None` for other credentials.
    pub fn host(&self) -> Option<&HostName> {
        match &self.scheme {
            AuthScheme::Policy { host, .. } => Some(host),
            AuthScheme::Device { .. } | AuthScheme::Bearer { .. } => None,
        }
    }

    pub(crate) fn is_bearer(&self) -> bool {
        matches!(self.scheme, AuthScheme::Bearer { .. })
    }

    /// Returns the cached header, or a new one if it is about to expire.
    pub(crate) async fn authorization(
        self: &Arc<Self>,
        clock: &Arc<dyn ClientClock>,
    ) -> Result<Authorization, CredentialError> {
        let now = clock.since_epoch();
        let pending_fetch = {
            let mut cache = self.cache.lock();
            if let Some(cached) = cache.cached.as_ref().filter(|cached| now + RENEW_BEFORE < cached.expiry) {
                return Ok(Authorization { header: cached.header.clone(), is_fresh: false });
            }
            match &self.scheme {
                AuthScheme::Bearer { source, scope } => {
                    let start = || self.spawn_fetch(source, scope, clock);
                    Some(cache.pending_fetch.get_or_insert_with(start).clone())
                }
                AuthScheme::Policy { .. } | AuthScheme::Device { .. } => None,
            }
        };
        let fresh = match pending_fetch {
            Some(pending_fetch) => pending_fetch.await?,
            None => {
                let fresh = self.sign(now).await?;
                self.cache.lock().cached = Some(fresh.clone());
                fresh
            }
        };
        Ok(Authorization { header: fresh.header, is_fresh: true })
    }

    /// Removes a rejected header from the cache, unless it has already been replaced.
    pub(crate) fn invalidate(&self, header: &HeaderValue) {
        let mut cache = self.cache.lock();
        if cache.cached.as_ref().is_some_and(|cached| cached.header == *header) {
            cache.cached = None;
        }
    }

    fn spawn_fetch(
        self: &Arc<Self>,
        source: &Arc<dyn TokenSource>,
        scope: &str,
        clock: &Arc<dyn ClientClock>,
    ) -> TokenFetch {
        let (source, scope) = (Arc::clone(source), scope.to_owned());
        let timeout = clock.until(clock.elapsed() + FETCH_TIMEOUT);
        let credential = Arc::downgrade(self);
        let task_credential = Weak::clone(&credential);
        let task = tokio::spawn(async move {
            let fresh = match select(timeout, source.token(&scope)).await {
                Either::Left(_) => {
                    let problem =
                        format!("the token source did not respond within {} s", FETCH_TIMEOUT.as_secs());
                    Err(CredentialError::new("bearer token", problem))
                }
                Either::Right((token, _)) => token.and_then(|token| {
                    let text = zeroize::Zeroizing::new(format!("Bearer {}", token.text.expose()));
                    Ok(CachedHeader { header: sensitive_header(&text)?, expiry: token.ends })
                }),
            };
            finish_fetch(&task_credential, fresh.as_ref().ok());
            fresh
        });
        let joined = async move {
            task.await.unwrap_or_else(|_| {
                finish_fetch(&credential, None);
                Err(CredentialError::new(
                    "bearer token",
                    "the token task panicked or was cancelled; see the log",
                ))
            })
        };
        joined.boxed().shared()
    }

    async fn sign(&self, now: Duration) -> Result<CachedHeader, CredentialError> {
        match &self.scheme {
            AuthScheme::Policy { source, host, ignores_host_name } => {
                let parsed = ConnectionString::new(source, &source.load().await?)?;
                if !ignores_host_name && !parsed.host.same_resource(host) {
                    // Do not quote the new value: it could be a misplaced key.
                    let problem = format!(
                        "no longer names host {host}; restore it, and use another source for the new host"
                    );
                    return Err(CredentialError::new(source, problem));
                }
                sas_header(&parsed.key, &encoded(host.for_service_calls().as_str()), &parsed.policy, now)
            }
            AuthScheme::Device { key, resource, registration } => {
                sas_header(&key.load(registration).await?, &encoded(resource), DEVICE_POLICY, now)
            }
            AuthScheme::Bearer { .. } => {
                Err(CredentialError::new("bearer token", "cannot be used to sign a request"))
            }
        }
    }
}

/// Caches the fetched token, if any, and allows the next fetch.
fn finish_fetch(credential: &Weak<Credential>, fresh: Option<&CachedHeader>) {
    let Some(credential) = credential.upgrade() else { return };
    let mut cache = credential.cache.lock();
    cache.pending_fetch = None;
    if let Some(fresh) = fresh {
        cache.cached = Some(fresh.clone());
    }
}

impl DeviceKey {
    async fn load(&self, registration: &RegistrationId) -> Result<SharedKey, CredentialError> {
        match self {
            Self::Own(source) => SharedKey::from_source(source, &source.load().await?),
            Self::OfGroup(source) => {
                Ok(SharedKey::from_source(source, &source.load().await?)?.derive(registration))
            }
            Self::Held(key) => Ok(key.clone()),
        }
    }
}

fn sas_header(
    key: &SharedKey,
    resource: &str,
    policy: &str,
    now: Duration,
) -> Result<CachedHeader, CredentialError> {
    let expiry = now + SIGNATURE_LIFE;
    let text = zeroize::Zeroizing::new(sas::signature(key, resource, policy, expiry.as_secs()));
    Ok(CachedHeader { header: sensitive_header(&text)?, expiry })
}

fn sensitive_header(text: &str) -> Result<HeaderValue, CredentialError> {
    let mut value = HeaderValue::from_str(text).map_err(|_| {
        CredentialError::new("token", "contains characters that are invalid in an HTTP header")
    })?;
    // Hides the value from `Debug` output.
    value.set_sensitive(true);
    Ok(value)
}
