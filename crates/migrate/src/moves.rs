//! Builds the parts that move devices during one term. Each has private state, and gets only the parts that it uses.

use std::sync::Arc;

use berth_core::member_check::{GROUP_ELSEWHERE, Hindrance, LOCKED_OUT, held_by_hook};
use berth_core::risk::{Risk, RiskKind};
use berth_core::{DeviceId, Epoch, MigrationNo};
use berth_reconcile::{Doctor, Leader};
use parking_lot::Mutex;

use crate::arrivals::canaries::Canaries;
use crate::arrivals::uninstructed::UninstructedArrivals;
use crate::groups::pointing::AdvisedGroups;
use crate::member::MemberSteps;
use crate::member::groups::Groups;
use crate::nudge::Nudges;
use crate::nudge::disconnect::Disconnects;
use crate::revoked::RevokedMembers;
use crate::status::arrivals::Arrivals;
use crate::status::holds::Holds;
use crate::status::idle_rollback::IdleRollbacks;
use crate::status::quota_waits::QuotaWaits;
use crate::status::reasons::Reasons;
use crate::survey::queries::PlanQueries;
use crate::switches::Switches;
use crate::twins::restore::Restorer;
use crate::twins::sources::LeftTwins;
use crate::verdict::Samples;

pub struct Moves {
    pub leader: Arc<Leader>,
    pub steps: MemberSteps,
    pub groups: Arc<Groups>,
    pub twins: Arc<LeftTwins>,
    pub advised: Arc<AdvisedGroups>,
    pub canaries: Arc<Canaries>,
    pub uninstructed: Arc<UninstructedArrivals>,
    pub nudges: Nudges,
    pub disconnects: Disconnects,
    pub reasons: Arc<Reasons>,
    pub revoked: Arc<RevokedMembers>,
    pub quota_waits: Arc<QuotaWaits>,
    pub arrivals: Arc<Arrivals>,
    pub rollbacks: Arc<IdleRollbacks>,
    pub plan_queries: PlanQueries,
    pub holds: Holds,
    pub switches: Switches,
    pub samples: Samples,
    /// The number of blocked migrations, as of a few seconds ago.
    pub blocked_count: Mutex<u64>,
}

impl Moves {
    pub fn new(leader: Arc<Leader>, doctor: &Arc<Doctor>) -> Arc<Self> {
        let Leader { term, ids, health, verifier, .. } = &*leader;
        let reasons = Arc::new(Reasons::new(Arc::clone(term)));
        let revoked = Arc::new(RevokedMembers::new(Arc::clone(term), ids.clone(), verifier.clone()));
        let rollbacks = Arc::new(IdleRollbacks::new(Arc::clone(term)));
        let quota_waits = Arc::new(QuotaWaits::new(Arc::clone(term)));
        let disconnects = Disconnects::new(Arc::clone(term), ids.clone(), health.clone(), verifier.clone());
        let groups =
            Arc::new(Groups::new(Arc::clone(term), ids.clone(), Arc::clone(&reasons), Arc::clone(doctor)));
        let restorer = Restorer::new(Arc::clone(&leader), Arc::clone(&groups));
        Arc::new(Self {
            steps: MemberSteps::new(Arc::clone(term), ids.clone(), health.clone(), verifier.clone()),
            twins: Arc::new(LeftTwins::new(Arc::clone(&leader), restorer)),
            groups,
            advised: Arc::new(AdvisedGroups::new(Arc::clone(term))),
            canaries: Arc::new(Canaries::new(Arc::clone(term))),
            nudges: Nudges::new(
                Arc::clone(term),
                health.clone(),
                disconnects.clone(),
                Arc::clone(&rollbacks),
            ),
            uninstructed: Arc::new(UninstructedArrivals::new(
                Arc::clone(term),
                verifier.clone(),
                Arc::clone(&revoked),
            )),
            arrivals: Arc::new(Arrivals::new(
                Arc::clone(&leader),
                Arc::clone(&quota_waits),
                Arc::clone(&revoked),
            )),
            quota_waits,
            plan_queries: PlanQueries::default(),
            holds: Holds::new(Arc::clone(term), health.clone()),
            switches: Switches::default(),
            samples: Samples::default(),
            blocked_count: Mutex::default(),
            disconnects,
            reasons,
            revoked,
            rollbacks,
            leader,
        })
    }

    /// Says why Berth prints no command for the groups of a migration. Returns `None` if nothing withholds it.
    pub fn withheld(&self, no: MigrationNo) -> Option<Risk> {
        let snapshot = self.leader.term.directory.newest();
        let migration = snapshot.migrations().get(no)?;
        self.holds.withheld(migration).or_else(|| {
            let text = self.twins.withheld_from(migration)?;
            Some(Risk { accept: RiskKind::NotChecked.into(), ..Risk::new(RiskKind::OfGroup, text) })
        })
    }

    /// Replaces the command in a member's reason while it is withheld.
    pub fn without_withheld_command(&self, no: MigrationNo, reason: Hindrance) -> Hindrance {
        if reason.kind != GROUP_ELSEWHERE.kind {
            return reason;
        }
        self.withheld(no).map_or(reason, |risk| GROUP_ELSEWHERE.because(&risk.text))
    }

    /// Returns the reason why a member has not settled, if the leader knows one.
    pub fn reason(&self, device: &DeviceId, epoch: Epoch) -> Option<Hindrance> {
        if self.revoked.contains(device, epoch) {
            return Some(LOCKED_OUT);
        }
        let of_nudge = self.disconnects.hook_wait(device).or_else(|| self.nudges.failure(device, epoch));
        let reason = self.hook_hold(device, epoch).or_else(|| self.reasons.get(device, epoch, of_nudge));
        // The member counts as pending, so its last check must not say that nothing waits for it.
        let reason = reason.filter(|reason| *reason != LOCKED_OUT)?;
        let snapshot = self.leader.term.directory.newest();
        let member = snapshot.device(device).ok().flatten().and_then(|mapping| mapping.member);
        Some(match member.and_then(|member| snapshot.migrations().get(member.migration)) {
            Some(migration) => reason.in_phase_of(migration),
            None => reason,
        })
    }

    fn hook_hold(&self, device: &DeviceId, epoch: Epoch) -> Option<Hindrance> {
        let term = &self.leader.term;
        let losses = term.hook_holds.lock().losses(device, epoch, term.clock.now_ms());
        if losses.is_empty() {
            return None;
        }
        let snapshot = term.directory.newest();
        let migration = snapshot.migrations().get(snapshot.device(device).ok()??.member?.migration)?;
        if migration.head.phase.is_undone() {
            return None;
        }
        held_by_hook(migration.head.no, losses & migration.guarded()?)
    }
}
