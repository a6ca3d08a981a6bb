//! A plan's basis is a hash of its inputs. Creating a migration from a plan token fails if the basis has
//! changed.

use std::collections::BTreeSet;
use std::fmt::Write;

use berth_consensus::directory::data_loss;
use berth_core::migration::{MigrationSpec, Nudge, Population};
use berth_core::risk::RiskKinds;
use berth_core::{Hub, StampNo, View};
use berth_proto::PlanToken;
use berth_proto::disk::REASON_BYTES_MAX;
use berth_proto::error::ApiError;
use berth_store::machine::{Snapshot, ViewQuery};
use xxhash_rust::xxh3::xxh3_64;

use crate::rpc::Api;

pub(crate) fn basis(snapshot: &Snapshot, spec: &MigrationSpec) -> Result<u64, ApiError> {
    snapshot.view(BasisQuery(&snapshot.topology().canonical_spec(spec))).map_err(|damage| data_loss(&damage))
}

impl Api {
    /// Fails with [`ApiError::StalePlan`] if the basis has changed.
    pub(crate) async fn check_plan(&self, plan: &PlanToken, spec: &MigrationSpec) -> Result<(), ApiError> {
        let fresh = self.directory.barrier().await?;
        match basis(&fresh.snapshot, spec)? == plan.inputs_hash {
            true => Ok(()),
            false => Err(ApiError::StalePlan { planned_at: plan.revision }),
        }
    }
}

/// Appends a summary of the plan to `reason`. Truncates `reason` if both do not fit.
pub(crate) fn reason_with_plan(reason: &str, plan: &PlanToken) -> String {
    let PlanToken { revision, members, candidates: asked, duration_ms: takes_ms, .. } = plan;
    let seconds = takes_ms.div_ceil(1_000);
    let planned = format!("(planned at revision {revision}: {members} of {asked} devices in {seconds} s)");
    if reason.is_empty() {
        return planned;
    }
    let end = reason.floor_char_boundary(REASON_BYTES_MAX.saturating_sub(planned.len() + 1));
    format!("{} {planned}", reason.get(..end).unwrap_or_default())
}

/// Hashes the spec, the revisions of all scopes, and the revision and usage of the source and target hubs and
/// their stamps. A source counts only if the selector names it.
struct BasisQuery<'a>(&'a MigrationSpec);

impl ViewQuery for BasisQuery<'_> {
    type Output = u64;

    fn run(self, view: &impl View) -> Self::Output {
        let (spec, topology) = (self.0, view.topology());
        // An operator chooses the name, the consent and a disconnect after reading the plan.
        let mut planned = MigrationSpec { name: String::new(), accepted: RiskKinds::NONE, ..spec.clone() };
        planned.ramp.nudge.take_if(|nudge| matches!(nudge, Nudge::Disconnect(_)));
        // During a rolling upgrade, a node without these options may have made the token.
        let mut text =
            format!("{planned:?}").replace(", is_source_lost: false", "").replace(", accepted: {}", "");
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
    fn plan_summary_survives_long_reason() {
        let (members, asked, takes_ms) = (2_000, 2_012, 60_001);
        let plan = PlanToken {
            revision: 300,
            members,
            candidates: asked,
            duration_ms: takes_ms,
            ..PlanToken::default()
        };
        let planned = "(planned at revision 300: 2000 of 2012 devices in 61 s)";
        assert_eq!(reason_with_plan("", &plan), planned);
        assert_eq!(reason_with_plan("why", &plan), format!("why {planned}"));
        let long = reason_with_plan(&"ü".repeat(128), &plan);
        assert!(long.len() <= REASON_BYTES_MAX && long.ends_with(planned), "{long}");
    }
}
