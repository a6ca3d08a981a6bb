//! One DPS instance, and its service API.

mod registrations;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

use super::allocation::HubLink;
use super::enrollment::{Attestation, Enrollment, EnrollmentKind, EnrollmentView, ParseContext};
use super::error::DpsApiError;
use super::etag;
use super::fields::Object;
use super::id::{DpsKey, is_registration_id};
use super::page::{self, Page, PageRequest};
use super::registration::Registration;
use super::stale::StaleValues;
use crate::auth::Policies;
use crate::clock::{Randomness, Time};
use crate::config::{Allocation, BulkOverLimit, IdCase, MoveMode, Switches, WriteToMissing};
use crate::hosts::same_hub;
use crate::throttle::Bucket;

pub(crate) use registrations::registration_conflict;

/// Maximum items per bulk request (DPS REST API, bulk enrollment operation).
pub(crate) const BULK_MAX: usize = 10;

/// Maximum number of individual enrollments, and of registrations, per instance (DPS, limits).
pub(crate) const ENROLLMENTS_MAX: usize = 1_000_000;

/// Maximum number of groups per attestation type (DPS, limits).
const GROUPS_MAX: usize = 100;

const QUERY_BYTES_MAX: usize = 4_096;

pub(crate) struct Dps {
    pub(crate) id_scope: String,
    pub(crate) host: String,
    pub(crate) policies: Policies,
    pub(crate) allocation: Allocation,
    pub(crate) linked: Vec<HubLink>,
    pub(crate) linked_hosts: Vec<Arc<str>>,
    pub(crate) assigning: Duration,
    pub(crate) retry_after_s: u64,
    pub(crate) moving: MoveMode,
    pub(crate) overlap: Duration,
    pub(crate) individual: BTreeMap<DpsKey, Enrollment>,
    pub(crate) groups: BTreeMap<DpsKey, Enrollment>,
    pub(crate) registrations: BTreeMap<DpsKey, Registration>,
    /// Index of registrations by group, so that a group query needs no full scan. It has no empty sets.
    members: BTreeMap<DpsKey, BTreeSet<DpsKey>>,
    /// Rate limit of the service API.
    pub(crate) operations: Bucket,
    /// Rate limit of device registrations.
    pub(crate) registration_quota: Bucket,
    /// Injected fault: reads return the previous value for this long after a change.
    staleness: Duration,
    pub(crate) stale_registrations: StaleValues<DpsKey, Registration>,
    pub(crate) stale_enrollments: StaleValues<DpsKey, Enrollment>,
    /// Injected fault: a group's pages show the previous registration for this long after a change.
    query_lag: Duration,
    stale_for_queries: StaleValues<DpsKey, Registration>,
}

/// Inputs that service API operations need in addition to the instance.
pub(crate) struct DpsContext<'a> {
    pub(crate) now: Time,
    pub(crate) random: &'a dyn Randomness,
    pub(crate) switches: &'a Switches,
}

