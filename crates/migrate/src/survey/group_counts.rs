//! Finds the members of a planned move in the group counts.

use berth_core::Hub;

use super::MoveSurvey;
use crate::groups::counts::{Class, GroupCounts, count_devices};

impl MoveSurvey<'_> {
    /// A plan knows its members if they are staged, sampled, or all devices of a hub.
    pub(super) async fn count_groups(&self) -> GroupCounts {
        let sample = self.request.sample.iter().map(|member| member.device_id.clone()).collect();
        let mut group_counts = count_devices(self.term, &self.snapshot, sample).await;
        for (class, ..) in &mut group_counts {
            class.is_member |= class.moved_by.is_some_and(|(no, _)| no.0 == self.request.migration);
        }
        for origin in self.hubs(self.request.pairs.iter().map(|pair| &pair.from)) {
            let moved: u64 = self
                .request
                .pairs
                .iter()
                .filter(|pair| pair.from == origin.name.as_str())
                .map(|pair| pair.devices)
                .sum();
            let count = |is_counted: fn(&Class) -> bool| -> u64 {
                group_counts
                    .iter()
                    .filter(|(class, ..)| class.hub == origin.no && is_counted(class))
                    .map(|(_, count, _)| count)
                    .sum()
            };
            let takes_all = moved >= count(|_| true);
            let takes_free = moved >= count(|class| class.is_member || class.is_free);
            for (class, ..) in group_counts.iter_mut().filter(|(class, ..)| class.hub == origin.no) {
                class.is_member |= takes_all || (takes_free && class.is_free);
            }
        }
        group_counts
    }
}

/// Returns true if the move takes all devices that it can take from `hub`.
pub(super) fn is_emptied(hub: &Hub, group_counts: &GroupCounts) -> bool {
    group_counts.iter().all(|(class, ..)| class.hub != hub.no || class.is_member || !class.is_free)
}
