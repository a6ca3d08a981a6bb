//! The calls to DPS, and their budgets.

use std::time::Duration;

use berth_consensus::fence::{FenceError, WritePermit};
use berth_core::reconcile::ObservedRegistration;
use berth_core::{HubName, RegistrationId, Scope};

use super::Azure;
use super::api::{EnrollmentRecord, RegistrationRecord, SkippedWrites, WriteMethod};
use super::gate::{BudgetStatus, DPS_OPERATIONS, Gate, Priority};
use super::listing::{Cursor, EnrollmentRow, GROUPS_MAX, GroupRow, RegistrationRow};
use super::pages::Pages;
use crate::node::budget::{BudgetKey, ReportRank, Reporter};
use crate::outcome::QueryResult;

const GET_REGISTRATION: &str = "get registration";
const GET_ENROLLMENT: &str = "get enrollment";

impl Azure {
    /// Reads the state of a registration: its record, or the enrollment if DPS has no record.
    pub async fn registration(
        &self,
        scope: &Scope,
        id: &RegistrationId,
        priority: Priority,
    ) -> QueryResult<ObservedRegistration> {
        let api = &self.access.api;
        let gate = self.registration_gate(scope, priority)?;
        gate.acquire(GET_REGISTRATION, DPS_OPERATIONS, priority).await?;
        let record = gate.send(GET_REGISTRATION, api.registration(scope, id)).await;
        if let Some(result) = record.transpose() {
            gate.refund();
            return result;
        }
        let state = gate.send(GET_ENROLLMENT, api.enrollment(scope, id)).await?;
        Ok(state.unwrap_or(ObservedRegistration::NotEnrolled))
    }

    /// Fails if [`Self::registration`] cannot be charged now. Charges nothing.
    pub(crate) fn check_registration_budget(&self, scope: &Scope, priority: Priority) -> QueryResult<()> {
        self.registration_gate(scope, priority)?.check(GET_REGISTRATION, DPS_OPERATIONS)
    }

    /// Returns true if a held write's check may read a registration now.
    pub(crate) fn admit_write_poll(&self, scope: &Scope) -> bool {
        // A restoration of twins leaves nothing over for hours, and only DPS shows that an IoT Edge device has arrived.
        // It leaves a second of the budget spare, and a move leaves none, so these reads go between the two.
        let half_second = self.node.quotas.scope_rate(scope).div_ceil(120);
        let allowance = Gate::new(self, scope.name.as_str(), self.node.quotas.write_poll_bucket(scope));
        self.check_registration_budget(scope, Priority::Report(ReportRank::Last)).is_ok()
            || (self.dps_gate(scope).time_until_spare(half_second) == Ok(None) && allowance.reserve().is_ok())
    }

    /// Reads a whole registration record. Returns `None` if DPS has none.
    pub async fn registration_record(
        &self,
        scope: &Scope,
        id: &RegistrationId,
        priority: Priority,
    ) -> QueryResult<Option<RegistrationRecord>> {
        let read = || self.access.api.read_registration(scope, id);
        self.registration_gate(scope, priority)?.call(GET_REGISTRATION, priority, read).await
    }

    /// Reads an individual enrollment. Returns `None` if DPS has none.
    pub async fn enrollment(
        &self,
        scope: &Scope,
        id: &RegistrationId,
        priority: Priority,
    ) -> QueryResult<Option<EnrollmentRecord>> {
        let read = || self.access.api.read_enrollment(scope, id);
        self.dps_gate(scope)
            .with_report_share(GET_ENROLLMENT, 1, priority)?
            .call(GET_ENROLLMENT, priority, read)
            .await
    }

    /// Adds the keys that a write of `record` must include, if there are any.
    pub async fn add_keys(
        &self,
        scope: &Scope,
        record: &mut EnrollmentRecord,
        priority: Priority,
    ) -> QueryResult<()> {
        if !record.needs_keys() {
            return Ok(());
        }
        self.dps_gate(scope)
            .call("get attestation", priority, || self.access.api.read_keys(scope, record))
            .await
    }

    pub fn list_enrollments<'a>(&'a self, scope: &'a Scope, priority: Priority) -> Pages<'a, EnrollmentRow> {
        Pages::new(self.dps_gate(scope), "query enrollments", priority, |cursor| {
            self.access.api.enrollments(scope, cursor)
        })
    }

