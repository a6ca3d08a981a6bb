//! The crate's entry point. It starts the leader's tasks, and answers the node's questions about them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_core::hop::Health;
use berth_core::member_check::{GROUP_ELSEWHERE, Hindrance, LOCKED_OUT};
use berth_core::migration::{Migration, Phase};
use berth_core::risk::{Risk, RiskKind, RiskKinds};
use berth_core::{DeviceId, Epoch, HubName, HubNo, MigrationNo, ScopeName};
use berth_edge::audit::AuditLog;
use berth_edge::tasks::Task;
use berth_proto::{internal as peer, v1};
use berth_reconcile::{Doctor, Leader, QueryResult, Reconciler};
use berth_store::machine::Snapshot;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::arrivals::stragglers::{StragglerChecks, devices_elsewhere};
use crate::arrivals::without_dps::{follow_members, still_at_target, unseen_moves};
use crate::driver::Driver;
use crate::groups::pointing;
use crate::member::hubs::{awaited_hubs, returned_hubs, source_finding};
use crate::moves::Moves;
use crate::omitted::latecomers::latecomers;
use crate::omitted::left_behind::left_behind;
use crate::revoked::WithoutRevoked;
use crate::split_groups;
use crate::status::arrivals::ArrivalHistory;
use crate::status::idle_rollback::ROLLBACK_IDLE_AFTER;
use crate::survey::survey_move;
use crate::traffic::TrafficSwitcher;
use crate::traffic::arm::ArmClient;
use crate::verdict::Verdict;
use crate::worker::move_members;

pub struct Migrator {
    reconciler: Reconciler,
    doctor: Arc<Doctor>,
    /// The parts of the latest term in which this node has led.
    latest: Mutex<Arc<Moves>>,
}

/// The problems that only the leader knows.
#[derive(Default)]
pub struct MoveProblems {
    /// The devices that DPS has on another hub than lookups return, and that no migration counts.
    pub devices_elsewhere: Vec<DeviceId>,
    /// Each hub at which a disconnect may have left devices disabled, with the cause.
    pub disabled_at: Vec<(HubNo, String)>,
    /// The hubs that are down, each with a migration that waits for it.
    pub awaited_hubs: BTreeMap<HubName, (Health, MigrationNo)>,
    /// The hubs that are down, each with the number of its devices.
    pub outages: Vec<(HubName, Health, u64)>,
    /// The hubs that are down, each with the evacuation that has emptied it.
    pub evacuated_hubs: Vec<(HubName, MigrationNo)>,
    /// The lost hubs that answer again, each with its evacuation and the way back to it.
    pub returned_hubs: Vec<(HubName, MigrationNo, String)>,
    /// The lost hubs that answer but leave a revoked device enabled, each with that device and the cause.
    pub open_revocations: BTreeMap<HubName, (DeviceId, String)>,
    /// The hubs that have lost most of their identities, each with the number of those.
    pub lost_identities: Vec<(HubName, u64)>,
    pub retired_devices: Vec<v1::RetiredDevices>,
    /// The hubs at which the configured credential does not work.
    pub refusing_hubs: Vec<HubName>,
    /// The scopes whose DPS instances are down. The flag is true if the cause is the credential.
    pub failing_scopes: Vec<(ScopeName, bool)>,
}

impl Migrator {
    pub fn new(reconciler: Reconciler, doctor: Arc<Doctor>) -> Arc<Self> {
        Arc::new(Self {
            latest: Mutex::new(Moves::new(reconciler.without_term(), &doctor)),
            reconciler,
            doctor,
        })
    }

