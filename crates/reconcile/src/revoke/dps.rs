//! Disables a device's enrollments in one scope. It never changes a group or the enrollment of another device.

use std::sync::Arc;

use berth_azure::dps::IndividualEnrollment;
use berth_core::reconcile::{DPS_LAG_MS, ObservedRegistration};
use berth_core::{HubName, RegistrationId, Scope};
use berth_io::Secret;
use berth_io::az;
use berth_proto::v1::revoked_place::Place;
use berth_proto::v1::{RevocationState, RevokedPlace};

use super::scopes::Traces;
use super::{Revocation, failure, place};
use crate::azure::api::EnrollmentRecord;
use crate::azure::gate::Priority;
use crate::azure::revocation::{WRITE_ATTEMPTS, blocking_enrollment};
use crate::outcome::{QueryError, QueryResult};
use crate::term::enrolled_ids::EnrolledIds;
use crate::timestamp;

pub(super) struct ScopeResult<'a> {
    pub(super) scope: &'a Scope,
    pub(super) places: Vec<RevokedPlace>,
    /// The symmetric keys of the device's enrollments. Its identities have the same.
    pub(super) keys: Vec<Secret>,
    /// The IDs under which the device can register.
    pub(super) registrations: Vec<RegistrationId>,
    /// DPS had an enrollment or a registration record of the device.
    pub(super) is_found: bool,
    /// The Unix time in milliseconds from which DPS shows each registration that has preceded the writes.
    pub(super) settles_at_ms: u64,
    /// The listing that was used, if it is older than the command.
    pub(super) old_listing: Option<Arc<EnrolledIds>>,
    /// For a device without a scope, the first ID whose keys or hub have shown that this scope is its own.
    pub(super) proven: Option<RegistrationId>,
    /// DPS has shown an enrollment or a record with the device's ID, even if it is a namesake's.
    pub(super) knows_id: bool,
    /// The IDs that were read.
    asked: Vec<RegistrationId>,
    /// The IDs that may be another tenant's, each with its report unless it is disabled.
    namesakes: Vec<(RegistrationId, Option<RevokedPlace>)>,
}

impl ScopeResult<'_> {
    /// Returns true once the scope has proved to be that of a device without one.
    pub(super) fn is_own(&self) -> bool {
        self.proven.is_some()
    }
}

/// A registration ID under which DPS admits the device's ID, or did.
pub(super) struct WayIn {
    /// The enrollment to write. One that overrides a group has no etag.
    enrollment: IndividualEnrollment,
    is_disabled: bool,
    /// False if DPS has neither an enrollment nor a record.
    is_found: bool,
    /// A write without the keys would replace them.
    keys_read: QueryResult<()>,
    /// The hub of the last registration.
    pub(super) hub: Option<HubName>,
}

impl WayIn {
    pub(super) fn keys(&self) -> impl Iterator<Item = &Secret> {
        let pair = self.enrollment.attestation.symmetric_key.iter();
        pair.flat_map(|keys| [&keys.primary, &keys.secondary]).flatten()
    }

    /// Returns `None` if the way is closed.
    fn report_namesake(
        &self,
        scope: &Scope,
        id: &RegistrationId,
        state: RevocationState,
    ) -> QueryResult<Option<RevokedPlace>> {
        if self.is_disabled {
            return Ok(None);
        }
        // Only its keys show which device the enrollment belongs to.
        self.keys_read.clone()?;
        let detail = format!(
            "`{id}` registers with the same device ID, but has no key that Berth knows as the device's; disable it if it is the device's"
        );
        Ok(Some(RevokedPlace { command: self.command(scope, id), ..place(in_scope(scope), state, detail) }))
    }

    fn describe(&self, id: &RegistrationId) -> String {
        if self.enrollment.etag.is_some() {
            return format!("the enrollment `{id}`");
        }
        format!("`{id}` with an enrollment of its own, which overrides any group")
    }

    fn command(&self, scope: &Scope, id: &RegistrationId) -> String {
        if self.enrollment.etag.is_some() {
            return az::disable_enrollment(&scope.service_host, id.as_str());
        }
        az::block_registration(&scope.service_host, id.as_str())
    }
}

