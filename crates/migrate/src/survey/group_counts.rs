//! Finds the members of a planned move in a census.

use berth_core::Hub;

use super::MoveSurvey;
use crate::groups::counts::{Census, Class, count_devices};

impl MoveSurvey<'_> {
    /// A plan knows its members if they are staged, sampled, or all devices of a hub.
    pub(super) async fn take_census(&self) -> Census {
        let sample = self.request.sample.iter().map(|member| member.device_id.clone()).collect();
        let mut census = count_devices(self.term, &self.snapshot, sample).await;
        for (class, ..) in &mut census {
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
                census
                    .iter()
                    .filter(|(class, ..)| class.hub == origin.no && is_counted(class))
                    .map(|(_, count, _)| count)
                    .sum()
            };
            let takes_all = moved >= count(|_| true);
            let takes_free = moved >= count(|class| class.is_member || class.is_free);
            for (class, ..) in census.iter_mut().filter(|(class, ..)| class.hub == origin.no) {
                class.is_member |= takes_all || (takes_free && class.is_free);
            }
        }
        census
    }
}

/// Returns true if the move takes all devices that it can take from `hub`.
pub(super) fn is_emptied(hub: &Hub, census: &Census) -> bool {
    census.iter().all(|(class, ..)| class.hub != hub.no || class.is_member || !class.is_free)
}