    /// Returns the tasks that every node runs. They never end, and work while the node leads.
    ///
    /// `arm` is `None` if no credential is configured. `traffic_margin` is the wait after a Traffic Manager's DNS TTL.
    pub fn tasks(
        self: &Arc<Self>,
        arm: Option<ArmClient>,
        traffic_margin: Duration,
        audit: AuditLog,
    ) -> [(&'static str, Task); 13] {
        let arm = arm.map(Arc::new);
        let switch_traffic = move |moves: Arc<Moves>| {
            TrafficSwitcher::new(Arc::clone(&moves.leader.term), arm.clone(), audit.clone()).run()
        };
        [
            ("migration-driver", self.task(move |moves| Driver::new(moves, traffic_margin).run())),
            ("migration-workers", self.task(move_members)),
            ("moves-without-dps", self.task(|moves| follow_members(Arc::clone(&moves.leader)))),
            ("traffic", self.task(switch_traffic)),
            ("disconnects", self.task(async |moves| moves.disconnects.release_abandoned().await)),
            (
                "stragglers",
                self.task(|moves| StragglerChecks::new(&moves.leader, Arc::clone(&moves.uninstructed)).run()),
            ),
            ("uninstructed-arrivals", self.task(async |moves| moves.uninstructed.run().await)),
            ("blocked-migrations", self.task(async |moves| moves.count_blocked().await)),
            ("migration-surveys", self.task(Moves::run_surveys)),
            ("revoked-members", self.task(async |moves| moves.revoked.run().await)),
            ("left-twins", self.task(|moves| Arc::clone(&moves.twins).run())),
            ("canaries", self.task(async |moves| moves.canaries.run().await)),
            (
                "split-groups",
                self.task(async |moves| split_groups::watch(&moves.leader.term, &moves.groups).await),
            ),
        ]
    }

    /// Finds the risks of a planned move. Only the leader calls Azure. A follower finds what the directory shows.
    pub fn survey(&self, request: peer::SurveyMove) -> BoxFuture<'_, peer::MoveSurveyed> {
        let moves = self.moves_or_blank();
        Box::pin(async move { survey_move(&moves, request).await })
    }

