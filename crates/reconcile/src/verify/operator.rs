//! Operator requests: immediate verification, the drift list and the budgets.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_core::limits::HUB_PERCENT;
use berth_core::reconcile::{CONFIRMED_TTL_MS, DriftClass, NoHubReason, VerifyTrigger};
use berth_core::{DeviceId, Epoch, Hub, Scope};
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::device::VERIFY_WAIT_MAX;
use super::secondary::stray_class;
use crate::outcome::{Finding, QueryError, QueryResult, Verification};
use crate::reconciler::Reconciler;
use crate::state::budget::BudgetKey;
use crate::state::drifts::{DriftAspect, DriftEntry, DriftKey};

#[derive(Debug, Clone, Default)]
pub struct DriftPage {
    /// Ordered by device ID.
    pub drifts: Vec<(DriftKey, DriftEntry)>,
    pub has_more: bool,
    /// Entries evicted from the full list in this term.
    pub dropped: u64,
}

/// The budget of one DPS instance or hub.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BudgetStatus {
    /// Berth's share of the Azure quota.
    pub share_percent: u8,
    /// That share in operations per minute.
    pub per_minute: u64,
    /// Operations available now.
    pub available: u64,
    /// Unix time at which the back-off ends, if Azure has throttled Berth.
    pub throttled_until_ms: Option<u64>,
    /// The part of the budget that read-through may use. Zero for a hub.
    pub read_through_per_minute: u64,
}

impl Reconciler {
    /// Verifies a device without using the cache. A device without DPS is compared with its hub only.
    pub(crate) async fn verify_now(
        &self,
        purpose: VerifyTrigger,
        device: &DeviceId,
        epoch: Epoch,
    ) -> Verification {
        let Some(term) = self.leading_term() else { return Verification::superseded() };
        self.with_term(term, |state| state.findings.remove(device));
        let has_id = match self.ensure_registration(term, device).await {
            Ok(has_id) => has_id,
            Err(error) => return error.into(),
        };
        match self.directory.newest().device(device) {
            Ok(Some(mapping)) if mapping.epoch == epoch && !has_id => {
                self.verify_by_hub(term, device, &mapping).await.unwrap_or_else(Verification::from)
            }
            _ => self.verify_for(purpose, device, epoch, VERIFY_WAIT_MAX).await,
        }
    }

    /// Verifies a device for an operator, whether or not it has a mapping.
    pub fn verify_device<'a>(&'a self, device: &'a DeviceId) -> BoxFuture<'a, Verification> {
        Box::pin(async move {
            let verify = async || match self.mapping(device) {
                Ok(Some(mapping)) => self.verify_now(VerifyTrigger::Sweep, device, mapping.epoch).await,
                Ok(None) => self.search_all_scopes(device).await,
                Err(error) => error.into(),
            };
            let first = verify().await;
            if first.finding != Finding::Changed {
                return first;
            }
            // The new hub came from DPS alone. Its identity may be disabled.
            let second = verify().await;
            if matches!(second.finding, Finding::Drift(_)) {
                second
            } else {
                Verification { proof: second.proof, ..first }
            }
        })
    }

