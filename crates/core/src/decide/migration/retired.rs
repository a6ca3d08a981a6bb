//! The events and outcomes of retired members.

use super::StepContext;
use crate::migration::{Member, MemberOutcome, Phase};
use crate::{HubNo, Mapping, MemberEvent, Origin, View};

impl<V: View> StepContext<'_, V> {
    /// Returns the mapping after the event that ends a retired member's check, or `None` for any other event.
    ///
    /// The stored hub follows the enrollment. The status and the evidence stay, so the device remains retired.
    pub(super) fn redirect_retired(&self, before: &Mapping, event: MemberEvent) -> Option<Mapping> {
        let mut member = before.member.filter(|member| member.is_retired)?;
        let is_rolling_back = self.phase() == Phase::RollingBack;
        let is_released = member.wave.0 < self.migration.head.released;
        let hub = match event {
            MemberEvent::Settled if is_released && !is_rolling_back => member.target,
            MemberEvent::Uninstructed if is_rolling_back => member.source,
            _ => return None,
        };
        member.is_settled = !is_rolling_back;
        member.is_instructed &= !is_rolling_back;
        let mut after = Mapping { member: Some(member), hub: Some(hub), ..before.clone() };
        if after.hub != before.hub {
            after.origin = if is_rolling_back { member.source_origin } else { Origin::Migrated };
            after.epoch = after.epoch.next();
            after.revision = self.revision;
        }
        (after != *before).then_some(after)
    }

    /// Returns the outcome of a retired member that is mapped to `hub`.
    pub(super) fn retired_outcome(&self, member: &Member, hub: HubNo) -> MemberOutcome {
        let is_undone = self.phase().is_undone();
        let is_checked =
            if is_undone { hub == member.source && !member.is_instructed } else { member.is_settled };
        if !is_checked {
            // The leader checks the enrollment of a removed member, and lists its drift.
            MemberOutcome::Removed
        } else if is_undone || member.is_instructed {
            MemberOutcome::Retired
        } else {
            MemberOutcome::RetiredSkipped
        }
    }
}