    /// Returns the outage that keeps a cut-over from switching its next wave, unless `accepts` has its kind.
    pub fn switch_obstacle(&self, no: MigrationNo, accepts: RiskKinds) -> BoxFuture<'_, Option<Risk>> {
        Box::pin(async move { self.moves()?.switch_obstacle(no, accepts).await })
    }

    /// Returns the reason why each member has not settled, if this node leads and knows one.
    pub fn blocked_reasons(&self, members: &[(DeviceId, Epoch)]) -> Vec<Option<Hindrance>> {
        let Some(moves) = self.moves() else { return vec![None; members.len()] };
        let snapshot = self.reconciler.directory.newest();
        let mut withheld = BTreeMap::new();
        let reason = |(device, epoch): &(DeviceId, Epoch)| {
            let reason = moves.reason(device, *epoch)?;
            // The last check of a straggler is outdated.
            if reason != LOCKED_OUT && snapshot.device(device).ok()??.member.is_none() {
                return None;
            }
            if reason.kind != GROUP_ELSEWHERE.kind {
                return Some(reason);
            }
            let no = snapshot.device(device).ok()??.member?.migration;
            let risk = withheld.entry(no).or_insert_with(|| moves.withheld(no));
            Some(risk.as_ref().map_or(reason, |risk| GROUP_ELSEWHERE.because(&risk.text)))
        };
        members.iter().map(reason).collect()
    }

    /// Returns true if the migration is in an immediate rollback that waits only for its devices.
    pub fn is_rollback_idle(&self, no: MigrationNo) -> bool {
        self.moves().is_some_and(|moves| {
            moves.rollbacks.is_idle(no, ROLLBACK_IDLE_AFTER) && moves.holds.of(no).by_kind.is_empty()
        })
    }

    /// Takes the revoked members out of a migration's counts. Returns `None` on a follower.
    pub fn without_revoked<'m>(
        &self,
        snapshot: &Snapshot,
        migration: &'m Migration,
    ) -> Option<WithoutRevoked<'m>> {
        let revoked = &self.moves()?.revoked;
        revoked.note_question(migration.head.no);
        Some(revoked.omit(snapshot, migration))
    }

    /// Counts the pending members that are revoked, after a new read of their enrollments. A follower finds none.
    pub fn recount_revoked(&self, no: MigrationNo) -> BoxFuture<'_, u64> {
        Box::pin(async move {
            let Some(moves) = self.moves() else { return 0 };
            moves.revoked.recount(no).await
        })
    }

    /// Counts the revoked devices that the stored counts have as unreachable. A follower knows none.
    pub fn revoked_unreachable(&self) -> Vec<peer::RevokedCount> {
        let Some(moves) = self.moves() else { return Vec::new() };
        let snapshot = self.reconciler.directory.newest();
        let counts = snapshot.migrations().iter().filter_map(|stored| {
            let awaited = moves.revoked.omit(&snapshot, stored).migration;
            let devices = stored.unreachable(snapshot.topology()) - awaited.unreachable(snapshot.topology());
            (devices > 0).then_some(peer::RevokedCount { migration: stored.head.no.0, devices })
        });
        counts.collect()
    }

    pub fn arrivals(&self, no: MigrationNo) -> Option<ArrivalHistory> {
        self.moves()?.arrivals.of(no)
    }

    pub fn awaited_quota(&self, no: MigrationNo) -> Option<v1::AwaitedQuota> {
        self.moves()?.quota_waits.awaited(no)
    }

    /// Returns what the leader has found out about a migration, beyond its members' reasons.
    pub async fn findings(&self, snapshot: &Snapshot, migration: &Migration) -> Vec<Risk> {
        let Some(moves) = self.moves() else { return Vec::new() };
        let mut findings = Vec::from_iter(source_finding(&moves.leader, snapshot, migration.head.no));
        findings.extend(moves.twins.findings(snapshot, migration.head.no));
        findings.extend(left_behind(&moves.leader, snapshot, migration).await);
        findings.extend(moves.leader.verifier.held_write_findings(migration.head.no).await);
        let term = &moves.leader.term;
        findings.extend(still_at_target(term, snapshot, migration));
        findings.extend(unseen_moves(term, migration));
        findings.extend(latecomers(snapshot, migration, self.reconciler.clock.now_ms()).await);
        findings.extend(pointing::reminder(snapshot.topology(), migration));
        findings.extend(split_groups::of_retired_members(term, &moves.groups, migration).await);
        if migration.is_completing_retired() {
            let text = format!(
                "the migration ends when its retired devices are redirected; if DPS stays unavailable, `berth migrate complete {}` gives them up",
                migration.head.no
            );
            findings.push(Risk::new(RiskKind::NotChecked, text));
        }
        if moves.uninstructed.holds(snapshot, migration) && migration.head.phase == Phase::RollingBack {
            let text = format!(
                "the rollback ends when DPS has shown that no other member is at the target; if DPS stays unavailable, run `berth migrate complete {}`",
                migration.head.no
            );
            findings.push(Risk::new(RiskKind::NotChecked, text));
        }
        findings
    }

    /// Returns the lost source of a migration if it answers again, with the way back to it.
    pub fn returned_source(&self, snapshot: &Snapshot, no: MigrationNo) -> Option<(HubName, String)> {
        let mut returned = returned_hubs(&self.moves()?.leader, snapshot).into_iter();
        returned.find(|(_, of, _)| *of == no).map(|(hub, _, way_back)| (hub, way_back))
    }

    /// Returns what Berth could no longer look after if it forgot a migration, apart from the `accepted` kinds.
    pub async fn losses_of_forgetting(&self, no: MigrationNo, accepted: RiskKinds) -> QueryResult<Vec<Risk>> {
        self.moves_or_blank().twins.losses_of_forgetting(no, accepted).await
    }

    /// Finds a revoked one of `devices` whose identity at a lost hub Berth has yet to disable, with its evacuation.
    pub async fn open_revocation(
        &self,
        snapshot: &Snapshot,
        devices: &[&DeviceId],
    ) -> QueryResult<Option<(DeviceId, HubName, MigrationNo)>> {
        self.moves_or_blank().twins.open_revocation(snapshot, devices).await
    }

    /// Returns a warning for each enrollment group that has devices on hubs that it excludes.
    pub async fn group_warnings(&self) -> Vec<Risk> {
        let Some(moves) = self.moves() else { return Vec::new() };
        split_groups::warnings(&moves.leader.term, &moves.groups).await
    }

    /// Names the groups that keep a balance from its goal. A follower knows none.
    pub fn split_groups(&self, request: peer::FindSplitGroups) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async move {
            let Some(moves) = self.moves() else { return Vec::new() };
            split_groups::of_balance(&moves.leader.term, &moves.groups, &request).await
        })
    }

    /// Says whether a migration is blocked. Only the leader knows.
    pub fn verdict<'a>(&'a self, snapshot: &'a Snapshot, migration: &'a Migration) -> BoxFuture<'a, Verdict> {
        Box::pin(async move {
            let Some(moves) = self.moves() else { return Verdict::default() };
            moves.verdict(snapshot, migration).await
        })
    }

    /// Names the groups that a migration waits for.
    pub async fn group_blocker(&self, snapshot: &Snapshot, migration: &Migration) -> Option<Risk> {
        self.moves()?.group_blocker(snapshot, migration).await
    }

    /// Counts the canaries that have arrived, and those that have connected.
    pub fn canaries(&self, snapshot: &Snapshot, migration: &Migration) -> (u32, u32) {
        let counts = self.moves().map(|moves| moves.canaries.counts(snapshot, migration)).unwrap_or_default();
        let arrived = counts.values().map(|count| count.arrived).sum();
        let connected = counts.values().map(|count| count.connected).sum();
        (arrived, connected)
    }

    pub fn problems(&self) -> MoveProblems {
        let Some(moves) = self.moves() else { return MoveProblems::default() };
        MoveProblems {
            devices_elsewhere: devices_elsewhere(&moves.leader.term),
            disabled_at: moves.disconnects.problems(),
            awaited_hubs: awaited_hubs(&moves.leader),
            outages: moves.leader.outages.list(),
            evacuated_hubs: moves.leader.outages.evacuated(),
            returned_hubs: returned_hubs(&moves.leader, &self.reconciler.directory.newest()),
            open_revocations: moves.twins.open_revocations(),
            lost_identities: moves.leader.outages.lost_identities.list(),
            retired_devices: moves.leader.outages.lost_identities.retired_devices().unwrap_or_default(),
            refusing_hubs: moves.leader.outages.refusing_hubs(),
            failing_scopes: moves.leader.outages.failing_scopes(),
        }
    }

    /// Updates the gauges of both crates. A follower lacks the unreachable devices that only the drift list shows.
    pub fn sample_metrics(&self) {
        let snapshot = self.reconciler.directory.newest();
        let counted: u64 =
            snapshot.migrations().iter().map(|migration| migration.unreachable(snapshot.topology())).sum();
        let revoked: u64 = self.revoked_unreachable().iter().map(|count| count.devices).sum();
        let term = self.reconciler.term();
        let elsewhere = term.as_ref().map_or(0, |term| devices_elsewhere(term).len());
        let disabled = term.map_or(0, |term| term.azure.markers.count());
        self.reconciler
            .metrics
            .set_devices(counted.saturating_sub(revoked) + elsewhere as u64, disabled as u64);
        let blocked = self.moves().map_or(0, |moves| *moves.blocked_count.lock());
        self.reconciler.metrics.set_blocked_migrations(blocked);
        self.reconciler.sample_metrics();
    }

    /// Ends all disconnects, and gives their releases a moment to finish.
    pub async fn release_before_shutdown(&self) {
        if let Some(moves) = self.moves() {
            moves.disconnects.release_before_shutdown().await;
        }
    }

    fn task<F: Future + Send>(
        self: &Arc<Self>,
        run: impl Fn(Arc<Moves>) -> F + Send + Sync + 'static,
    ) -> Task {
        Task::restartable((Arc::clone(self), Arc::new(run)), async |(migrator, run)| {
            migrator.reconciler.while_leading(|leader| run(migrator.moves_of(leader)).map(drop)).await;
        })
    }

    /// Returns `None` on a follower.
    fn moves(&self) -> Option<Arc<Moves>> {
        Some(self.moves_of(self.reconciler.leader()?))
    }

    fn moves_or_blank(&self) -> Arc<Moves> {
        self.moves().unwrap_or_else(|| Moves::new(self.reconciler.without_term(), &self.doctor))
    }

    fn moves_of(&self, leader: Arc<Leader>) -> Arc<Moves> {
        let mut latest = self.latest.lock();
        if latest.leader.term.number() < leader.term.number() {
            *latest = Moves::new(leader, &self.doctor);
        }
        Arc::clone(&latest)
    }
}
