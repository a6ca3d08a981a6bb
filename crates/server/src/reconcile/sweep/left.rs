//! Checks that a normal verification omits: an identity on a foreign hub, a disabled enrollment of an enabled
//! device, and devices without DPS.

use berth_core::reconcile::{
    Absence, Case, Drift, DriftClass, IdentitySeen, REMEMBER_DRIFT_MS, REMEMBER_NEGATIVE_MS,
    RegistrationSeen, Side, Verdict, Why, judge,
};
use berth_core::{DeviceId, Epoch, Hub, Mapping, ScopeNo, Status, Timestamp};

use super::super::drifts::Aspect;
use super::super::finding::negative;
use super::super::{Finding, Found, Inner, RETRY_DELAY, has_dps};
use super::pace::Looked;

impl Inner {
    /// Checks whether `hub` has an identity of a device that is not mapped to it, and updates the drift list.
    /// Skips the check if the device's main drift entry already names that hub.
    pub(in crate::reconcile) async fn check_stray_identity(
        &self,
        term: u64,
        device: &DeviceId,
        hub: &Hub,
    ) -> Looked {
        let aspect = Aspect::Left(hub.no);
        let snapshot = self.directory.newest();
        let mapping = match snapshot.device(device) {
            Ok(mapping) => mapping,
            Err(damage) => return Looked::Unsure(Found::not_verified(damage, RETRY_DELAY)),
        };
        let is_mapped_hub = mapping.as_ref().is_some_and(|mapping| mapping.hub == Some(hub.no));
        let entry = self.with_term(term, |state| state.drifts.get(device, Aspect::Own).cloned()).flatten();
        if is_mapped_hub || entry.is_some_and(|entry| entry.drift.theirs.hub.as_ref() == Some(&hub.name)) {
            self.clear_drift(term, device, aspect);
            return Looked::Agreed;
        }
        let status = match self.get_identity(term, hub, device).await {
            Ok(IdentitySeen::Enabled) => Status::Assigned,
            Ok(IdentitySeen::Disabled) => Status::Disabled,
            Ok(IdentitySeen::Missing) => {
                self.clear_drift(term, device, aspect);
                return Looked::Agreed;
            }
            Err(no_answer) => return Looked::Unsure(no_answer.told().0),
        };
        let our_hub = mapping.as_ref().and_then(|mapping| snapshot.topology().hub(mapping.hub?));
        let drift = Drift {
            class: if mapping.is_some() { DriftClass::Duplicate } else { DriftClass::Orphan },
            ours: Side {
                hub: our_hub.map(|hub| hub.name.clone()),
                status: mapping.as_ref().map(|mapping| mapping.status),
            },
            theirs: Side { hub: Some(hub.name.clone()), status: Some(status) },
        };
        let scope = mapping.and_then(|mapping| mapping.scope);
        self.list(term, device, aspect, &drift, scope)
    }

    /// Checks whether an enabled device has a disabled enrollment, and updates the drift list.
    pub(in crate::reconcile) async fn check_disabled_enrollment(
        &self,
        term: u64,
        device: &DeviceId,
        epoch: Epoch,
    ) -> Looked {
        let query = match self.device_query(term, Why::Sweep, device, epoch) {
            Ok(query) => query,
            Err(found) => return Looked::Unsure(found),
        };
        let scope = &query.scope;
        let registration = match self.ask_enrollment(term, scope, &query.registration).await {
            Ok(seen) => seen,
            Err(no_answer) => return Looked::Unsure(no_answer.told().0),
        };
        let barred = RegistrationSeen::Disabled;
        if registration.as_ref() != Some(&barred) {
            self.clear_drift(term, device, Aspect::Barred);
            return Looked::Agreed;
        }
        let verdict = |identity| {
            let case = Case {
                scope,
                device,
                mapping: Some(&query.mapping),
                way: query.way,
                registration: &barred,
                identity,
                why: Why::Sweep,
                now: Timestamp(self.clock.now_ms()),
            };
            judge(query.snapshot.topology(), &case)
        };
        let decided = match verdict(None) {
            Verdict::AskIdentity(hub) => match self.ask_hub(&query, hub).await {
                Ok(identity) => verdict(Some(identity)),
                Err(no_answer) => return Looked::Unsure(no_answer.told().0),
            },
            decided => decided,
        };
        match decided {
            Verdict::Drift(drift) if drift.class == DriftClass::Disabled => {
                self.list(term, device, Aspect::Barred, &drift, Some(scope.no))
            }
            // What else is to be said of the device, its record and its hub say.
            _ => {
                self.clear_drift(term, device, Aspect::Barred);
                Looked::Agreed
            }
        }
    }

    /// Compares a device without DPS with its hub. Never changes the mapping: the application that enables or
    /// disables such a device must also update the directory.
    pub(in crate::reconcile) async fn verify_by_hub(
        &self,
        term: u64,
        device: &DeviceId,
        mapping: &Mapping,
    ) -> Found {
        let snapshot = self.directory.newest();
        let Some(hub) = mapping.hub.and_then(|no| snapshot.topology().hub(no)) else {
            return Found::not_verified(
                "the device has no hub, and no scope with a DPS host",
                std::time::Duration::ZERO,
            );
        };
        let identity = match self.get_identity(term, hub, device).await {
            Ok(identity) => identity,
            Err(no_answer) => return no_answer.told().0,
        };
        let theirs = match identity {
            IdentitySeen::Enabled => Some(Status::Assigned),
            IdentitySeen::Disabled => Some(Status::Disabled),
            IdentitySeen::Missing => None,
        };
        let class = match theirs {
            None => DriftClass::Missing,
            Some(status) if status == mapping.status => {
                self.clear_drift(term, device, Aspect::Own);
                let finding = match status {
                    Status::Disabled => negative(Absence::Disabled),
                    _ => Finding::Confirmed,
                };
                return Found { finding, again_after: std::time::Duration::ZERO };
            }
            Some(_) => DriftClass::Disabled,
        };
        let drift = Drift {
            class,
            ours: Side { hub: Some(hub.name.clone()), status: Some(mapping.status) },
            theirs: Side { hub: None, status: theirs },
        };
        self.list(term, device, Aspect::Own, &drift, mapping.scope);
        let (finding, ttl_ms) = match theirs {
            None => (Finding::Negative { kind: Absence::Missing, drift: Some(drift) }, REMEMBER_NEGATIVE_MS),
            Some(_) => (Finding::Drift(drift), REMEMBER_DRIFT_MS),
        };
        Found { finding, again_after: std::time::Duration::from_millis(ttl_ms) }
    }

    /// Whether there is a provisioning service that knows this device by a name.
    pub(in crate::reconcile) fn can_ask_dps(&self, device: &DeviceId, mapping: &Mapping) -> bool {
        has_dps(&self.directory.newest(), device, mapping)
    }

    fn list(
        &self,
        term: u64,
        device: &DeviceId,
        aspect: Aspect,
        drift: &Drift,
        scope: Option<ScopeNo>,
    ) -> Looked {
        let now_ms = self.clock.now_ms();
        let listed = self.with_term(term, |state| {
            state.drifts.insert(device, aspect, drift, scope, now_ms);
        });
        match listed {
            Some(()) => Looked::Listed(drift.clone()),
            None => Looked::Unsure(Found::superseded()),
        }
    }
}
