//! What a plan was judged by, as a number: a migration is not written down as planned where that has changed since.

use std::collections::BTreeSet;
use std::fmt::Write;

use berth_core::migration::{MigrationSpec, Population};
use berth_core::{Hub, StampNo, View};
use berth_proto::PlanToken;
use berth_proto::disk::REASON_BYTES_MAX;
use berth_proto::error::ApiError;
use berth_store::machine::{Question, Snapshot};
use xxhash_rust::xxh3::xxh3_64;

use crate::directory::data_loss;
use crate::rpc::Api;

/// What a plan for `spec` is judged by at this revision.
pub(super) fn basis(snapshot: &Snapshot, spec: &MigrationSpec) -> Result<u64, ApiError> {
    snapshot.view(Basis(&snapshot.topology().canonical_spec(spec))).map_err(|damage| data_loss(&damage))
}

impl Api {
    /// Refuses a migration that was planned by something else than there is now.
    pub(super) async fn check_plan(&self, plan: &PlanToken, spec: &MigrationSpec) -> Result<(), ApiError> {
        let fresh = self.directory.barrier().await?;
        match basis(&fresh.snapshot, spec)? == plan.basis {
            true => Ok(()),
            false => Err(ApiError::StalePlan { planned_at: plan.revision }),
        }
    }
}

/// The reason with the plan behind it, for the record; what does not fit is cut off the reason.
pub(super) fn as_planned(reason: &str, plan: &PlanToken) -> String {
    let PlanToken { revision, members, asked, takes_ms, .. } = plan;
    let seconds = takes_ms.div_ceil(1_000);
    let planned = format!("(planned at revision {revision}: {members} of {asked} devices in {seconds} s)");
    if reason.is_empty() {
        return planned;
    }
    let room = REASON_BYTES_MAX.saturating_sub(planned.len() + 1).min(reason.len());
    let end = (0..=room).rev().find(|at| reason.is_char_boundary(*at)).unwrap_or(0);
    format!("{} {planned}", reason.get(..end).unwrap_or_default())
}

/// Hashes what is asked for, settings and seats of the hubs that are its target or its source by name, those of their
/// stamps, and the settings of scopes.
struct Basis<'a>(&'a MigrationSpec);

impl Question for Basis<'_> {
    type Answer = u64;

    fn ask(self, view: &impl View) -> Self::Answer {
        let (spec, topology) = (self.0, view.topology());
        // What people call it changes nothing.
        let mut text = format!("{:?}", MigrationSpec { name: String::new(), ..spec.clone() });
        let is_source = |hub: &Hub| match &spec.population {
            Population::Selected(selector) => {
                let stamp = topology.stamp(hub.stamp).map(|stamp| &stamp.name);
                selector.hub.as_ref() == Some(&hub.name)
                    || (selector.stamp.is_some() && selector.stamp.as_ref() == stamp)
            }
            Population::Listed => false,
        };
        let mut stamps: BTreeSet<StampNo> = BTreeSet::new();
        for hub in topology.hubs().filter(|hub| is_source(hub) || spec.target.includes(topology, hub.no)) {
            stamps.insert(hub.stamp);
            let (no, revision, seats) = (hub.no, hub.revision, view.hub_seats(hub.no));
            let _ = write!(text, " {no:?} {revision:?} {seats:?}");
        }
        for stamp in stamps.into_iter().filter_map(|no| topology.stamp(no)) {
            let (no, revision, seats) = (stamp.no, stamp.revision, view.stamp_seats(stamp.no));
            let _ = write!(text, " {no:?} {revision:?} {seats:?}");
        }
        for scope in topology.scopes() {
            let _ = write!(text, " {:?} {:?}", scope.no, scope.revision);
        }
        xxh3_64(text.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_plan_is_kept_with_the_reason_whatever_its_length() {
        let (members, asked, takes_ms) = (2_000, 2_012, 60_001);
        let plan = PlanToken { revision: 300, members, asked, takes_ms, ..PlanToken::default() };
        let planned = "(planned at revision 300: 2000 of 2012 devices in 61 s)";
        assert_eq!(as_planned("", &plan), planned);
        assert_eq!(as_planned("why", &plan), format!("why {planned}"));
        let long = as_planned(&"ü".repeat(128), &plan);
        assert!(long.len() <= REASON_BYTES_MAX && long.ends_with(planned), "{long}");
    }
}
