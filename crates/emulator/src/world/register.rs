//! Device registration: attestation, hub allocation and assignment (DPS, reprovisioning concepts).

mod arrival;

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

use super::allocation::{HubLink, allocate};
use super::dps::{Dps, ENROLLMENTS_MAX, check_id, registration_conflict};
use super::enrollment::{
    AllocationPolicy, Attestation, Enrollment, EnrollmentKind, EnrollmentView, ReprovisionPolicy,
};
use super::error::DpsApiError;
use super::etag::Etag;
use super::fields::Object;
use super::id::DpsKey;
use super::registration::{PendingAssignment, Registration, RegistrationFailure, operation_id};
use super::{ScheduledEvent, World};
use crate::auth::{DeviceKey, decode_key, derive_key};
use crate::clock::Time;
use crate::config::{Allocation, MoveMode, RegisterWhileAssigning};
use crate::hosts::same_hub;
use crate::version::is_version_since;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

/// The first API version that reports `reprovisionedToInitialAssignment`.
const REPROVISIONED_VERSION_FIRST: &str = "2019-04-15";

/// A device whose signature has been verified.
#[derive(Debug, Clone)]
pub(crate) struct AttestedDevice {
    /// `None` for an individual enrollment.
    group: Option<DpsKey>,
    /// Primary and secondary key for the device's hub identity.
    keys: (DeviceKey, DeviceKey),
}