impl Revocation<'_> {
    /// Without `traces`, this is the device's own scope, and each enrollment with its ID is the device's.
    pub(super) async fn close_scope<'s>(&self, scope: &'s Scope, traces: Option<&Traces>) -> ScopeResult<'s> {
        let mut result = ScopeResult {
            scope,
            places: Vec::new(),
            keys: Vec::new(),
            registrations: Vec::new(),
            is_found: false,
            settles_at_ms: 0,
            old_listing: None,
            proven: None,
            knows_id: false,
            asked: Vec::new(),
            namesakes: Vec::new(),
        };
        if let Err(error) = self.close_enrollments(&mut result, traces).await {
            // Until DPS answers, the device may be a member of a group, and then has no enrollment to disable.
            let command = result.asked.last().filter(|_| self.is_mapped_to(scope)).map(|id| {
                let disable = az::disable_enrollment(&scope.service_host, id.as_str());
                format!("{disable} || {}", az::block_registration(&scope.service_host, id.as_str()))
            });
            let state = self.state_if_failed(&result, traces, &error);
            result.places.push(failure(in_scope(scope), state, &error, command.unwrap_or_default()));
        }
        result.places.extend(result.namesakes.drain(..).filter_map(|(_, report)| report));
        result
    }

    /// Fails at the first read that DPS does not answer.
    async fn close_enrollments(
        &self,
        result: &mut ScopeResult<'_>,
        traces: Option<&Traces>,
    ) -> QueryResult<()> {
        let scope = result.scope;
        let known = self.leader.ids.known_registration(scope.no, self.device, Some(self.mapping));
        // A group admits a device under its device ID, also if the mapping has the ID of a unit that it has replaced.
        let likely = Vec::from_iter(known.into_iter().chain(self.device.as_registration()).filter(is_legal));
        // These come first, because a listing can take minutes.
        self.close_unasked(result, &likely, traces).await?;
        let listing = self.listing(result, traces).await;
        if let Some(listing) = &listing {
            self.close_unasked(result, &listing.aliases(self.device), traces).await?;
        }
        // A spare unit's enrollment can be read before the one that proves the scope.
        if result.is_own() {
            for (id, _) in std::mem::take(&mut result.namesakes) {
                self.close_registration(result, &id, traces, false).await?;
            }
        }

        // A group's member has no record if it has never registered, or if an evacuation has deleted it. A mistyped ID
        // looks the same, so only the scope that the mapping names gets an enrollment.
        if listing.is_some() && self.is_mapped_to(scope) && !result.is_found {
            for id in &likely {
                if !contains(&result.registrations, id) {
                    self.close_registration(result, id, traces, true).await?;
                }
            }
        }
        Ok(())
    }

    async fn close_unasked(
        &self,
        result: &mut ScopeResult<'_>,
        ids: &[RegistrationId],
        traces: Option<&Traces>,
    ) -> QueryResult<()> {
        for id in ids {
            if contains(&result.asked, id) {
                continue;
            }
            result.asked.push(id.clone());
            // The hook has seen the device register under this ID, so its revocation need not wait for a listing.
            let is_confirmed = self.is_mapped_to(result.scope)
                && !self.mapping.registration_is_guess()
                && self.mapping.registration.resolve(self.device).is_some_and(|own| own.same_as(id.as_str()));
            let may_block = is_confirmed && id.same_as(self.device.as_str());
            self.close_registration(result, id, traces, may_block).await?;
        }
        Ok(())
    }

    /// With `may_block`, an ID that DPS does not know gets a disabled enrollment.
    async fn close_registration(
        &self,
        result: &mut ScopeResult<'_>,
        id: &RegistrationId,
        traces: Option<&Traces>,
        may_block: bool,
    ) -> QueryResult<()> {
        let scope = result.scope;
        for _ in 0..WRITE_ATTEMPTS {
            let Some(way) = self.read_way(scope, id).await? else { return Ok(()) };
            if !way.is_found && !may_block {
                return Ok(());
            }
            result.knows_id |= way.is_found;
            if self.mapping.scope.is_none() && traces.is_some_and(|traces| self.is_proven(&way, traces)) {
                result.proven.get_or_insert_with(|| id.clone());
            }
            if !result.is_own()
                && let Some(state) = traces.and_then(|traces| self.state_if_namesake(scope, &way, traces))
            {
                let report = way.report_namesake(scope, id, state)?;
                result.namesakes.push((id.clone(), report));
                return Ok(());
            }
            if self.disable(result, id, way).await {
                return Ok(());
            }
        }
        let detail = format!("the enrollment `{id}` keeps changing");
        result.places.push(place(in_scope(scope), RevocationState::Open, detail));
        Ok(())
    }

    /// Returns false if the enrollment has changed since its read.
    async fn disable(&self, result: &mut ScopeResult<'_>, id: &RegistrationId, way: WayIn) -> bool {
        let scope = result.scope;
        let term = &self.leader.term;
        result.is_found |= way.is_found;
        result.keys.extend(way.keys().cloned());
        if !contains(&result.registrations, id) {
            result.registrations.push(id.clone());
        }
        if way.is_disabled {
            // A call that was interrupted may have disabled it a moment ago, and has then missed a registration.
            let changed_ms = timestamp(way.enrollment.last_updated_date_time_utc).map_or(0, |at| at.0);
            let settles_at_ms = changed_ms.min(term.clock.now_ms()) + DPS_LAG_MS;
            result.settles_at_ms = result.settles_at_ms.max(settles_at_ms);
            let detail = format!("the enrollment `{id}` is already disabled");
            result.places.push(place(in_scope(scope), RevocationState::Closed, detail));
            return true;
        }
        let detail = self.disabled(&way.describe(id));
        let command = way.command(scope, id);
        let written = match way.keys_read {
            Ok(()) if self.is_dry_run => Ok(true),
            Ok(()) => term.azure.disable_enrollment(scope, way.enrollment).await,
            Err(error) => Err(error),
        };
        match written {
            Ok(false) => return false,
            Ok(true) => {
                result.settles_at_ms = term.clock.now_ms() + DPS_LAG_MS;
                result.places.push(place(in_scope(scope), RevocationState::Disabled, detail));
            }
            Err(error) => {
                result.places.push(failure(in_scope(scope), RevocationState::Open, &error, command))
            }
        }
        true
    }

    /// Returns `None` if the registration ID belongs to another device.
    async fn read_way(&self, scope: &Scope, id: &RegistrationId) -> QueryResult<Option<WayIn>> {
        let azure = &self.leader.term.azure;
        // If DPS names no device, the registration ID is the device ID. In its own scope, the mapping knows better.
        let is_plausible = self.is_mapped_to(scope) || id.same_as(self.device.as_str());
        let Some(mut record) = azure.enrollment(scope, id, Priority::Urgent).await? else {
            let record = azure.registration_record(scope, id, Priority::Urgent).await?;
            if !is_plausible || record.as_ref().is_some_and(|record| !record.belongs_to(self.device)) {
                return Ok(None);
            }
            return Ok(Some(WayIn {
                enrollment: blocking_enrollment(id, self.device)?,
                is_disabled: false,
                is_found: record.is_some(),
                keys_read: Ok(()),
                hub: record.and_then(|record| record.recorded_hub()),
            }));
        };
        if !(self.is_named_by(&record) || (is_plausible && record.belongs_to(self.device))) {
            return Ok(None);
        }
        let keys_read = azure.add_keys(scope, &mut record, Priority::Urgent).await;
        let hub = record.recorded_hub();
        let is_disabled = record.state == ObservedRegistration::Disabled;
        let enrollment = *record.body.ok_or_else(|| QueryError::permanent("DPS returned no enrollment"))?;
        Ok(Some(WayIn { enrollment, is_disabled, is_found: true, keys_read, hub }))
    }

    /// Returns true if the next registration gets the device's ID, whichever ID the last one had.
    fn is_named_by(&self, record: &EnrollmentRecord) -> bool {
        let named = record.body.as_ref().and_then(|body| body.device_id.as_ref());
        named.is_some_and(|named| named.as_str() == self.device.as_str())
    }
}

/// A device ID such as `meter_` passes for a registration ID in the directory, but DPS would refuse each read of it.
pub(super) fn is_legal(id: &RegistrationId) -> bool {
    berth_azure::id::RegistrationId::new(id.as_str()).is_ok()
}

fn contains(ids: &[RegistrationId], id: &RegistrationId) -> bool {
    ids.iter().any(|known| known.same_as(id.as_str()))
}

pub(super) fn in_scope(scope: &Scope) -> Place {
    Place::Scope(scope.name.to_string())
}
