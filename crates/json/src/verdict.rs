//! Finds a migration among the leader's verdicts about the fleet.

use berth_proto::v1;

use crate::risk::Risk;

pub(crate) fn blocker(observed: &v1::GetObservationsResponse, name: &str) -> Option<Risk> {
    find(observed, name)?.blocker.as_ref().map(Risk::new)
}

pub(crate) fn is_stalled(observed: &v1::GetObservationsResponse, name: &str) -> bool {
    find(observed, name).is_some_and(|verdict| verdict.stalled)
}

fn find<'a>(observed: &'a v1::GetObservationsResponse, name: &str) -> Option<&'a v1::MigrationVerdict> {
    observed.verdicts.iter().find(|verdict| verdict.migration == name)
}