impl DpsContext<'_> {
    fn is_stale(&self, if_match: &str, current: etag::Etag) -> bool {
        self.switches.check_etags && !etag::matches_dps(if_match, current)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BulkMode {
    Create,
    Update,
    UpdateIfMatch,
    Delete,
}

/// The settings of a new instance.
pub(super) struct DpsSettings {
    pub(super) id_scope: String,
    pub(super) host: String,
    pub(super) policies: Policies,
    pub(super) allocation: Allocation,
    pub(super) linked: Vec<HubLink>,
    pub(super) assigning: Duration,
    pub(super) retry_after_s: u64,
    pub(super) moving: MoveMode,
    pub(super) overlap: Duration,
}

impl Dps {
    pub(super) fn new(settings: DpsSettings) -> Self {
        Self {
            id_scope: settings.id_scope,
            host: settings.host,
            policies: settings.policies,
            allocation: settings.allocation,
            linked_hosts: settings.linked.iter().map(|linked| Arc::clone(&linked.host)).collect(),
            linked: settings.linked,
            assigning: settings.assigning,
            retry_after_s: settings.retry_after_s,
            moving: settings.moving,
            overlap: settings.overlap,
            individual: BTreeMap::new(),
            groups: BTreeMap::new(),
            registrations: BTreeMap::new(),
            members: BTreeMap::new(),
            operations: Default::default(),
            registration_quota: Default::default(),
            staleness: Duration::ZERO,
            stale_registrations: Default::default(),
            stale_enrollments: Default::default(),
            query_lag: Duration::ZERO,
            stale_for_queries: Default::default(),
        }
    }

    /// Finds the link to a hub by any of its host names. An exact match takes precedence.
    pub(crate) fn link_to(&self, host: &str) -> Option<Arc<str>> {
        self.linked_hosts
            .iter()
            .filter(|link| same_hub(link, host))
            .min_by_key(|link| ***link != *host)
            .cloned()
    }

    fn enrollments(&self, kind: EnrollmentKind) -> &BTreeMap<DpsKey, Enrollment> {
        match kind {
            EnrollmentKind::Individual => &self.individual,
            EnrollmentKind::Group => &self.groups,
        }
    }

    fn enrollments_mut(&mut self, kind: EnrollmentKind) -> &mut BTreeMap<DpsKey, Enrollment> {
        match kind {
            EnrollmentKind::Individual => &mut self.individual,
            EnrollmentKind::Group => &mut self.groups,
        }
    }

    /// Returns the registration that reads see, which may be stale.
    fn visible_registration(&self, key: &DpsKey, now: Time) -> Option<&Registration> {
        let previous = (!self.staleness.is_zero()).then(|| self.stale_registrations.get(key, now)).flatten();
        previous.unwrap_or_else(|| self.registrations.get(key))
    }

    fn visible_enrollment(&self, kind: EnrollmentKind, key: &DpsKey, now: Time) -> Option<&Enrollment> {
        let may_be_stale = kind == EnrollmentKind::Individual && !self.staleness.is_zero();
        let previous = may_be_stale.then(|| self.stale_enrollments.get(key, now)).flatten();
        previous.unwrap_or_else(|| self.enrollments(kind).get(key))
    }

    /// Sets the staleness of future changes. Earlier changes become visible immediately.
    pub(crate) fn set_staleness(&mut self, staleness: Duration) {
        self.staleness = staleness;
        self.stale_registrations.clear();
        self.stale_enrollments.clear();
    }

    /// Sets the lag of a group's pages for future changes. Earlier changes become visible immediately.
    pub(crate) fn set_query_lag(&mut self, lag: Duration) {
        self.query_lag = lag;
        self.stale_for_queries.clear();
    }

    /// Records the current value for stale reads. Call this before changing a registration.
    pub(crate) fn record_previous_registration(&mut self, key: &DpsKey, now: Time) {
        let registrations = &self.registrations;
        self.stale_registrations.record(key, || registrations.get(key).cloned(), self.staleness, now);
        self.stale_for_queries.record(key, || registrations.get(key).cloned(), self.query_lag, now);
    }

    /// Returns an enrollment without its keys. An individual enrollment includes its registration state.
    pub(crate) fn get(
        &self,
        kind: EnrollmentKind,
        id: &str,
        env: &DpsContext<'_>,
    ) -> Result<Object, DpsApiError> {
        let key = DpsKey::new(id);
        let enrollment = self.visible_enrollment(kind, &key, env.now).ok_or_else(|| kind.not_found())?;
        let mut output = enrollment.to_json(kind, EnrollmentView::Read);
        if kind == EnrollmentKind::Individual {
            let mut state = self.visible_registration(&key, env.now).map(Registration::record);
            if !env.switches.enrollment_shows_record_etag
                && let Some(state) = &mut state
            {
                state.remove("etag");
            }
            let state = state.map_or_else(
                || json!({ "registrationId": enrollment.id, "status": "unassigned" }),
                Value::Object,
            );
            output.insert("registrationState".to_owned(), state);
        }
        Ok(output)
    }

    /// Creates an enrollment, or replaces it if `if_match` is given.
    pub(crate) fn put(
        &mut self,
        kind: EnrollmentKind,
        id: &str,
        body: Object,
        if_match: Option<&str>,
        env: &DpsContext<'_>,
    ) -> Result<Object, DpsApiError> {
        check_id(id, env.switches)?;
        let field = kind.id_field();
        match body.get(field).and_then(Value::as_str) {
            None => return Err(DpsApiError::argument(format!("`{field}` is missing"))),
            Some(body_id) if !body_id.eq_ignore_ascii_case(id) => {
                return Err(DpsApiError::argument(format!(
                    "`{field}` is `{body_id}` in the body, `{id}` in the path"
                )));
            }
            Some(_) => {}
        }
        let key = DpsKey::new(id);
        let previous = self.enrollments(kind).get(&key);
        match (previous, if_match) {
            (Some(_), None) => return Err(kind.conflict()),
            (Some(previous), Some(if_match)) if env.is_stale(if_match, previous.etag) => {
                return Err(DpsApiError::precondition_failed(env.switches));
            }
            (None, Some(_)) => match env.switches.write_to_missing {
                WriteToMissing::NotFound => return Err(kind.not_found()),
                WriteToMissing::PreconditionFailed => {
                    return Err(DpsApiError::precondition_failed(env.switches));
                }
                WriteToMissing::Create => {}
            },
            _ => {}
        }
        let quota_error =
            || DpsApiError::new(403, env.switches.forbidden_code, "The quota of this service is used up.");
        if kind == EnrollmentKind::Individual
            && previous.is_none()
            && self.individual.len() >= ENROLLMENTS_MAX
        {
            return Err(quota_error());
        }
        let status_is_null = body.get("provisioningStatus").is_some_and(Value::is_null);
        let (now, random, switches) = (env.now, env.random, env.switches);
        let context = ParseContext { now, random, switches, linked: &self.linked_hosts };
        let lowered = (switches.registration_id_case == IdCase::Lower).then(|| id.to_ascii_lowercase());
        let id = lowered.as_deref().unwrap_or(id);
        let enrollment = Enrollment::parse(kind, id, body, previous, &context)?;
        let same_attestation = |group: &Enrollment| {
            std::mem::discriminant(&group.attestation) == std::mem::discriminant(&enrollment.attestation)
        };
        let adds_group = kind == EnrollmentKind::Group && !previous.is_some_and(same_attestation);
        if adds_group && self.groups.values().filter(|group| same_attestation(group)).count() >= GROUPS_MAX {
            return Err(quota_error());
        }
        let mut output = enrollment.to_json(kind, EnrollmentView::Written);
        if status_is_null {
            // The response echoes the null, but the stored value is the default.
            output.insert("provisioningStatus".to_owned(), Value::Null);
        }
        let hubs_changed = previous
            .is_some_and(|previous| previous.hubs != enrollment.hubs || previous.hub != enrollment.hub);
        self.record_previous_enrollment(kind, &key, now);
        if switches.state_follows_enrollment && hubs_changed && kind == EnrollmentKind::Individual {
            self.record_previous_registration(&key, now);
            if let Some(registration) = self.registrations.get_mut(&key) {
                registration.hidden = true;
            }
        }
        self.enrollments_mut(kind).insert(key, enrollment);
        Ok(output)
    }

    fn record_previous_enrollment(&mut self, kind: EnrollmentKind, key: &DpsKey, now: Time) {
        if kind == EnrollmentKind::Individual {
            let individual = &self.individual;
            self.stale_enrollments.record(key, || individual.get(key).cloned(), self.staleness, now);
        }
    }

    /// Deletes an enrollment. The device's registration and hub identity remain.
    pub(crate) fn delete(
        &mut self,
        kind: EnrollmentKind,
        id: &str,
        if_match: Option<&str>,
        env: &DpsContext<'_>,
    ) -> Result<(), DpsApiError> {
        let key = DpsKey::new(id);
        let enrollment = self.enrollments(kind).get(&key).ok_or_else(|| kind.not_found())?;
        if if_match.is_some_and(|if_match| env.is_stale(if_match, enrollment.etag)) {
            return Err(DpsApiError::precondition_failed(env.switches));
        }
        self.record_previous_enrollment(kind, &key, env.now);
        self.enrollments_mut(kind).remove(&key);
        Ok(())
    }

    /// The attestation mechanism, with keys.
    pub(crate) fn attestation(&self, kind: EnrollmentKind, id: &str) -> Result<Object, DpsApiError> {
        let enrollment = self.enrollments(kind).get(&DpsKey::new(id)).ok_or_else(|| kind.not_found())?;
        match enrollment.attestation.to_json(true) {
            Value::Object(output) => Ok(output),
            _ => Ok(Object::new()),
        }
    }

    /// Lists enrollments. Conditions in `text` are ignored, because no SDK sends any.
    pub(crate) fn query(
        &self,
        kind: EnrollmentKind,
        text: &str,
        request: &PageRequest,
        env: &DpsContext<'_>,
    ) -> Result<Page, DpsApiError> {
        check_query(text)?;
        let from = page_start(request)?;
        let rows = self.enrollments(kind).range((from, Bound::Unbounded));
        let rows = rows.map(|(key, enrollment)| {
            (key.text().to_owned(), Value::Object(enrollment.to_json(kind, EnrollmentView::Read)))
        });
        Ok(page::take_page(rows, rows_max(request, env.switches), kind.item_type()))
    }

    /// Applies a bulk request. Each item succeeds or fails independently.
    pub(crate) fn bulk(
        &mut self,
        kind: EnrollmentKind,
        body: Object,
        env: &DpsContext<'_>,
    ) -> Result<Object, DpsApiError> {
        let mode = body.get("mode").and_then(Value::as_str).unwrap_or_default();
        let mode = match mode.to_ascii_lowercase().as_str() {
            "create" => BulkMode::Create,
            "update" => BulkMode::Update,
            "updateifmatchetag" => BulkMode::UpdateIfMatch,
            "delete" => BulkMode::Delete,
            _ => {
                return Err(DpsApiError::argument(format!(
                    "`mode` is `{mode}`: write create, update, updateIfMatchETag or delete"
                )));
            }
        };
        let Some(Value::Array(items)) = body.get(kind.bulk_field()) else {
            return Err(DpsApiError::argument(format!("`{}` must be an array", kind.bulk_field())));
        };
        if items.len() > BULK_MAX {
            let status = match env.switches.bulk_over_limit {
                BulkOverLimit::BadRequest => 400,
                BulkOverLimit::PayloadTooLarge => 413,
            };
            let code = env.switches.too_many_enrollments_code;
            return Err(DpsApiError::new(status, code, format!("At most {BULK_MAX} items at once.")));
        }
        let mut ids: Vec<DpsKey> = Vec::with_capacity(items.len());
        for item in items {
            let id = item.get(kind.id_field()).and_then(Value::as_str).unwrap_or_default();
            let key = DpsKey::new(id);
            if ids.contains(&key) {
                return Err(DpsApiError::new(400, 400_206, format!("`{id}` is defined multiple times.")));
            }
            ids.push(key);
        }
        let mut errors = Vec::new();
        for item in items {
            let id = item.get(kind.id_field()).and_then(Value::as_str).unwrap_or_default();
            let result = match item {
                Value::Object(item) => self.bulk_item(kind, mode, id, item.clone(), env),
                _ => Err(DpsApiError::argument("An item must be an object")),
            };
            if let Err(error) = result {
                let code = error.code;
                errors.push(json!({ kind.id_field(): id, "errorCode": code, "errorStatus": error.message }));
            }
        }
        let mut output = Object::new();
        output.insert("isSuccessful".to_owned(), json!(errors.is_empty()));
        output.insert("errors".to_owned(), json!(errors));
        Ok(output)
    }

    fn bulk_item(
        &mut self,
        kind: EnrollmentKind,
        mode: BulkMode,
        id: &str,
        item: Object,
        env: &DpsContext<'_>,
    ) -> Result<(), DpsApiError> {
        let etag = item.get("etag").and_then(Value::as_str).map(str::to_owned);
        match mode {
            BulkMode::Create => self.put(kind, id, item, None, env).map(drop),
            // As recorded from Azure, an update without an etag acts as a create and conflicts.
            BulkMode::Update => self.put(kind, id, item, etag.as_deref(), env).map(drop),
            BulkMode::UpdateIfMatch => {
                let etag = etag.ok_or_else(|| DpsApiError::argument("`etag` is missing"))?;
                let condition = if env.switches.check_bulk_etags { &etag } else { "*" };
                self.put(kind, id, item, Some(condition), env).map(drop)
            }
            BulkMode::Delete => self.delete(kind, id, etag.as_deref(), env),
        }
    }

    /// Returns each symmetric-key group with its primary and secondary key.
    pub(crate) fn symmetric_groups(&self) -> impl Iterator<Item = (&Enrollment, &str, &str)> {
        self.groups.values().filter_map(with_keys)
    }

    pub(crate) fn symmetric_group(&self, id: &DpsKey) -> Option<(&Enrollment, &str, &str)> {
        self.groups.get(id).and_then(with_keys)
    }
}

fn with_keys(group: &Enrollment) -> Option<(&Enrollment, &str, &str)> {
    match &group.attestation {
        Attestation::SymmetricKey { primary, secondary } => Some((group, primary, secondary)),
        _ => None,
    }
}

/// Validates a registration or group ID.
pub(crate) fn check_id(id: &str, switches: &Switches) -> Result<(), DpsApiError> {
    let upper = || id.bytes().any(|byte| byte.is_ascii_uppercase());
    if !is_registration_id(id) || (switches.registration_id_case == IdCase::RefuseUpper && upper()) {
        return Err(DpsApiError::argument("Invalid RegistrationId"));
    }
    Ok(())
}

fn check_query(text: &str) -> Result<(), DpsApiError> {
    let text = text.trim();
    let first = text.split_whitespace().next().unwrap_or("select");
    if text.len() > QUERY_BYTES_MAX || !first.eq_ignore_ascii_case("select") {
        return Err(DpsApiError::argument("The query must begin with SELECT"));
    }
    Ok(())
}

fn page_start(request: &PageRequest) -> Result<Bound<DpsKey>, DpsApiError> {
    match &request.continuation {
        None => Ok(Bound::Unbounded),
        Some(token) => match page::decode_token(token) {
            Some(last) => Ok(Bound::Excluded(DpsKey::new(&last))),
            None => Err(DpsApiError::argument("Invalid continuation token")),
        },
    }
}

fn rows_max(request: &PageRequest, switches: &Switches) -> usize {
    request.rows_max.unwrap_or(switches.query_page_default).clamp(1, switches.query_page_max)
}