#[cfg(test)]
impl AttestedDevice {
    pub(super) fn new(group: Option<&str>, key: &str) -> Self {
        Self { group: group.map(DpsKey::new), keys: (key.to_owned().into(), key.to_owned().into()) }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RegisterOutcome {
    Assigning {
        operation: String,
    },
    /// The enrollment is disabled.
    Disabled,
}

/// A request to a custom allocation webhook.
#[derive(Debug, Clone)]
pub(crate) struct WebhookRequest {
    pub(crate) dps: usize,
    pub(crate) key: DpsKey,
    pub(crate) operation: u64,
    pub(crate) url: String,
    pub(crate) body: Value,
}

/// A well-formed webhook response.
#[derive(Debug, Clone)]
pub(crate) struct WebhookResponse {
    pub(crate) hub: String,
    pub(crate) initial_twin: Option<Object>,
    pub(crate) payload: Option<Value>,
}

impl World {
    /// Authenticates a device. `verify` must return `true` if either key produced the device's signature.
    pub(crate) fn attest(
        &self,
        dps: usize,
        id: &str,
        verify: impl Fn([&[u8]; 2]) -> bool,
    ) -> Result<AttestedDevice, DpsApiError> {
        let dps = &self.dps[dps];
        let key = DpsKey::new(id);
        let encode_keys = |a: &[u8], b: &[u8]| -> (DeviceKey, DeviceKey) {
            (STANDARD.encode(a).into(), STANDARD.encode(b).into())
        };
        // An individual enrollment takes precedence over groups.
        if let Some(enrollment) = dps.individual.get(&key) {
            let Attestation::SymmetricKey { primary, secondary } = &enrollment.attestation else {
                return Err(DpsApiError::unauthorized());
            };
            let (a, b) = (decode_key(primary).unwrap_or_default(), decode_key(secondary).unwrap_or_default());
            return match verify([&a, &b]) {
                true => Ok(AttestedDevice { group: None, keys: (primary.clone(), secondary.clone()) }),
                false => Err(DpsApiError::unauthorized()),
            };
        }
        // Try the device's last group first, so that polls need no search.
        let last = dps.registrations.get(&key).and_then(|record| {
            let pending = record.pending.as_ref().and_then(|pending| pending.group.as_deref());
            dps.symmetric_group(&DpsKey::new(pending.or(record.group.as_deref())?))
        });
        let mut groups = 0;
        for (group, primary, secondary) in last.into_iter().chain(dps.symmetric_groups()) {
            groups += 1;
            let (a, b) = (decode_key(primary).unwrap_or_default(), decode_key(secondary).unwrap_or_default());
            // It is unknown whether DPS lower-cases the ID before deriving the key. Accept both forms.
            for spelling in [id, key.text()] {
                let (a, b) = (derive_key(&a, spelling), derive_key(&b, spelling));
                if verify([&a, &b]) {
                    return Ok(AttestedDevice {
                        group: Some(DpsKey::new(&group.id)),
                        keys: encode_keys(&a, &b),
                    });
                }
                if spelling == key.text() {
                    break;
                }
            }
        }
        Err(if groups == 0 { DpsApiError::group_not_found() } else { DpsApiError::unauthorized() })
    }

    /// Starts a registration. For custom allocation, also returns the webhook request that the caller must
    /// send.
    pub(crate) fn register(
        &mut self,
        dps_index: usize,
        id: &str,
        attested: AttestedDevice,
        payload: Option<Value>,
        api_version: &str,
        now: Time,
    ) -> Result<(RegisterOutcome, Option<WebhookRequest>), DpsApiError> {
        check_id(id, &self.switches)?;
        let key = DpsKey::new(id);
        let dps = &self.dps[dps_index];
        let (kind, enrollment) = match &attested.group {
            None => (EnrollmentKind::Individual, dps.individual.get(&key)),
            Some(group) => (EnrollmentKind::Group, dps.groups.get(group)),
        };
        let Some(enrollment) = enrollment else { return Err(kind.not_found()) };
        if !enrollment.enabled {
            return Ok((RegisterOutcome::Disabled, None));
        }
        let previous = dps.registrations.get(&key);
        if let Some(previous) = previous.filter(|previous| previous.pending.is_some()) {
            return match self.switches.register_while_assigning {
                RegisterWhileAssigning::Conflict => Err(registration_conflict()),
                RegisterWhileAssigning::SameOperation => {
                    Ok((RegisterOutcome::Assigning { operation: operation_id(previous.operation) }, None))
                }
            };
        }
        if previous.is_none() && dps.registrations.len() >= ENROLLMENTS_MAX {
            return Err(DpsApiError::new(
                403,
                self.switches.forbidden_code,
                "The quota of this service is used up.",
            ));
        }
        let current = previous.and_then(|previous| previous.hub.clone());
        let reprovision = match self.switches.reprovision_changes_hub {
            true => enrollment.reprovision(api_version),
            false => ReprovisionPolicy::Never,
        };
        let candidates = candidates(dps, enrollment, current.as_ref(), reprovision);
        let custom = enrollment.policy == Some(AllocationPolicy::Custom);
        let allowed_hubs: Vec<Arc<str>> = match custom {
            true => candidates.iter().map(|linked| Arc::clone(&linked.host)).collect(),
            false => Vec::new(),
        };
        let target = match (&current, reprovision) {
            (Some(current), ReprovisionPolicy::Never) if !custom => Some(Arc::clone(current)),
            _ if custom => None,
            _ => allocate(effective_policy(dps, enrollment), &candidates, id),
        };
        if target.is_none() && !custom {
            let message = "No IoT hub is linked to this service.";
            return Err(DpsApiError::new(400, 400_004, message));
        }
        let individual_id =
            (kind == EnrollmentKind::Individual).then(|| enrollment.device_id.clone()).flatten();
        let stored_id = match kind {
            EnrollmentKind::Individual => enrollment.id.clone(),
            EnrollmentKind::Group => previous.map_or_else(|| id.into(), |previous| previous.id.clone()),
        };
        // With the `Never` policy, an assigned device also keeps its device ID.
        let existing_id = previous
            .filter(|previous| previous.hub.is_some() && reprovision == ReprovisionPolicy::Never)
            .map(|previous| previous.device_id.clone());
        let pending = PendingAssignment {
            target: target.clone(),
            device_id: existing_id.or(individual_id).unwrap_or_else(|| stored_id.clone()),
            reprovision,
            initial_twin: enrollment.initial_twin.clone(),
            iot_edge: enrollment.iot_edge,
            keys: attested.keys,
            group: (kind == EnrollmentKind::Group).then(|| enrollment.id.clone()),
            payload: None,
            supports_reprovisioned: is_version_since(api_version, REPROVISIONED_VERSION_FIRST),
            removed_identity: None,
            admitted: false,
            allowed_hubs,
        };
        let webhook_parts = enrollment.webhook.as_ref().filter(|_| custom).map(|webhook| {
            let body = webhook_body(kind, enrollment, &stored_id, previous, payload.as_ref(), &pending);
            (webhook.url.clone(), body)
        });
        let operation = Etag::generate(&*self.random);
        let operation_serial = operation_number(operation);
        let etag = Etag::generate(&*self.random);
        let dps = &mut self.dps[dps_index];
        dps.record_previous_registration(&key, now);
        let registration = dps.registrations.entry(key.clone()).or_insert_with(|| Registration {
            id: stored_id,
            device_id: pending.device_id.clone(),
            hub: None,
            substatus: None,
            created: now,
            updated: now,
            etag,
            group: None,
            payload: None,
            failure: None,
            pending: None,
            operation: operation_serial,
            polls: Default::default(),
            hidden: false,
            shown_hub: None,
        });
        registration.operation = operation_serial;
        registration.pending = Some(Box::new(pending));
        let request = webhook_parts.map(|(url, body)| WebhookRequest {
            dps: dps_index,
            key: key.clone(),
            operation: operation_serial,
            url,
            body,
        });
        if request.is_none() {
            self.start_assignment(dps_index, &key, now);
        }
        Ok((RegisterOutcome::Assigning { operation: operation_id(operation_serial) }, request))
    }

    /// Continues or fails the registration that is waiting for this webhook result.
    pub(crate) fn apply_webhook_result(
        &mut self,
        request: &WebhookRequest,
        response: Result<WebhookResponse, RegistrationFailure>,
        now: Time,
    ) {
        let random = Arc::clone(&self.random);
        let dps = &mut self.dps[request.dps];
        let Some(registration) = dps.registrations.get_mut(&request.key) else { return };
        let Some(pending) = registration.pending.as_mut() else { return };
        if registration.operation != request.operation || pending.target.is_some() {
            return;
        }
        let failure = match response {
            Err(failure) => failure,
            Ok(response) => {
                match pending.allowed_hubs.iter().find(|hub| hub.eq_ignore_ascii_case(&response.hub)) {
                    Some(hub) => {
                        pending.target = Some(Arc::clone(hub));
                        pending.payload = response.payload.map(Box::new);
                        if let Some(twin) = response.initial_twin {
                            pending.initial_twin = Some(Box::new(twin));
                        }
                        return self.start_assignment(request.dps, &request.key, now);
                    }
                    None => RegistrationFailure {
                        code: 400_207,
                        message: "Custom allocation failed: the IoT hub is not linked.".to_owned(),
                    },
                }
            }
        };
        fail(registration, failure, Etag::generate(&*random), now);
    }

    /// Schedules completion once the target is known. In `Neither` mode, also removes the identity from the
    /// old hub.
    fn start_assignment(&mut self, dps_index: usize, key: &DpsKey, now: Time) {
        let dps = &mut self.dps[dps_index];
        let (assigning, moving) = (dps.assigning, dps.moving);
        let Some(registration) = dps.registrations.get_mut(key) else { return };
        let operation = registration.operation;
        let Some(pending) = registration.pending.as_mut() else { return };
        let source = match (&registration.hub, &pending.target) {
            (Some(from), Some(target)) if !same_hub(from, target) && moving == MoveMode::Neither => {
                Some(Arc::clone(from))
            }
            _ => None,
        };
        if let Some(from) = source {
            let device_id = registration.device_id.clone();
            let removed_identity =
                self.hub_mut(&from).filter(|hub| !hub.is_down).and_then(|hub| hub.remove(&device_id, now));
            let removed_identity = removed_identity.map(|identity| (from, Box::new(identity)));
            if let Some(pending) = self.pending_mut(dps_index, key) {
                pending.removed_identity = removed_identity;
            }
        }
        self.schedule(
            now.plus(assigning),
            ScheduledEvent::Finish { dps: dps_index, key: key.clone(), operation },
        );
    }

    /// Completes an assignment, or reschedules it if the target's registry is throttled.
    pub(super) fn finish_assignment(&mut self, dps_index: usize, key: &DpsKey, operation: u64, now: Time) {
        let dps = &mut self.dps[dps_index];
        let Some(registration) = dps.registrations.get_mut(key) else { return };
        if registration.operation != operation {
            return;
        }
        let Some(pending) = registration.pending.clone() else { return };
        let Some(target) = pending.target.clone() else { return };
        let old_id = registration.device_id.clone();
        let from = registration.hub.clone().or_else(|| {
            let mut hubs = self.hubs.iter().filter(|_| !self.switches.delete_forgets_hub);
            hubs.find(|hub| hub.contains(&old_id)).map(|hub| Arc::clone(&hub.host))
        });
        let moves = from.as_ref().is_some_and(|from| !same_hub(from, &target));
        let creates = from.is_none() || moves || old_id != pending.device_id;
        if let Some(failure) = self.outage_failure(&target, from.as_ref().filter(|_| moves), &pending) {
            return self.fail_assignment(dps_index, key, *pending, failure, now);
        }
        if creates && !pending.admitted {
            let wait = self.reserve_registry(&target, now);
            if let Some(pending) = self.pending_mut(dps_index, key) {
                pending.admitted = true;
            }
            if !wait.is_zero() {
                let due = ScheduledEvent::Finish { dps: dps_index, key: key.clone(), operation };
                return self.schedule(now.plus(wait), due);
            }
        }
        let substatus = match &from {
            None => self.assign_first(&target, &pending, now),
            Some(from) if moves => self.move_to_hub(dps_index, from, &target, &old_id, &pending, now),
            Some(_) if old_id != pending.device_id => self.rename(&target, &old_id, &pending, now),
            Some(_) => self.assign_same_hub(&target, &pending, now),
        };
        let etag = Etag::generate(&*self.random);
        let dps = &mut self.dps[dps_index];
        dps.record_previous_registration(key, now);
        let Some(registration) = dps.registrations.get_mut(key) else { return };
        if let Some(substatus) = substatus {
            registration.substatus = Some(substatus);
        }
        registration.hub = Some(target);
        if !self.switches.state_follows_move {
            registration.shown_hub = registration.shown_hub.take().or(from);
        }
        registration.device_id = pending.device_id;
        registration.payload = pending.payload;
        registration.failure = None;
        registration.hidden = false;
        registration.pending = None;
        registration.updated = now;
        registration.etag = etag;
        dps.set_group(key, pending.group.as_deref());
    }

    /// Restores the identity on the old hub and records the failure.
    fn fail_assignment(
        &mut self,
        dps_index: usize,
        key: &DpsKey,
        pending: PendingAssignment,
        failure: RegistrationFailure,
        now: Time,
    ) {
        if let Some((from, identity)) = pending.removed_identity {
            let device_id = self.dps[dps_index].registrations.get(key).map(|record| record.device_id.clone());
            if let (Some(hub), Some(device_id)) = (self.hub_mut(&from), device_id) {
                hub.insert(&device_id, *identity, now);
            }
        }
        let etag = Etag::generate(&*self.random);
        if let Some(registration) = self.dps[dps_index].registrations.get_mut(key) {
            fail(registration, failure, etag, now);
        }
    }

    /// Returns the failure to report if a required hub is down.
    fn outage_failure(
        &self,
        target: &Arc<str>,
        from: Option<&Arc<str>>,
        pending: &PendingAssignment,
    ) -> Option<RegistrationFailure> {
        let is_down = |host: &Arc<str>| self.hubs.iter().any(|hub| same_hub(&hub.host, host) && hub.is_down);
        let needs_old_hub = match pending.reprovision {
            ReprovisionPolicy::Migrate => self.switches.migrate_needs_old_hub,
            ReprovisionPolicy::Reset => self.switches.reset_needs_old_hub,
            ReprovisionPolicy::Never => false,
        };
        let host = match from {
            _ if is_down(target) => target,
            Some(from) if needs_old_hub && pending.removed_identity.is_none() && is_down(from) => from,
            _ => return None,
        };
        let message =
            format!("IoT hub {host} is unavailable. ErrorCode:ServiceUnavailable;Service Unavailable");
        Some(RegistrationFailure { code: 500_001, message })
    }

    /// Reserves a registry operation on the hub and returns the delay.
    fn reserve_registry(&mut self, host: &str, now: Time) -> Duration {
        let throttle = self.throttle.clone();
        self.hub_mut(host).map_or(Duration::ZERO, |hub| hub.reserve_registry(&throttle, now))
    }

    fn pending_mut(&mut self, dps_index: usize, key: &DpsKey) -> Option<&mut PendingAssignment> {
        self.dps[dps_index].registrations.get_mut(key)?.pending.as_deref_mut()
    }
}

fn fail(registration: &mut Registration, failure: RegistrationFailure, etag: Etag, now: Time) {
    registration.failure = Some(Box::new(failure));
    registration.pending = None;
    registration.updated = now;
    registration.etag = etag;
}

/// Derives an operation number from a random etag.
fn operation_number(etag: Etag) -> u64 {
    super::id::hash(&etag.quoted())
}

/// Returns the hubs that the enrollment allows for the device.
fn candidates<'a>(
    dps: &'a Dps,
    enrollment: &Enrollment,
    current: Option<&Arc<str>>,
    reprovision: ReprovisionPolicy,
) -> Vec<&'a HubLink> {
    let find_link = |host: &Arc<str>| dps.linked.iter().find(|linked| linked.host == *host);
    if let (Some(current), ReprovisionPolicy::Never) = (current, reprovision) {
        return find_link(current).into_iter().collect();
    }
    match (&enrollment.hubs, &enrollment.hub) {
        (Some(hubs), _) if !hubs.is_empty() => hubs.iter().filter_map(find_link).collect(),
        (_, Some(hub)) => find_link(hub).into_iter().collect(),
        _ => dps.linked.iter().collect(),
    }
}

