//! Keeps a member at its hub if the move would harm it. A device can register before its migration has checked it.

use std::time::Duration;

use berth_core::allocation::AllocationRequest;
use berth_core::doubt::Doubt;
use berth_core::hop::{Hop, OldTwin, Record};
use berth_core::migration::{Phase, TwinFate};
use berth_core::risk::{RiskKind, RiskKinds};
use berth_core::{DeviceId, Hub, HubName, HubNo};
use berth_store::machine::Snapshot;
use futures_util::{FutureExt as _, TryFutureExt as _};
use tokio::time::{Instant, timeout_at};

use super::allocate::Allocator;
use crate::node::left_twins::left_twin;
use crate::outcome::QueryResult;
use crate::probes::hub_health::{HubHealth, ReadRules};

/// Time limit for all reads of one call at the hubs. DPS and the device wait for the hook's response.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// For these kinds, the hook trusts the leader's check. The others come with the twin at the origin, at no cost.
const CHECKED_ONCE: RiskKinds =
    RiskKinds::of(&[RiskKind::TwinOverwritten, RiskKind::Modules, RiskKind::NotChecked]);

/// The state of one call's reads at the hubs.
pub(super) struct Reads {
    deadline: Instant,
    /// This call has checked the member, and has then instructed it.
    pub(super) has_instructed: bool,
}

impl Reads {
    pub(super) fn start() -> Self {
        Self { deadline: Instant::now() + READ_TIMEOUT, has_instructed: false }
    }
}

/// Returns the hub at which a device must register, if it is a member of a migration.
pub(super) fn member_destination(snapshot: &Snapshot, device: &DeviceId) -> Option<HubNo> {
    let mapping = snapshot.device(device).ok()?.filter(|mapping| mapping.member.is_some())?;
    snapshot.migrations().hub_to_register_at(&mapping)
}

pub(super) fn holds_messages(snapshot: &Snapshot, device: &DeviceId) -> bool {
    let mapping = snapshot.device(device).ok().flatten();
    mapping.is_some_and(|mapping| Doubt::of_messages(snapshot.migrations(), &mapping).is_some())
}