    pub fn list_groups<'a>(&'a self, scope: &'a Scope, priority: Priority) -> Pages<'a, GroupRow> {
        let fetch = |cursor: Option<&Cursor>| self.access.api.groups(scope, cursor);
        Pages::new(self.dps_gate(scope), "query groups", priority, fetch).at_most_rows(GROUPS_MAX)
    }

    pub fn list_registrations<'a>(
        &'a self,
        scope: &'a Scope,
        group: &'a str,
        priority: Priority,
    ) -> Pages<'a, RegistrationRow> {
        Pages::new(self.dps_gate(scope), "query registrations", priority, |cursor| {
            self.access.api.registrations(scope, group, cursor)
        })
    }

    /// Sends one write request, which the caller has charged. Each request needs the fence's permit and `is_wanted`.
    pub(crate) async fn write_enrollments(
        &self,
        scope: &Scope,
        changes: Vec<(EnrollmentRecord, HubName)>,
        method: WriteMethod,
        is_wanted: impl Fn() -> bool + Sync,
    ) -> QueryResult<SkippedWrites> {
        let permit = || self.permit_if(is_wanted());
        permit().inspect_err(|_| self.node.metrics.record_azure_call(method.metric_label(), "fenced"))?;
        let write = self.access.api.write_enrollments(scope, changes, method, &permit);
        self.write_gate(scope).send(method.metric_label(), write).await
    }

    /// Returns false if the record has changed since its read. The request needs the fence's permit and `is_wanted`.
    pub async fn delete_registration(
        &self,
        scope: &Scope,
        record: &RegistrationRecord,
        is_wanted: impl Fn() -> bool + Sync,
    ) -> QueryResult<bool> {
        let permit = || self.permit_if(is_wanted());
        let delete = || self.access.api.delete_registration(scope, record, &permit);
        self.dps_gate(scope).call("delete registration", Priority::Immediate, delete).await
    }

    pub(super) fn permit_if(&self, is_wanted: bool) -> Result<WritePermit, FenceError> {
        if is_wanted { self.write_permit() } else { Err(FenceError::Superseded) }
    }

    pub fn scope_budget(&self, scope: &Scope) -> BudgetStatus {
        let read_through_per_minute = self.node.quotas.read_through_rate(scope);
        BudgetStatus { read_through_per_minute, ..self.dps_gate(scope).status(scope.budget_percent) }
    }

    /// Grants DPS operations to a client. Returns the number granted and, if that is fewer than requested, a retry delay.
    pub fn grant(&self, scope: &Scope, operations: u32) -> (u32, Option<Duration>) {
        self.access
            .with_budgets(|budgets, now_ms| budgets.grant(&self.node.quotas, scope, operations, now_ms))
    }

    pub fn dps_gate<'a>(&'a self, scope: &'a Scope) -> Gate<'a> {
        Gate::new(self, scope.name.as_str(), (BudgetKey::Scope(scope.no), self.node.quotas.scope_rate(scope)))
    }

    pub(crate) fn write_gate<'a>(&'a self, scope: &'a Scope) -> Gate<'a> {
        self.dps_gate(scope)
            .with_rate(Some((BudgetKey::Writes(scope.no), self.node.quotas.scope_rate(scope))))
    }

    /// The checks of placements use at most half of the budget.
    pub(crate) fn placement_gate<'a>(&'a self, scope: &'a Scope) -> Gate<'a> {
        let share = (BudgetKey::Placements(scope.no), self.node.quotas.scope_rate(scope).div_ceil(2));
        self.dps_gate(scope).with_rate(Some(share))
    }

    /// Limits the registrations that migrations cause.
    pub fn arrival_gate<'a>(&'a self, scope: &'a Scope) -> Gate<'a> {
        Gate::new(self, scope.name.as_str(), self.node.quotas.registration_bucket(scope))
    }

    fn registration_gate<'a>(&'a self, scope: &'a Scope, priority: Priority) -> QueryResult<Gate<'a>> {
        let gate = self.dps_gate(scope);
        let reporter = match priority {
            Priority::Lookup if gate.has_surplus(DPS_OPERATIONS) => return Ok(gate),
            Priority::Lookup => Reporter::Fleet,
            Priority::ReadThrough(reporter) => reporter,
            _ => return gate.with_report_share(GET_REGISTRATION, DPS_OPERATIONS, priority),
        };
        let share = (BudgetKey::ReadThrough(scope.no), self.node.quotas.read_through_rate(scope));
        gate.with_share(GET_REGISTRATION, DPS_OPERATIONS, share, reporter)
    }
}
