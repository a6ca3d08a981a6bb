//! Operator requests: immediate verification, the drift list and the budgets.

use std::time::Duration;

use berth_core::reconcile::{Absence, REMEMBER_CONFIRMED_MS, Why};
use berth_core::{DeviceId, Epoch, Hub, Scope};
use berth_store::machine::Snapshot;
use tokio::time::Instant;

use super::budget::{BudgetKey, HUB_PERCENT};
use super::drifts::{Aspect, DriftKey, Listed};
use super::sweep::Looked;
use super::{Finding, Found, Inner, Reconciler, WAIT_MAX};

#[derive(Debug, Clone, Default)]
pub struct DriftPage {
    /// Ordered by device ID.
    pub drifts: Vec<(DriftKey, Listed)>,
    pub has_more: bool,
    /// Entries evicted from the full list in this term.
    pub dropped: u64,
}

/// The budget of one DPS instance or hub.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
// RENAME BudgetLeft=BudgetStatus
pub struct BudgetLeft {
    /// Berth's share of the Azure quota.
    pub share_percent: u8,
    /// That share in operations per minute.
    pub per_minute: u64,
    /// Operations available now.
    // RENAME left=available
    pub left: u64,
    /// Unix time at which the back-off ends, if Azure has throttled Berth.
    // RENAME closed_until_ms=throttled_until_ms
    pub closed_until_ms: Option<u64>,
    /// The part of the budget that read-through may use. Zero for a hub.
    pub read_through_per_minute: u64,
}

impl Reconciler {
    /// Verifies a device without using the cache. A device without DPS is compared with its hub only.
    pub async fn verify_now(&self, device: &DeviceId, epoch: Epoch) -> Found {
        let inner = &self.inner;
        let Some(term) = inner.leading_term() else { return Found::superseded() };
        inner.with_term(term, |state| state.memory.remove(device));
        let has_id = match inner.ensure_registration(term, device).await {
            Ok(has_id) => has_id,
            Err(found) => return found,
        };
        match inner.directory.newest().device(device) {
            Ok(Some(mapping)) if mapping.epoch == epoch && !has_id => {
                inner.verify_by_hub(term, device, &mapping).await
            }
            _ => self.verify_for(Why::Sweep, device, epoch, Instant::now() + WAIT_MAX).await,
        }
    }

    /// Rechecks a device's secondary drift: a disabled enrollment or identities on other hubs.
    // RENAME look_again=recheck_secondary_drift
    pub async fn look_again(&self, device: &DeviceId) {
        let Some(term) = self.inner.leading_term() else { return };
        for (aspect, _) in self.drifts_of(device) {
            self.inner.check_aspect(term, device, aspect).await;
        }
    }

    /// Rechecks one drift entry, and removes it if it no longer applies.
    pub async fn verify_drift(&self, device: &DeviceId, epoch: Epoch, aspect: Aspect) -> Found {
        let Some(term) = self.inner.leading_term() else { return Found::superseded() };
        if aspect == Aspect::Own {
            return self.verify_now(device, epoch).await;
        }
        match self.inner.check_aspect(term, device, aspect).await {
            Looked::Agreed => Found { finding: Finding::Confirmed, again_after: Duration::ZERO },
            Looked::Listed(drift) => Found { finding: Finding::Drift(drift), again_after: Duration::ZERO },
            Looked::Unsure(found) => found,
        }
    }

    /// Searches every scope that has a DPS host for an unmapped device, without using the cache.
    ///
    /// Stops when the device is adopted. Otherwise returns the most informative result.
    // RENAME look_for=search_all_scopes
    pub async fn look_for(&self, snapshot: &Snapshot, device: &DeviceId) -> Found {
        let Some(term) = self.inner.leading_term() else { return Found::superseded() };
        let deadline = Instant::now() + WAIT_MAX;
        let mut best: Option<Found> = None;
        for scope in snapshot.topology().scopes().filter(|scope| !scope.service_host.is_empty()) {
            self.inner.with_term(term, |state| state.absent.remove(&(scope.no, device.clone())));
            let found = self.search_scope(term, device, None, scope, deadline).await;
            if rank(&found.finding) == RANK_CONCLUSIVE {
                return found;
            }
            if best.as_ref().is_none_or(|best| rank(&best.finding) < rank(&found.finding)) {
                best = Some(found);
            }
        }
        best.unwrap_or_else(|| Found::not_verified("no scope has a DPS host", Duration::ZERO))
    }

    /// Returns up to `count` matching entries after the key `after`, or `None` on a follower.
    pub fn drifts(
        &self,
        after: Option<&DriftKey>,
        count: usize,
        filter: impl Fn(&Listed) -> bool,
    ) -> Option<DriftPage> {
        let term = self.inner.leading_term()?;
        self.inner.with_term(term, |state| {
            let mut rows = state.drifts.after(after).filter(|(_, entry)| filter(entry));
            let drifts = rows.by_ref().take(count).map(|(key, entry)| (key.clone(), entry.clone()));
            let drifts: Vec<_> = drifts.collect();
            DriftPage { drifts, has_more: rows.next().is_some(), dropped: state.drifts.dropped() }
        })
    }

