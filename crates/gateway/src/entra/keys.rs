//! Caches the token signing keys. They can rotate at any time, so the cache refreshes hourly and when a token
//! has an unknown key ID.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use berth_azure::id::HostName;
use berth_azure::{CredentialError, Endpoints, KeySource, Transport};
use jsonwebtoken::DecodingKey;
use jsonwebtoken::jwk::{AlgorithmParameters, Jwk, JwkSet, KeyAlgorithm, PublicKeyUse};
use tokio::sync::Mutex;

use crate::config::{AzureConfig, JwksLocation};
use crate::metrics::Metrics;
use crate::start_error::StartError;

/// Microsoft publishes new keys well before it uses them. The periodic refresh also drops revoked keys.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3_600);
/// Rate limit for refreshes on an unknown key ID, which any unauthenticated caller can trigger.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(60);
/// Delay after a failed refresh.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// A call with a new key ID waits for the fetch.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a key set. A tenant's set is about 20 kB.
const BYTES_MAX: usize = 256 * 1_024;

type KeysById = BTreeMap<String, DecodingKey>;

#[derive(Debug)]
pub(super) struct KeyCache {
    source: JwksSource,
    keys: ArcSwap<KeysById>,
    /// The last refresh failed.
    has_failed: AtomicBool,
    /// The lock is held for the duration of a refresh.
    pub(super) last_refresh: Arc<Mutex<Option<Instant>>>,
    metrics: Arc<Metrics>,
}

#[derive(Debug)]
enum JwksSource {
    File(KeySource),
    Url { transport: Arc<Transport>, host: HostName, path: String },
}

impl std::fmt::Display for JwksSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::File(file) => file.fmt(f),
            // Omit the query string, which may contain a signature.
            Self::Url { host, path, .. } => {
                write!(f, "{host}{}", path.split_once('?').map_or(path.as_str(), |(path, _)| path))
            }
        }
    }
}

impl KeyCache {
    /// Loads a file immediately. A URL is first fetched by [`KeyCache::refresh_loop`].
    pub(super) fn new(
        location: &JwksLocation,
        metrics: Arc<Metrics>,
        azure: &AzureConfig,
    ) -> Result<Self, StartError> {
        let mut keys = KeysById::new();
        let source = match location {
            JwksLocation::File(path) => {
                let file = KeySource::File(path.clone());
                keys = parse_key_set(file.read()?.expose().as_bytes())
                    .map_err(|problem| CredentialError::new(&file, problem))?;
                JwksSource::File(file)
            }
            JwksLocation::Url { host, path, is_plain } => {
                let (authority, all_at) = (azure.authority_file.as_deref(), azure.all_at.as_ref());
                // `plain_http` applies only to hubs. Forged keys would let an attacker impersonate any
                // caller.
                let endpoints = Endpoints::configured(authority, all_at, &azure.addresses, false)?;
                let endpoints =
                    if *is_plain { endpoints.plain_at(host.clone(), host.clone()) } else { endpoints };
                JwksSource::Url {
                    transport: Transport::new(endpoints)?,
                    host: host.clone(),
                    path: path.clone(),
                }
            }
        };
        let (keys, has_failed, last_refresh) =
            (ArcSwap::from_pointee(keys), AtomicBool::default(), Arc::default());
        Ok(Self { source, keys, has_failed, last_refresh, metrics })
    }

    pub(super) fn get(&self, id: &str) -> Option<DecodingKey> {
        self.keys.load().get(id).cloned()
    }

    /// Returns true if valid keys may be missing from the cache.
    pub(super) fn is_stale(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed) || self.keys.load().is_empty()
    }

    /// Refreshes the cache if it lacks this key, subject to the rate limit. Concurrent callers share one
    /// refresh.
    pub(super) async fn ensure_key(self: &Arc<Self>, id: &str) {
        if self.keys.load().contains_key(id) {
            return;
        }
        let mut last_refresh = Arc::clone(&self.last_refresh).lock_owned().await;
        let pause = if self.is_stale() { RETRY_INTERVAL } else { REFRESH_INTERVAL_MIN };
        if self.keys.load().contains_key(id)
            || last_refresh.is_some_and(|last_refresh| last_refresh.elapsed() < pause)
        {
            return;
        }
        *last_refresh = Some(Instant::now());
        let cache = Arc::clone(self);
        // Spawn the refresh, so that a cancelled caller does not cancel it for the others.
        let task = tokio::spawn(async move {
            cache.refresh().await;
            drop(last_refresh);
        });
        // If the task panics, the cache is unchanged.
        let _ = task.await;
    }

    /// Refreshes immediately and then periodically. Never returns.
    pub(super) async fn refresh_loop(self: Arc<Self>) {
        loop {
            let mut last_refresh = self.last_refresh.lock().await;
            *last_refresh = Some(Instant::now());
            self.refresh().await;
            drop(last_refresh);
            tokio::time::sleep(if self.is_stale() { RETRY_INTERVAL } else { REFRESH_INTERVAL }).await;
        }
    }

    async fn refresh(&self) {
        let keys = match &self.source {
            JwksSource::File(file) => file
                .read()
                .map_err(|error| error.to_string())
                .and_then(|text| parse_key_set(text.expose().as_bytes())),
            JwksSource::Url { transport, host, path } => {
                let response = transport.read_public(host, path, BYTES_MAX);
                let response = tokio::time::timeout(FETCH_TIMEOUT, response).await;
                let timed_out =
                    |_| Err(format!("{host} did not respond within {} s", FETCH_TIMEOUT.as_secs()));
                response.unwrap_or_else(timed_out).and_then(|text| parse_key_set(&text))
            }
        };
        self.metrics.record_key_refresh(keys.is_ok());
        let had_failed = self.has_failed.swap(keys.is_err(), Ordering::Relaxed);
        match keys {
            Ok(keys) => self.keys.store(Arc::new(keys)),
            // Log only the first of consecutive failures.
            Err(problem) if !had_failed => {
                tracing::warn!(place = %self.source, problem, "cannot refresh the token signing keys; keeping the previous keys");
            }
            Err(_) => {}
        }
    }
}

/// Extracts the RS256 signing keys from a JSON Web Key Set (RFC 7517, section 5).
fn parse_key_set(text: &[u8]) -> Result<KeysById, String> {
    let set: JwkSet =
        serde_json::from_slice(text).map_err(|error| format!("is not a JSON Web Key Set: {error}"))?;
    let keys: KeysById = set.keys.into_iter().filter_map(to_signing_key).collect();
    if keys.is_empty() {
        return Err("has no RSA key with a `kid`".to_owned());
    }
    Ok(keys)
}

fn to_signing_key(key: Jwk) -> Option<(String, DecodingKey)> {
    let is_for_signatures =
        key.common.public_key_use.as_ref().is_none_or(|key_use| *key_use == PublicKeyUse::Signature);
    // Entra omits `alg`. All its keys are for RS256.
    let is_for_rs256 = key.common.key_algorithm.is_none_or(|algorithm| algorithm == KeyAlgorithm::RS256);
    let is_rsa = matches!(key.algorithm, AlgorithmParameters::RSA(_));
    let decoding_key =
        DecodingKey::from_jwk(&key).ok().filter(|_| is_rsa && is_for_signatures && is_for_rs256);
    Some((key.common.key_id?, decoding_key?))
}
