//! Creates and moves devices directly, without API requests, for tests and demos.

use std::sync::Arc;

use serde_json::json;

use super::enrollment::{AllocationPolicy, EnrollmentKind};
use super::etag::Etag;
use super::fields::Object;
use super::hub::Identity;
use super::registration::{Registration, Substatus};
use super::{DpsApiError, DpsKey, World};
use crate::auth::generate_key;
use crate::clock::Time;
use crate::hosts::same_hub;

/// Maximum devices per command. The world stays locked while they are created.
pub(crate) const SEED_MAX: u32 = 200_000;

impl World {
    /// Enrolls one device per number and assigns it to the hub. Each ID is the prefix and a six-digit number.
    /// Skips existing enrollments and returns the number created.
    pub(crate) fn seed(
        &mut self,
        dps_index: usize,
        host: &Arc<str>,
        prefix: &str,
        registration_prefix: Option<&str>,
        numbers: std::ops::Range<u32>,
        now: Time,
    ) -> Result<usize, DpsApiError> {
        let mut created = 0;
        for number in numbers {
            let device_id = format!("{prefix}{number:06}");
            let id = format!("{}{number:06}", registration_prefix.unwrap_or(prefix));
            let attestation = json!({ "type": "symmetricKey" });
            let body = json!({ "registrationId": id, "attestation": attestation, "iotHubs": [host] });
            let mut body = body.as_object().cloned().unwrap_or_default();
            if device_id != id {
                body.insert("deviceId".to_owned(), json!(device_id));
            }
            let put = self.with_dps(dps_index, now, |dps, env| {
                dps.put(EnrollmentKind::Individual, &id, body, None, env)
            });
            match put {
                Ok(_) => created += 1,
                Err(error) if error.status == 409 => continue,
                Err(error) => return Err(error),
            }
            self.assign(dps_index, &id, &device_id, host, now);
        }
        Ok(created)
    }

    fn assign(&mut self, dps_index: usize, id: &str, device_id: &str, host: &Arc<str>, now: Time) {
        let random = Arc::clone(&self.random);
        let key = DpsKey::new(id);
        let keys = match self.dps[dps_index].individual.get(&key).map(|record| &record.attestation) {
            Some(super::enrollment::Attestation::SymmetricKey { primary, secondary }) => {
                (primary.clone(), secondary.clone())
            }
            _ => return,
        };
        let identity = Identity::provisioned(keys, None, None, &*random, now);
        if let Some(hub) = self.hub_mut(host) {
            hub.insert(device_id, identity, now);
        }
        let registration = Registration {
            id: id.into(),
            device_id: device_id.into(),
            hub: Some(Arc::clone(host)),
            substatus: Some(Substatus::InitialAssignment),
            created: now,
            updated: now,
            etag: Etag::generate(&*random),
            group: None,
            payload: None,
            failure: None,
            pending: None,
            operation: 0,
            polls: Default::default(),
            hidden: false,
            shown_hub: None,
        };
        let dps = &mut self.dps[dps_index];
        dps.record_previous_registration(&key, now);
        dps.restore(key, registration);
    }

    /// Gives an enrollment group a static allocation to one hub. Returns `false` if the group is unknown.
    pub(crate) fn point_group(&mut self, dps_index: usize, id: &str, link: Arc<str>, now: Time) -> bool {
        let Some(group) = self.dps[dps_index].groups.get_mut(&DpsKey::new(id)) else { return false };
        group.policy = Some(AllocationPolicy::Static);
        group.webhook = None;
        group.hub = None;
        group.hubs = Some(Arc::from([link]));
        group.etag = Etag::generate(&*self.random);
        group.updated = now;
        true
    }

    /// Moves a device's enrollment, registration and identity to another hub immediately. Returns `false` if
    /// the device is unassigned or registering, or if the hub is not linked.
    pub(crate) fn place(&mut self, dps_index: usize, id: &str, host: &str, now: Time) -> bool {
        let random = Arc::clone(&self.random);
        let key = DpsKey::new(id);
        let dps = &self.dps[dps_index];
        let Some(host) = dps.link_to(host) else {
            return false;
        };
        let record = dps.registrations.get(&key).filter(|record| record.pending.is_none());
        let Some((from, device_id)) =
            record.and_then(|record| Some((record.hub.clone()?, record.device_id.clone())))
        else {
            return false;
        };
        if !same_hub(&from, &host) {
            let moved = self.hub_mut(&from).and_then(|hub| hub.remove(&device_id, now));
            let moved = moved.map(|identity| identity.into_moved(&*random, now));
            let fresh = || {
                Identity::provisioned(
                    (generate_key(&*random), generate_key(&*random)),
                    None,
                    None::<&Object>,
                    &*random,
                    now,
                )
            };
            let identity = moved.unwrap_or_else(fresh);
            if let Some(hub) = self.hub_mut(&host) {
                hub.insert(&device_id, identity, now);
            }
        }
        let dps = &mut self.dps[dps_index];
        dps.record_previous_registration(&key, now);
        if let Some(enrollment) = dps.individual.get_mut(&key) {
            enrollment.hubs = Some(Arc::from([Arc::clone(&host)]));
            enrollment.etag = Etag::generate(&*random);
            enrollment.updated = now;
        }
        if let Some(registration) = dps.registrations.get_mut(&key) {
            registration.hub = Some(host);
            registration.substatus = Some(Substatus::DeviceDataMigrated);
            registration.updated = now;
            registration.etag = Etag::generate(&*random);
        }
        true
    }
}
