//! Points enrollments at a hub, under a host name that DPS has linked.
//!
//! DPS links a hub by its classic name, its device name, or both. The service API does not list the links. The writer
//! first tries the endpoint that the enrollment already uses, and tries the other one if DPS refuses the write.

use std::collections::{BTreeMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use berth_azure::dps::{
    self, AllocationPolicy, BulkMode, BulkResult, IndividualEnrollment, ReprovisionPolicy,
};
use berth_azure::{AzureError, ClientClock, IfMatch, id};
use berth_core::{HubEndpoint, HubName, RegistrationId, ScopeNo};
use parking_lot::Mutex;

use super::api::{MayWrite, RefusedWrite, SkippedWrites};
use super::errors::{AzureApiError, classify_error};

/// How long a host name that DPS has refused is tried second.
const UNLINKED_TTL: Duration = Duration::from_secs(60);
/// Maximum number of remembered substitutions: the enrollment limit of one DPS instance, in about 18 MiB.
const SUBSTITUTIONS_MAX: usize = 1_000_000;

/// Writes enrollments and learns from the results which host names are linked.
pub(super) struct EnrollmentWriter {
    clock: Arc<dyn ClientClock>,
    /// Host names that a scope has not linked, with the expiry time of each entry.
    unlinked: Mutex<BTreeMap<(ScopeNo, HubName), Duration>>,
    /// Hashes of (scope, registration, host) where the host replaced the enrollment's preferred endpoint.
    /// The next write, such as a rollback, restores that endpoint.
    substitutions: Mutex<HashSet<u64>>,
    hasher: RandomState,
}

/// A pending write of one enrollment.
struct Update {
    scope: ScopeNo,
    enrollment: IndividualEnrollment,
    preferred: HubEndpoint,
    /// The host name for the next attempt.
    host: HubName,
    /// The host name that DPS refused in the first attempt.
    refused: Option<HubName>,
}

impl Update {
    /// Switches to the hub's other host name. Returns `false` if none is left to try.
    fn try_other_host(&mut self) -> bool {
        let other = self.host.with_endpoint(opposite(self.host.endpoint()));
        if self.refused.is_some() || other == self.host {
            return false;
        }
        self.refused = Some(std::mem::replace(&mut self.host, other));
        true
    }

    fn registration(&self) -> Option<RegistrationId> {
        RegistrationId::parse(self.enrollment.registration_id.as_str()).ok()
    }
}

impl EnrollmentWriter {
    pub(super) fn new(clock: Arc<dyn ClientClock>) -> Self {
        Self {
            clock,
            unlinked: Mutex::default(),
            substitutions: Mutex::default(),
            hasher: RandomState::new(),
        }
    }

    /// Writes one enrollment under its etag. Sends at most two requests.
    pub(super) async fn put(
        &self,
        service: &dps::Service,
        scope: ScopeNo,
        enrollment: IndividualEnrollment,
        hub: &HubName,
        permit: &MayWrite<'_>,
    ) -> Result<SkippedWrites, AzureApiError> {
        let etag = enrollment
            .etag
            .clone()
            .ok_or_else(|| AzureApiError::InvalidResponse("the enrollment has no etag".to_owned()))?;
        let (mut update, if_match) = (self.plan(scope, enrollment, hub), IfMatch::Etag(etag));
        loop {
            let body = self.prepare(&update)?;
            match service.within(permit()?.timeout).put_enrollment(&body, &if_match).await {
                Ok(_) => {
                    self.record_success(&update);
                    return Ok(SkippedWrites::default());
                }
                Err(AzureError::PreconditionFailed { .. } | AzureError::NotFound { .. }) => {
                    return Ok(SkippedWrites {
                        changed: Vec::from_iter(update.registration()),
                        refused: Vec::new(),
                    });
                }
                Err(error) if is_bad_request(&error) && update.try_other_host() => {}
                Err(error) => return Err(classify_error(error)),
            }
        }
    }

    /// Writes a batch of enrollments, each under its etag. Sends at most two requests.
    pub(super) async fn bulk(
        &self,
        service: &dps::Service,
        scope: ScopeNo,
        changes: Vec<(IndividualEnrollment, HubName)>,
        permit: &MayWrite<'_>,
    ) -> Result<SkippedWrites, AzureApiError> {
        let mut updates: Vec<_> =
            changes.into_iter().map(|(body, hub)| self.plan(scope, body, &hub)).collect();
        let total = updates.len();
        let (mut changed, mut refused, mut batch_error) = (Vec::new(), Vec::new(), None);
        while !updates.is_empty() {
            let bodies = updates.iter().map(|update| self.prepare(update)).collect::<Result<Vec<_>, _>>()?;
            let within = match permit() {
                Ok(permit) => permit.timeout,
                Err(error) if updates.len() == total => return Err(error.into()),
                Err(_) => break,
            };
            let result =
                match service.within(within).bulk_enrollments(&BulkMode::UpdateIfMatchEtag, &bodies).await {
                    Ok(result) if names_failed_items(&result) => result,
                    Ok(_) => break,
                    Err(error) => {
                        // A mixed batch does not reveal which name DPS refused. The caller writes its items singly.
                        let has_one_host = updates.array_windows().all(|[one, next]| one.host == next.host);
                        if !(is_bad_request(&error)
                            && has_one_host
                            && updates.iter_mut().all(Update::try_other_host))
                        {
                            return Err(classify_error(error));
                        }
                        batch_error = Some(error);
                        continue;
                    }
                };
            for mut update in std::mem::take(&mut updates) {
                let id = &update.enrollment.registration_id;
                let Some(error) =
                    result.errors.iter().find(|error| error.registration_id.as_ref() == Some(id))
                else {
                    self.record_success(&update);
                    continue;
                };
                tracing::debug!(%id, code = error.error_code, "an enrollment was not rewritten");
                let is_final = matches!(error.error_code, Some(400 | 400_000..401_000));
                if matches!(error.error_code, Some(404 | 404_000..405_000 | 412 | 412_000..413_000)) {
                    changed.extend(update.registration());
                } else if is_final && update.try_other_host() {
                    updates.push(update);
                } else if let Some(registration) = update.registration() {
                    let is_temporary =
                        matches!(error.error_code, Some(429 | 500..600 | 429_000..430_000 | 500_000..));
                    refused.push(RefusedWrite {
                        registration,
                        problem: error.to_string(),
                        is_final,
                        is_temporary,
                    });
                }
            }
        }
        if let Some(error) = batch_error.filter(|_| !refused.is_empty()) {
            // The host name was not the cause of the first refusal.
            return Err(classify_error(error));
        }
        // The caller reads the enrollments again whose outcome is unknown.
        changed.extend(updates.iter().filter_map(Update::registration));
        Ok(SkippedWrites { changed, refused })
    }

    fn plan(&self, scope: ScopeNo, enrollment: IndividualEnrollment, hub: &HubName) -> Update {
        let preferred = self.preferred_endpoint(scope, &enrollment, hub);
        let expiry = self.unlinked.lock().get(&(scope, hub.with_endpoint(preferred))).copied();
        let is_unlinked = expiry.is_some_and(|expiry| self.clock.elapsed() < expiry);
        let host = hub.with_endpoint(if is_unlinked { opposite(preferred) } else { preferred });
        Update { scope, enrollment, preferred, host, refused: None }
    }

    /// Returns the endpoint that the operator chose for this device: classic or device.
    fn preferred_endpoint(
        &self,
        scope: ScopeNo,
        enrollment: &IndividualEnrollment,
        hub: &HubName,
    ) -> HubEndpoint {
        let mut listed = listed_hubs(enrollment);
        if let [host] = &listed[..]
            && self.substitutions.lock().contains(&self.key(scope, enrollment, host))
        {
            return opposite(host.endpoint());
        }
        let assigned = enrollment.registration_state.as_ref().and_then(|state| state.assigned_hub.as_ref());
        let assigned = assigned.and_then(|host| HubName::parse(host.as_str()).ok());
        if listed.iter().any(|host| host.same_hub(hub)) {
            listed.retain(|host| host.same_hub(hub));
        } else if assigned
            .as_ref()
            .is_some_and(|host| host.same_hub(hub) && host.endpoint() == HubEndpoint::Device)
        {
            return HubEndpoint::Device;
        }
        let unanimous =
            listed.first().filter(|first| listed.iter().all(|host| host.endpoint() == first.endpoint()));
        unanimous.or(assigned.as_ref()).unwrap_or(hub).for_devices().endpoint()
    }

    /// Builds the request body. Records a substitution before the write, because its response can be lost.
    fn prepare(&self, update: &Update) -> Result<IndividualEnrollment, AzureApiError> {
        let host = id::HostName::new(update.host.as_str())
            .map_err(|error| AzureApiError::InvalidResponse(error.to_string()))?;
        let mut body = update.enrollment.clone();
        body.allocation_policy = Some(AllocationPolicy::Static);
        body.iot_hubs = Some(vec![host]);
        body.iot_hub_host_name = None;
        // Without an explicit policy, DPS never moves a device that registers with API 2018-04-01 or older.
        body.reprovision_policy.get_or_insert_with(ReprovisionPolicy::migrate);

        let key = self.key(update.scope, &body, &update.host);
        let mut substitutions = self.substitutions.lock();
        if update.host.endpoint() == update.preferred {
            substitutions.remove(&key);
        } else if substitutions.len() < SUBSTITUTIONS_MAX {
            substitutions.insert(key);
        }
        Ok(body)
    }

    /// Updates both caches. A refused name counts as unlinked only after the same write succeeds with the other name.
    fn record_success(&self, update: &Update) {
        for replaced in listed_hubs(&update.enrollment).iter().filter(|host| **host != update.host) {
            self.substitutions.lock().remove(&self.key(update.scope, &update.enrollment, replaced));
        }
        if let Some(refused) = &update.refused {
            let (mut unlinked, now) = (self.unlinked.lock(), self.clock.elapsed());
            unlinked.retain(|_, expiry| now < *expiry);
            unlinked.remove(&(update.scope, update.host.clone()));
            unlinked.insert((update.scope, refused.clone()), now + UNLINKED_TTL);
        }
    }

    fn key(&self, scope: ScopeNo, enrollment: &IndividualEnrollment, host: &HubName) -> u64 {
        self.hasher.hash_one((scope, &enrollment.registration_id, host))
    }
}

/// Returns the host names that an enrollment allows. An empty list allows every linked hub.
pub(super) fn listed_hubs(enrollment: &IndividualEnrollment) -> Vec<HubName> {
    parse_hubs(enrollment.iot_hubs.as_deref(), enrollment.iot_hub_host_name.as_ref())
}

/// Parses the `iotHubs` and the `iotHubHostName` of an enrollment or a group. Skips invalid names.
pub(super) fn parse_hubs(list: Option<&[id::HostName]>, single: Option<&id::HostName>) -> Vec<HubName> {
    let hosts = list.into_iter().flatten().chain(single);
    hosts.filter_map(|host| HubName::parse(host.name()).ok()).collect()
}

/// Returns the other endpoint by which DPS can link a hub.
fn opposite(endpoint: HubEndpoint) -> HubEndpoint {
    if endpoint == HubEndpoint::Classic { HubEndpoint::Device } else { HubEndpoint::Classic }
}

fn is_bad_request(error: &AzureError) -> bool {
    error.details().is_some_and(|response| response.status == 400)
}

/// Returns `true` if the result identifies every item that failed.
fn names_failed_items(result: &BulkResult) -> bool {
    (result.is_successful || !result.errors.is_empty())
        && result.errors.iter().all(|error| error.registration_id.is_some())
}
