//! The last fallback: queries DPS directly while the cluster is unavailable.
//!
//! DPS allows 1,000 operations a minute, and devices need them to register. The cluster therefore grants each
//! client a few expiring operations from its own budget in advance. The client never exceeds its grants.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use berth_azure::Missing;
use berth_azure::dps::{self, RegistrationStatus};
use berth_azure::id::RegistrationId;
use berth_core::HubName;
use berth_proto::v1;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::cache::LastKnownCache;
use super::options::ResolverError;
use super::response::{self, Resolved, Source};
use crate::transport::call::Client;

/// Maximum entries of [`ResolverOptions::dps`](crate::ResolverOptions::dps).
pub const DPS_SCOPES_MAX: usize = 8;
/// Operations held in reserve per scope. The number is small because all clients share the budget.
const RESERVED_OPERATIONS: u32 = 20;
/// Minimum interval between grant requests.
const RENEW_INTERVAL_MIN: Duration = Duration::from_secs(3);
/// How long a DPS result is cached, so that many callers for one device cost one operation.
const RESULT_TTL: Duration = Duration::from_secs(60);
/// Cap on the lifetime that the cluster reports for a grant.
const GRANT_TTL_MAX: Duration = Duration::from_secs(3_600);
/// Maximum remembered misses. The grants allow far fewer queries.
const MISSES_MAX: usize = 1_024;
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Most IDs that a replica lacks are wrong, so their callers wait less.
const UNMAPPED_TIMEOUT: Duration = Duration::from_secs(2);
/// After this many such IDs that DPS lacks too, the remaining operations are kept for other devices.
const FRUITLESS_MAX: u32 = RESERVED_OPERATIONS / 2;
/// A DPS record overrides a cached mapping only if it is newer by this margin.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

/// A DPS instance that the resolver may query while the cluster is unavailable.
#[derive(Debug, Clone)]
pub struct DpsAccess {
    /// Name of the scope in the directory. Grants come out of this scope's budget.
    pub scope: String,
    /// The DPS client.
    pub service: dps::Service,
}

/// The configured DPS instances, their grants and their recent results.
#[derive(Debug)]
pub(super) struct DpsFallback {
    instances: Vec<DpsInstance>,
    /// Serializes queries, so that a later caller can reuse an earlier result.
    query_lock: tokio::sync::Mutex<()>,
    /// Bounded by the number of granted operations.
    results: Mutex<HashMap<String, (Instant, Option<Resolved>)>>,
    /// For each device, the last hub that did not find it during an outage of the cluster.
    misses: Mutex<HashMap<String, (Instant, String)>>,
    /// Counts toward [`FRUITLESS_MAX`] until the next grant.
    fruitless: tokio::sync::Mutex<u32>,
}

#[derive(Debug)]
struct DpsInstance {
    access: DpsAccess,
    quota: Mutex<DpsQuota>,
}

/// The operations granted for one scope.
#[derive(Debug)]
struct DpsQuota {
    /// Non-empty grants, in order of expiry.
    grants: VecDeque<Grant>,
    renew_at: Instant,
}

#[derive(Debug, Clone, Copy)]
struct Grant {
    operations: u32,
    expires_at: Instant,
    /// After this time the grant no longer counts toward the reserve.
    renew_at: Instant,
}

impl DpsFallback {
    pub(super) fn new(accesses: &[DpsAccess]) -> Result<Self, ResolverError> {
        if accesses.len() > DPS_SCOPES_MAX {
            let problem = format!("has {} entries; at most {DPS_SCOPES_MAX} are allowed", accesses.len());
            return Err(ResolverError::Option { name: "dps", problem });
        }
        let new_scope = |access: &DpsAccess| {
            let quota = DpsQuota { grants: VecDeque::new(), renew_at: Instant::now() };
            DpsInstance { access: access.clone(), quota: Mutex::new(quota) }
        };
        let instances = accesses.iter().map(new_scope).collect();
        Ok(Self {
            instances,
            query_lock: tokio::sync::Mutex::default(),
            results: Mutex::default(),
            misses: Mutex::default(),
            fruitless: tokio::sync::Mutex::default(),
        })
    }