    /// Rechecks a device's secondary drift. If its registration is confirmed, also checks the hubs of its enrollment.
    pub fn recheck_secondary_drift<'a>(
        &'a self,
        device: &'a DeviceId,
        is_confirmed: bool,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let Some(term) = self.leading_term() else { return };
            let listed = self.device_drifts(device).into_iter().map(|(aspect, _)| aspect);
            for aspect in
                listed.chain(is_confirmed.then_some(DriftAspect::EnrolledHub)).collect::<BTreeSet<_>>()
            {
                self.check_aspect(term, device, aspect).await;
            }
        })
    }

    /// Rechecks one drift entry, and removes it if it no longer applies.
    pub fn verify_drift<'a>(
        &'a self,
        device: &'a DeviceId,
        epoch: Epoch,
        aspect: DriftAspect,
    ) -> BoxFuture<'a, Verification> {
        Box::pin(async move {
            let Some(term) = self.leading_term() else { return Verification::superseded() };
            if aspect == DriftAspect::Main {
                return self.verify_now(VerifyTrigger::Sweep, device, epoch).await;
            }
            self.check_aspect(term, device, aspect).await
        })
    }

    /// Searches every scope that has a DPS host for an unmapped device, without using the cache.
    ///
    /// Stops when the device is adopted. Otherwise returns the most informative result.
    async fn search_all_scopes(&self, device: &DeviceId) -> Verification {
        let Some(term) = self.leading_term() else { return Verification::superseded() };
        let snapshot = self.directory.newest();
        let deadline = Instant::now() + VERIFY_WAIT_MAX;
        let mut best: Option<Verification> = None;
        for scope in snapshot.topology().scopes().filter(|scope| !scope.service_host.is_empty()) {
            self.with_term(term, |state| state.absent.remove(&(scope.no, device.clone())));
            let verification = self.search_scope(term, device, None, scope, deadline).await;
            if rank(&verification.finding) == RANK_CONCLUSIVE {
                return verification;
            }
            if best.as_ref().is_none_or(|best| rank(&best.finding) < rank(&verification.finding)) {
                best = Some(verification);
            }
        }
        best.unwrap_or_else(|| QueryError::permanent("no scope has a DPS host").into())
    }

    /// Returns up to `count` matching entries after the key `after`, or `None` on a follower.
    pub fn drifts(
        &self,
        after: Option<&DriftKey>,
        count: usize,
        filter: impl Fn(&DriftEntry) -> bool,
    ) -> Option<DriftPage> {
        self.with_current_drifts(None, |list, _| {
            let mut rows = list.after(after).filter(|(_, entry)| filter(entry));
            let drifts = rows.by_ref().take(count).map(|(key, entry)| (key.clone(), entry.clone()));
            let drifts: Vec<_> = drifts.collect();
            DriftPage { drifts, has_more: rows.next().is_some(), dropped: list.dropped() }
        })
    }

    /// Returns the size of each drift class, or `None` on a follower.
    pub fn drift_counts(&self) -> Option<BTreeMap<DriftClass, usize>> {
        self.with_current_drifts(None, |list, _| list.counts().collect())
    }

    /// Returns a device's drift entries. A follower has none.
    pub fn device_drifts(&self, device: &DeviceId) -> Vec<(DriftAspect, DriftEntry)> {
        let entries = self.with_current_drifts(Some(device), |list, _| {
            list.for_device(device).map(|(aspect, entry)| (aspect, entry.clone())).collect()
        });
        entries.unwrap_or_default()
    }

    /// Removes a device's drift entries. Returns false if it had none.
    pub fn dismiss(&self, device: &DeviceId) -> bool {
        self.with_current_term(|state| state.drifts.remove_device(device)).unwrap_or_default()
    }

    /// Records that an operator has resolved a drift in Azure's favour, which produced `epoch`.
    pub fn record_adoption(&self, device: &DeviceId, aspect: DriftAspect, epoch: Epoch) {
        let Some(term) = self.leading_term() else { return };
        self.cache_finding(term, device, epoch, Finding::Confirmed, CONFIRMED_TTL_MS);
        self.clear_drift(term, device, aspect);
    }

    /// Returns `None` on a follower.
    pub fn scope_budget(&self, scope: &Scope) -> Option<BudgetStatus> {
        let share = (scope.budget_percent, self.quotas.scope_rate(scope));
        let budget = self.budget(BudgetKey::Scope(scope.no), share)?;
        Some(BudgetStatus { read_through_per_minute: self.quotas.read_through_rate(scope), ..budget })
    }

    /// Grants DPS operations to a client. Returns the number granted and, if that is fewer than requested, a
    /// retry delay. Returns `None` on a follower.
    pub fn grant(&self, scope: &Scope, operations: u32) -> Option<(u32, Option<Duration>)> {
        self.with_current_term(|state| {
            state.budgets.grant(&self.quotas, scope, operations, self.clock.now_ms())
        })
    }

    /// Returns `None` on a follower.
    pub fn hub_budget(&self, hub: &Hub) -> Option<BudgetStatus> {
        let percent = u8::try_from(HUB_PERCENT).unwrap_or(u8::MAX);
        self.budget(BudgetKey::Hub(hub.no), (percent, self.quotas.registry_rate(hub)))
    }

    /// Rechecks one secondary drift entry.
    async fn check_aspect(&self, term: u64, device: &DeviceId, aspect: DriftAspect) -> Verification {
        let snapshot = self.directory.newest();
        let result = match (aspect, snapshot.device(device)) {
            (DriftAspect::StrayIdentity(no), _) => match snapshot.topology().hub(no) {
                Some(hub) => self.recheck_stray_identity(term, device, hub).await,
                None => Ok(self.update_drift(term, device, aspect, None, None)),
            },
            (DriftAspect::DisabledEnrollment, Ok(Some(mapping))) => {
                self.check_disabled_enrollment(term, device, mapping.epoch).await
            }
            (DriftAspect::EnrolledHub, Ok(Some(mapping))) => {
                let result = self.check_enrolled_hub(term, device, mapping.epoch, false).await;
                result.map(|verification| verification.unwrap_or(Verification::new(Finding::Confirmed, 0)))
            }
            _ => Ok(Verification::new(Finding::Confirmed, 0)),
        };
        result.unwrap_or_else(Verification::from)
    }

    async fn recheck_stray_identity(
        &self,
        term: u64,
        device: &DeviceId,
        hub: &Hub,
    ) -> QueryResult<Verification> {
        let mapping = self.mapping(device)?;
        let class = match &mapping {
            Some(mapping) => {
                let verification = self.verify_now(VerifyTrigger::Sweep, device, mapping.epoch).await;
                stray_class(&verification.into_result()?)
            }
            None => {
                let aspect = DriftAspect::StrayIdentity(hub.no);
                self.with_term(term, |state| Some(state.drifts.get(device, aspect)?.drift.class)).flatten()
            }
        };
        self.check_stray_identity(term, (device, mapping.as_ref()), hub, class).await
    }

    fn budget(&self, key: BudgetKey, (share_percent, per_minute): (u8, u64)) -> Option<BudgetStatus> {
        let (term, now_ms) = (self.leading_term()?, self.clock.now_ms());
        let (left, closed_until_ms) =
            self.with_term(term, |state| state.budgets.left(key, per_minute, now_ms))?;
        Some(BudgetStatus {
            share_percent,
            per_minute,
            available: left,
            throttled_until_ms: closed_until_ms,
            read_through_per_minute: 0,
        })
    }
}

/// The rank of a finding that ends the search.
const RANK_CONCLUSIVE: u8 = 4;

/// Ranks the finding of one scope by how much it reveals about the device.
fn rank(finding: &Finding) -> u8 {
    match finding {
        Finding::Negative { kind: NoHubReason::Unknown, drift: None } => 0,
        Finding::Negative { .. } => 1,
        // A failure outranks an absence, because that scope may have the device.
        Finding::NotVerified { .. } => 2,
        Finding::Drift(_) => 3,
        Finding::Changed | Finding::Confirmed | Finding::Superseded => RANK_CONCLUSIVE,
    }
}