fn effective_policy(dps: &Dps, enrollment: &Enrollment) -> Allocation {
    match enrollment.policy {
        Some(AllocationPolicy::Hashed) => Allocation::Hashed,
        Some(AllocationPolicy::GeoLatency) => Allocation::GeoLatency,
        Some(AllocationPolicy::Static) => Allocation::Static,
        Some(AllocationPolicy::Custom) | None => dps.allocation,
    }
}

/// Builds the webhook request body (DPS, custom allocation concepts).
fn webhook_body(
    kind: EnrollmentKind,
    enrollment: &Enrollment,
    id: &str,
    previous: Option<&Registration>,
    payload: Option<&Value>,
    pending: &PendingAssignment,
) -> Value {
    let mut context = json!({ "registrationId": id });
    if let Some((previous, hub)) = previous.and_then(|previous| Some((previous, previous.hub.as_ref()?))) {
        context["currentIotHubHostName"] = json!(hub);
        context["currentDeviceId"] = json!(previous.device_id);
    }
    context["symmetricKey"] = json!({});
    if let Some(payload) = payload {
        context["payload"] = payload.clone();
    }
    let field = match kind {
        EnrollmentKind::Individual => "individualEnrollment",
        EnrollmentKind::Group => "enrollmentGroup",
    };
    json!({
        field: enrollment.to_json(kind, EnrollmentView::Webhook),
        "deviceRuntimeContext": context,
        "linkedHubs": pending.allowed_hubs,
    })
}