    /// Returns a device's drift entries. A follower has none.
    // RENAME drifts_of=device_drifts
    pub fn drifts_of(&self, device: &DeviceId) -> Vec<(Aspect, Listed)> {
        let Some(term) = self.inner.leading_term() else { return Vec::new() };
        let entries = self.inner.with_term(term, |state| {
            state.drifts.for_device(device).map(|(aspect, entry)| (aspect, entry.clone())).collect()
        });
        entries.unwrap_or_default()
    }

    /// Removes a device's drift entries. Returns false if it had none.
    pub fn dismiss(&self, device: &DeviceId) -> bool {
        let Some(term) = self.inner.leading_term() else { return false };
        self.inner.with_term(term, |state| state.drifts.remove_device(device)).unwrap_or_default()
    }

    /// Records that an operator has resolved a drift in Azure's favour, which produced `epoch`.
    // RENAME adopted=record_adoption
    pub fn adopted(&self, device: &DeviceId, aspect: Aspect, epoch: Epoch) {
        let Some(term) = self.inner.leading_term() else { return };
        let now_ms = self.inner.clock.now_ms();
        self.inner.with_term(term, |state| {
            state.memory.put(device.clone(), epoch, Finding::Confirmed, REMEMBER_CONFIRMED_MS, now_ms);
        });
        self.inner.clear_drift(term, device, aspect);
    }

    /// Returns `None` on a follower.
    // RENAME budget_of_scope=scope_budget
    pub fn budget_of_scope(&self, scope: &Scope) -> Option<BudgetLeft> {
        let share = (scope.budget_percent, self.inner.quotas.scope_rate(scope));
        let budget = self.inner.budget(BudgetKey::Scope(scope.no), share)?;
        Some(BudgetLeft { read_through_per_minute: self.inner.quotas.read_through_rate(scope), ..budget })
    }

    /// Grants DPS operations to a client. Returns the number granted and, if that is fewer than requested, a
    /// retry delay. Returns `None` on a follower.
    pub fn grant(&self, scope: &Scope, operations: u32) -> Option<(u32, Option<Duration>)> {
        let (term, now_ms) = (self.inner.leading_term()?, self.inner.clock.now_ms());
        self.inner.with_term(term, |state| state.budgets.grant(&self.inner.quotas, scope, operations, now_ms))
    }

    /// Returns `None` on a follower.
    // RENAME budget_of_hub=hub_budget
    pub fn budget_of_hub(&self, hub: &Hub) -> Option<BudgetLeft> {
        let percent = u8::try_from(HUB_PERCENT).unwrap_or(u8::MAX);
        self.inner.budget(BudgetKey::Hub(hub.no), (percent, self.inner.quotas.registry_rate(hub)))
    }
}

impl Inner {
    pub(super) fn clear_drift(&self, term: u64, device: &DeviceId, aspect: Aspect) -> bool {
        self.with_term(term, |state| state.drifts.remove(device, aspect)).unwrap_or_default()
    }

    /// Rechecks one secondary drift entry.
    async fn check_aspect(&self, term: u64, device: &DeviceId, aspect: Aspect) -> Looked {
        let snapshot = self.directory.newest();
        match (aspect, snapshot.device(device)) {
            (Aspect::Left(no), _) => match snapshot.topology().hub(no) {
                Some(hub) => self.check_stray_identity(term, device, hub).await,
                None => {
                    self.clear_drift(term, device, aspect);
                    Looked::Agreed
                }
            },
            (Aspect::Barred, Ok(Some(mapping))) => {
                self.check_disabled_enrollment(term, device, mapping.epoch).await
            }
            _ => Looked::Agreed,
        }
    }

    fn budget(&self, key: BudgetKey, (share_percent, per_minute): (u8, u64)) -> Option<BudgetLeft> {
        let (term, now_ms) = (self.leading_term()?, self.clock.now_ms());
        let (left, closed_until_ms) =
            self.with_term(term, |state| state.budgets.left(key, per_minute, now_ms))?;
        Some(BudgetLeft { share_percent, per_minute, left, closed_until_ms, read_through_per_minute: 0 })
    }
}

/// The rank of a finding that ends the search.
const RANK_CONCLUSIVE: u8 = 4;

/// Ranks the finding of one scope by how much it reveals about the device.
fn rank(finding: &Finding) -> u8 {
    match finding {
        Finding::Negative { kind: Absence::Unknown, drift: None } => 0,
        Finding::Negative { .. } => 1,
        // A failure outranks an absence, because that scope may have the device.
        Finding::NotVerified { .. } => 2,
        Finding::Drift(_) => 3,
        Finding::Changed | Finding::Confirmed | Finding::Superseded => RANK_CONCLUSIVE,
    }
}
