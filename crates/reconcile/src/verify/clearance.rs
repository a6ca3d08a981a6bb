//! Reads the other hubs before a device loses its own, and lets [`Evidence::clearance`] decide.
//!
//! DPS knows nothing of a device that was carried to another hub by hand, and shows a registration late.
//!
//! [`Evidence::clearance`]: berth_core::reconcile::Evidence::clearance

use std::collections::BTreeMap;
use std::time::Duration;

use berth_core::Hub;
use berth_core::reconcile::{Clearance, Drift, DriftClass, DriftSide, HubFact, Source};
use futures_util::future::join_all;

use super::Verifier;
use super::check::Check;
use super::device::VERIFY_WAIT_MAX;
use super::hub_search::{HUB_WAIT_MAX, postponed, unread_hub};
use crate::azure::gate::Priority;
use crate::ids::DeviceQuery;
use crate::node::budget::ReportRank;
use crate::node::directory::directory_side;
use crate::outcome::{QueryError, QueryResult};
use crate::term::drift::list::DriftAspect;

/// A check that has already waited for a silent scope must still answer within [`VERIFY_WAIT_MAX`].
const HUB_WAIT_MIN: Duration = Duration::from_millis(400);

impl Verifier {
    /// Returns the hub at which the device uses an identity. Fails if the retirement is postponed.
    pub(super) async fn find_identity_in_use<'q>(
        &self,
        query: &'q DeviceQuery,
        check: &mut Check,
    ) -> QueryResult<Option<&'q Hub>> {
        let DeviceQuery { device, mapping, snapshot, .. } = query;
        let topology = snapshot.topology();
        let others =
            topology.hubs().filter(|hub| mapping.hub != Some(hub.no) && !self.is_exempt(topology, hub));
        let others = Vec::from_iter(others.map(|hub| hub.no));
        if query.trigger.is_unattended() {
            for hub in self.term.absences.unlisted(device, mapping.epoch) {
                check.evidence.add_hub(hub, Source::Listing, HubFact::Lacks);
            }
        }
        let unread = others.iter().filter(|hub| check.evidence.hub(**hub).is_none());
        let unread = Vec::from_iter(unread.filter_map(|hub| topology.hub(*hub)));
        let elapsed = Duration::from_millis(self.term.clock.now_ms().saturating_sub(check.started_ms));
        let wait = VERIFY_WAIT_MAX.saturating_sub(elapsed + HUB_WAIT_MIN).clamp(HUB_WAIT_MIN, HUB_WAIT_MAX);
        let priority = Priority::Report(ReportRank::Last);
        let reads = unread.iter().map(|hub| self.read_twin_within(hub, device, priority, wait));
        let results = join_all(reads).await;
        let mut failures = BTreeMap::new();
        for (hub, result) in unread.into_iter().zip(results) {
            check.evidence.add_hub(hub.no, Source::Twin, *result.as_ref().unwrap_or(&HubFact::Failed));
            failures.extend(result.err().map(|error| (hub.no, unread_hub(hub, error))));
        }
        match check.evidence.clearance(mapping, &others) {
            Clearance::InUse(hub) => Ok(topology.hub(hub)),
            Clearance::Postponed(no) => {
                let hub = topology.hub(no).ok_or_else(QueryError::superseded)?;
                // The wait can last as long as the outage, so the operator must be able to see it.
                let ours = directory_side(snapshot, mapping);
                let drift = Drift { class: DriftClass::Missing, ours, theirs: DriftSide::default() };
                self.term.drifts.record(device, DriftAspect::Main, &drift, mapping.scope);
                let earlier = || unread_hub(hub, QueryError::temporary("it has not answered"));
                Err(postponed(failures.remove(&no).unwrap_or_else(earlier)))
            }
            // Berth's own budget is no outage. It returns within seconds, and the hub may have the device.
            Clearance::Granted => {
                failures.into_values().find(|error| error.cause.is_budget_spent()).map_or(Ok(None), Err)
            }
        }
    }

    /// Lists an identity in use, so that apps get temporary answers, and no later check needs to search for it.
    pub(super) fn list_identity_in_use(&self, query: &DeviceQuery, hub: &Hub) {
        let DeviceQuery { device, mapping, snapshot, .. } = query;
        let theirs = DriftSide { hub: Some(hub.name.clone()), status: None };
        let drift = Drift { class: DriftClass::Pending, ours: directory_side(snapshot, mapping), theirs };
        let aspect = DriftAspect::StrayIdentity(hub.no);
        self.term.drifts.record(device, aspect, &drift, mapping.scope);
        self.term.drifts.set_connected(device, aspect, false);
    }
}
