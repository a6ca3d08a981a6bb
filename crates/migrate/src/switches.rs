//! Keeps a cut-over from switching a wave while its target or DPS is down. Its devices would be unreachable meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_core::migration::Migration;
use berth_core::risk::{Risk, RiskKinds};
use berth_core::{HubNo, MigrationNo, Revision};
use berth_proto::{internal as peer, v1};
use berth_reconcile::has_dps;
use berth_store::machine::Snapshot;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::members::member_rows;
use crate::moves::Moves;
use crate::survey::survey_outages;

/// An automatic cut-over checks again after this time. DPS bills each check.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// A passed check is valid for this long.
const PASS_TTL: Duration = Duration::from_secs(5);

/// The checks of the automatic cut-overs whose next wave is due.
#[derive(Default)]
pub struct Switches {
    checks: Mutex<BTreeMap<MigrationNo, Check>>,
    /// Wakes the driver when a check has ended.
    pub has_checked: Notify,
}

struct Check {
    /// The revision of the migration's last history entry. A wave, a pause or new consent needs a new check.
    revision: Revision,
    /// The result of the last check that has ended.
    obstacle: Option<Option<Risk>>,
    /// The monotonic time at which the next check is due.
    due: Duration,
}

impl Switches {
    pub fn blocker(&self, migration: &Migration) -> Option<Risk> {
        let checks = self.checks.lock();
        let check =
            checks.get(&migration.head.no).filter(|check| check.revision == migration.last_revision())?;
        let mut risk = check.obstacle.clone()??;
        risk.text += &format!("; to switch it anyway, run {}", migration.accept_advice(risk.accept));
        Some(risk)
    }
}

impl Moves {
    /// Returns true if the driver may release the next wave. It never waits, so that a hub that hangs delays no other move.
    pub fn may_switch(self: &Arc<Self>, migration: &Migration) -> bool {
        if migration.guarded_outages().is_empty() {
            return true;
        }
        let term = &self.leader.term;
        let no = migration.head.no;
        let revision = migration.last_revision();
        let now = term.clock.monotonic();
        let mut checks = self.switches.checks.lock();
        checks.retain(|other, check| {
            now < check.due + RETRY_DELAY && (*other != no || check.revision == revision)
        });
        let check = checks.entry(no).or_insert(Check { revision, obstacle: None, due: now });
        if now < check.due {
            return check.obstacle == Some(None);
        }
        check.due = now + RETRY_DELAY;
        check.obstacle.take_if(|obstacle| obstacle.is_none());
        let moves = Arc::clone(self);
        term.spawn("switch-check", async move {
            let obstacle = moves.switch_obstacle(no, RiskKinds::NONE).await;
            if let Some(check) = moves.switches.checks.lock().get_mut(&no)
                && check.revision == revision
            {
                let ttl = if obstacle.is_some() { RETRY_DELAY } else { PASS_TTL };
                check.due = moves.leader.term.clock.monotonic() + ttl;
                check.obstacle = Some(obstacle);
            }
            moves.switches.has_checked.notify_one();
        });
        false
    }

    /// Asks Azure whether the next wave can switch. `accepts` has the kinds that its release would accept.
    pub async fn switch_obstacle(&self, no: MigrationNo, accepts: RiskKinds) -> Option<Risk> {
        let snapshot = self.leader.term.directory.newest();
        let migration = snapshot.migrations().get(no)?;
        let guarded = migration.guarded_outages() - accepts;
        if guarded.is_empty() {
            return None;
        }
        let request = next_wave(&snapshot, migration).await?;
        let mut risks = survey_outages(self, request).await;
        risks.retain(|risk| guarded.has(risk.kind));
        let causes = Vec::from_iter(risks.iter().map(|risk| format!("{}: {}", risk.kind.name(), risk.text)));
        let text =
            format!("wave {} does not switch because of {}", migration.head.released, causes.join("; "));
        let accept = risks.iter().map(|risk| risk.kind).collect();
        Some(Risk { accept, ..Risk::new(risks.first()?.kind, text) })
    }
}

/// Returns the hubs of the next wave, and one member for each of its scopes. Another stamp's DPS must not hold the wave.
async fn next_wave(snapshot: &Snapshot, migration: &Migration) -> Option<peer::SurveyMove> {
    let topology = snapshot.topology();
    let head = &migration.head;
    let name = |no: HubNo| topology.hub(no).map(|hub| hub.name.to_string()).unwrap_or_default();
    let mut request = peer::SurveyMove { switches_first: true, ..Default::default() };
    let mut unseen = BTreeSet::new();
    for ((source, target), counts) in &migration.waves.get(usize::from(head.released))?.pairs {
        let devices = counts.active.total();
        if devices > 0 {
            request.pairs.push(v1::PlannedPair { from: name(*source), to: name(*target), devices });
            let linked =
                topology.scopes().filter(|scope| scope.has_dps() && scope.linked_hubs.contains(target));
            unseen.extend(linked.map(|scope| scope.no));
        }
    }
    for chunk in 0..head.chunks {
        if unseen.is_empty() {
            break;
        }
        for row in member_rows(snapshot, head.no, chunk, 0).flatten() {
            if row.member.wave.0 == head.released
                && !row.member.is_retired
                && let Some(scope) = row.mapping.scope
                && unseen.contains(&scope)
                && has_dps(snapshot, &row.device, &row.mapping)
            {
                unseen.remove(&scope);
                request.sample.push(peer::SampledMember {
                    device_id: row.device.to_string(),
                    from: name(row.member.source),
                    to: name(row.member.target),
                });
            }
        }
        tokio::task::yield_now().await;
    }
    Some(request)
}