    /// Requests grants to replace operations that are used up or expire soon.
    pub(super) async fn renew(&self, client: &Client) {
        for instance in &self.instances {
            let operations = instance.shortfall();
            if operations == 0 {
                continue;
            }
            let scope = instance.access.scope.clone();
            let granted = client.grant_operations(v1::GrantOperationsRequest { scope, operations }).await;
            match &granted {
                Ok(_) => *self.fruitless.lock().await = 0,
                Err(error) => {
                    tracing::debug!(scope = instance.access.scope, %error, "DPS grant request failed")
                }
            }
            instance.record_grant(granted.ok().as_ref());
        }
    }

    pub(super) fn operations_left(&self) -> u64 {
        let now = Instant::now();
        self.instances
            .iter()
            .map(|instance| u64::from(instance.quota.lock().count(|grant| grant.expires_at > now)))
            .sum()
    }

    /// Returns the hub that DPS has assigned to the device. Returns `None` if no scope has the device, or if
    /// no scope can be queried.
    pub(super) async fn find(
        &self,
        device_id: &str,
        cache: &LastKnownCache,
        deadline: Instant,
    ) -> Option<Resolved> {
        let id = RegistrationId::new(device_id).ok()?;
        if self.instances.is_empty() {
            return None;
        }
        if let Some(cached) = self.cached(device_id) {
            return cached;
        }
        let _guard = tokio::time::timeout_at(deadline, self.query_lock.lock()).await.ok()?;
        if let Some(cached) = self.cached(device_id) {
            return cached;
        }
        let mut has_response = false;
        let mut found = None;
        for instance in &self.instances {
            let remaining = deadline.saturating_duration_since(Instant::now()).min(QUERY_TIMEOUT);
            if remaining.is_zero() || !instance.try_acquire() {
                continue;
            }
            match instance.access.service.within(remaining).attempts(1).registration(&id).await {
                Ok(state) => {
                    has_response = true;
                    // A replica's answer refills the cache, even with a hub that has not found the device.
                    let known = cache.peek(device_id).filter(|(_, hub)| !self.has_missed(device_id, hub));
                    found = decode_registration(device_id, &state, known, cache);
                }
                Err(error) if error.is_missing(Missing::Registration) => has_response = true,
                Err(error) => {
                    tracing::debug!(scope = instance.access.scope, %error, "DPS query failed");
                }
            }
            if found.is_some() {
                break;
            }
        }
        if has_response {
            let now = Instant::now();
            let mut results = self.results.lock();
            results.retain(|_, (cached_at, _)| now < *cached_at + RESULT_TTL);
            results.insert(device_id.to_owned(), (now, found.clone()));
        }
        found
    }

    /// Like [`Self::find`], for a device that has no hub in a replica.
    pub(super) async fn find_unmapped(
        &self,
        device_id: &str,
        cache: &LastKnownCache,
        deadline: Instant,
    ) -> Option<Resolved> {
        if let Some(cached) = self.cached(device_id) {
            return cached;
        }
        let deadline = deadline.min(Instant::now() + UNMAPPED_TIMEOUT);
        let mut fruitless = tokio::time::timeout_at(deadline, self.fruitless.lock()).await.ok()?;
        if *fruitless >= FRUITLESS_MAX {
            return None;
        }
        let operations = self.operations_left();
        let found = self.find(device_id, cache, deadline).await;
        if found.is_none() && self.operations_left() < operations {
            *fruitless += 1;
        }
        found
    }

    /// Returns `None` on a cache miss, and `Some(None)` for a cached negative result.
    fn cached(&self, device_id: &str) -> Option<Option<Resolved>> {
        let results = self.results.lock();
        let (cached_at, found) = results.get(device_id)?;
        let age = cached_at.elapsed();
        (age < RESULT_TTL).then(|| found.clone().map(|found| Resolved { age, ..found }))
    }

    pub(super) fn has_missed(&self, device_id: &str, hub: &str) -> bool {
        self.misses.lock().get(device_id).is_some_and(|(at, wrong)| wrong == hub && at.elapsed() < RESULT_TTL)
    }