impl Allocator {
    /// Returns the current hub of a member that must not move now.
    pub(super) async fn held_at(
        &self,
        snapshot: &Snapshot,
        device: &DeviceId,
        destination: HubNo,
        request: &AllocationRequest,
        reads: &Reads,
    ) -> Option<HubName> {
        let topology = snapshot.topology();
        let mapping = snapshot.device(device).ok()??;
        let member = mapping.member?;
        let migration = snapshot.migrations().get(member.migration)?;
        let is_rollback = migration.head.phase == Phase::RollingBack;
        // Before its wave and during a pause, a member is only sent to its mapped hub. Any other device is too.
        let is_moving = destination == if is_rollback { member.source } else { member.target };
        let guarded = if is_moving { migration.guarded() } else { None };
        let (origin, record) = match &request.current_hub {
            Some(name) => (topology.resolve_hub(name)?, Record::Origin),
            // Without a record, DPS would not carry the twin of an imported device. A registration at its source creates one.
            None if !is_rollback && guarded?.has(RiskKind::TwinNotCarried) => {
                (topology.hub(member.source)?, Record::Absent)
            }
            None => return None,
        };
        if origin.no == destination
            || !request.linked_hubs.iter().any(|offered| offered.same_hub(&origin.name))
        {
            return None;
        }
        let leader = self.reconciler.leader()?;
        let health = &leader.health;
        let mut hop = Hop {
            record,
            switches_first: mapping.hub == Some(destination),
            deletes_record: health.is_lost(snapshot, origin, Some(migration)),
            ..Hop::default()
        };
        hop.enrollment.policy.resets_twin = request.resets_twin;
        hop.destination.health = health.of(topology, destination);
        let left = left_twin(snapshot, device, destination).ok().flatten();
        let old_twin =
            match left.filter(|_| guarded.is_some() && record == Record::Origin).map(|left| left.fate) {
                Some(TwinFate::Restored) => OldTwin::Safe,
                // The leader is about to restore the twin, so accepting the loss of other twins must not release this member.
                Some(TwinFate::Waits) if health.is_readable(origin.no) && health.is_readable(destination) => {
                    return Some(origin.name.clone());
                }
                _ => OldTwin::Unprotected,
            };
        let is_checked = member.is_instructed && !is_rollback;
        let trusted = match (is_checked, reads.has_instructed) {
            (false, _) => RiskKinds::NONE,
            // No one else has read the queue since the instruction, so this read must succeed.
            (true, true) => CHECKED_ONCE - RiskKind::NotChecked.into(),
            (true, false) => CHECKED_ONCE,
        };
        let visit = Visit { old_twin, health, device, origin, destination, trusted, guarded };
        let is_held = match timeout_at(reads.deadline, visit.awaited(&mut hop)).await {
            Ok(Ok(awaited)) => {
                let now_ms = leader.term.clock.now_ms();
                let mut holds = leader.term.hook_holds.lock();
                if is_checked {
                    holds.set_instructed(device, mapping.epoch, awaited, now_ms);
                } else {
                    holds.set_waiting(device, awaited, now_ms);
                }
                !awaited.is_empty()
            }
            Ok(Err(error)) if error.cause.is_closed_hub() => true,
            // The budgets are often spent during a move. The member stays until its own check has read it.
            _ if guarded.is_some() => visit.waits_if_unread() && hop.can_lose(),
            _ => {
                snapshot.migrations().awaits_instruction(&mapping) && health.requires_registry(device, origin)
            }
        };
        (is_held || hop.is_held()).then(|| origin.name.clone())
    }
}

/// One registration of a member.
struct Visit<'a> {
    health: &'a HubHealth,
    device: &'a DeviceId,
    origin: &'a Hub,
    destination: HubNo,
    old_twin: OldTwin,
    /// The kinds that an earlier check has ruled out.
    trusted: RiskKinds,
    /// See [`berth_core::migration::Migration::guarded`].
    guarded: Option<RiskKinds>,
}

impl Visit<'_> {
    /// Adds the hubs' facts to `hop`. Returns the risks for which the member stays.
    async fn awaited(&self, hop: &mut Hop) -> QueryResult<RiskKinds> {
        let guarded = self.guarded.unwrap_or_default();
        // A hub that closes after the check could hide a revocation, so it holds the member unless that is accepted.
        let relies_on_check = (guarded & self.trusted).has(RiskKind::NotChecked);
        let rules = ReadRules {
            confirms_absence: hop.record == Record::Origin,
            needs_consent: self.guarded.is_some() && !relies_on_check,
        };
        let guarded = guarded - self.trusted;
        // A revocation at the origin must reach `hop` even if the destination does not answer in time.
        let origin = self.health.read_member(self.device, self.origin.no, rules);
        let origin = origin.inspect_ok(|origin| hop.origin = origin.end);
        let destination = self.health.read_destination(self.device, self.destination, guarded);
        // One after the other, two slow hubs would use up the time limit, and healthy members would stay.
        let (origin, destination) = tokio::try_join!(origin, destination.map(Ok))?;
        if !hop.can_lose() {
            return Ok(RiskKinds::NONE);
        }
        let hubs = (self.origin.no, self.destination);
        let readings =
            self.health.read_losses(self.device, hubs, (origin, destination?), guarded, Vec::new).await?;
        readings.add_to(hop);
        hop.old_twin = self.old_twin;
        Ok(hop.awaited(guarded, readings.unread.is_some()))
    }

    fn waits_if_unread(&self) -> bool {
        self.guarded.is_some_and(|kinds| (kinds - self.trusted).has(RiskKind::NotChecked))
    }
}