    /// Remembers that a hub has not found the device, and replaces a result that names it with a negative one. A new
    /// query would spend an operation and return the same hub.
    pub(super) fn invalidate(&self, wrong: &Resolved) {
        if self.instances.is_empty() {
            return;
        }
        let mut misses = self.misses.lock();
        if misses.len() >= MISSES_MAX {
            misses.clear();
        }
        misses.insert(wrong.device_id.clone(), (Instant::now(), wrong.hub.clone()));
        if let Some((_, found)) = self.results.lock().get_mut(&wrong.device_id)
            && found.as_ref().is_some_and(|found| found.hub == wrong.hub)
        {
            *found = None;
        }
    }
}

impl DpsInstance {
    /// Returns the number of operations to request now.
    fn shortfall(&self) -> u32 {
        let (quota, now) = (self.quota.lock(), Instant::now());
        if quota.renew_at > now {
            return 0;
        }
        RESERVED_OPERATIONS.saturating_sub(quota.count(|grant| grant.renew_at > now))
    }

    fn record_grant(&self, response: Option<&v1::GrantOperationsResponse>) {
        let (mut quota, now) = (self.quota.lock(), Instant::now());
        let delay = response.and_then(|response| response.retry_after).map(response::duration);
        let delay = delay.unwrap_or_default().clamp(RENEW_INTERVAL_MIN, RESULT_TTL);
        quota.renew_at = now + delay.mul_f64(berth_host::random_range(1.0..2.0));
        let Some(response) = response.filter(|response| response.operations > 0) else { return };
        let ttl = response.expires_after.map(response::duration).unwrap_or_default().min(GRANT_TTL_MAX);
        let operations = response.operations.min(RESERVED_OPERATIONS);
        quota.grants.retain(|grant| grant.expires_at > now);
        quota.grants.push_back(Grant { operations, expires_at: now + ttl, renew_at: now + ttl / 2 });
    }

    /// Takes one operation from the grant that expires first.
    fn try_acquire(&self) -> bool {
        let (mut quota, now) = (self.quota.lock(), Instant::now());
        quota.grants.retain(|grant| grant.expires_at > now);
        let Some(first) = quota.grants.front_mut() else { return false };
        first.operations -= 1;
        if first.operations == 0 {
            quota.grants.pop_front();
        }
        true
    }
}

impl DpsQuota {
    fn count(&self, predicate: impl Fn(&Grant) -> bool) -> u32 {
        self.grants.iter().filter(|grant| predicate(grant)).map(|grant| grant.operations).sum()
    }
}

/// Converts a registration, unless it belongs to another device or conflicts with a newer cached mapping.
/// `known` has the age and the hub of that mapping.
fn decode_registration(
    device_id: &str,
    state: &dps::RegistrationState,
    known: Option<(Duration, String)>,
    cache: &LastKnownCache,
) -> Option<Resolved> {
    let is_match = state.status == RegistrationStatus::Assigned
        && state.device_id.as_ref().is_some_and(|id| id.as_str() == device_id);
    let assigned = HubName::parse(state.assigned_hub.as_ref().filter(|_| is_match)?.as_str()).ok()?;
    // DPS may report the device host, which back ends cannot call. Prefer the name that the cluster uses.
    let hub = (known.iter().map(|(_, hub)| hub.clone()).chain(cache.hubs()))
        .find(|hub| HubName::parse(hub).is_ok_and(|hub| hub.same_hub(&assigned)))
        .unwrap_or_else(|| assigned.for_apps().to_string());
    if let Some((cached_age, last_hub)) = known
        && last_hub != hub
    {
        // DPS returns a device's old hub until it registers again.
        let changed = state.last_updated_date_time_utc.and_then(berth_azure::Timestamp::since_unix)?;
        let record_age = berth_host::since_epoch().saturating_sub(changed);
        if record_age + CLOCK_SKEW_MAX > cached_age {
            return None;
        }
    }
    Some(Resolved {
        device_id: device_id.to_owned(),
        hub,
        stamp: String::new(),
        hub_state: v1::AcceptState::Unspecified,
        epoch: 0,
        revision: 0,
        moving: None,
        doubt: None,
        source: Source::Dps,
        age: Duration::ZERO,
    })
}
