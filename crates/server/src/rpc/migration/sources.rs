//! Finds out whether the source hubs of an evacuation are down. The leader probes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_core::migration::{Migration, MigrationSpec, Phase};
use berth_core::plan::AzureFindings;
use berth_core::{Hub, MigrationNo};
use berth_proto::{internal as peer, v1};
use parking_lot::Mutex;

use crate::rpc::Api;

const PROBES_MAX: usize = 8;
/// Member listings reuse a probe for this long, so that polling does not spend a hub's quota.
const PROBE_LIFETIME: Duration = Duration::from_secs(10);

/// The time of each evacuation's last probe, and the hubs that were down.
pub(in crate::rpc) type SourceProbes = Arc<Mutex<BTreeMap<MigrationNo, (Instant, Vec<String>)>>>;

impl Api {
    /// Finds nothing unless `spec` is an evacuation, or if the leader cannot be asked.
    pub(super) async fn probe_sources(&self, spec: &MigrationSpec) -> AzureFindings {
        let (mut findings, mut hubs) = (AzureFindings::default(), Vec::new());
        let snapshot = self.directory.newest();
        let topology = snapshot.topology();
        for hub in topology.hubs().filter(|hub| spec.evacuates(topology, hub)) {
            match topology.is_offline(hub) {
                true => findings.hubs_down.push(hub.name.to_string()),
                false => hubs.push(hub.name.to_string()),
            }
        }
        drop(snapshot);
        hubs.truncate(PROBES_MAX);
        if !hubs.is_empty() {
            let probed =
                self.enrollments_from_leader(peer::ReadEnrollments { hubs, ..Default::default() }).await;
            for (hub, responds) in probed.unwrap_or_default().responding {
                if responds { &mut findings.hubs_up } else { &mut findings.hubs_down }.push(hub);
            }
        }
        findings
    }

    /// Probes hubs, on the leader.
    pub(super) async fn probe_hubs(&self, names: &[String]) -> peer::EnrollmentsRead {
        let names: BTreeSet<&str> = names.iter().take(PROBES_MAX).map(String::as_str).collect();
        let is_named = |hub: &&Hub| names.contains(hub.name.as_str());
        let hubs = self.directory.newest().topology().hubs().filter(is_named).cloned().collect();
        peer::EnrollmentsRead { responding: self.reconciler.probe_hubs(hubs).await, ..Default::default() }
    }

    /// Suggests `--source-lost` for the unconfirmed members of an evacuation whose source is down.
    pub(super) async fn suggest_source_lost(
        &self,
        migration: &Migration,
        members: &mut [v1::MigrationMember],
    ) {
        let (no, spec) = (migration.head.no, &migration.spec);
        let is_waiting = |member: &v1::MigrationMember| {
            member.phase() == v1::MemberPhase::Arrived && !member.hindrance.contains("--source-lost")
        };
        let is_running = matches!(migration.head.phase, Phase::Moving | Phase::Settling);
        if !is_running || !spec.is_evacuation() || spec.is_source_lost || !members.iter().any(is_waiting) {
            return;
        }
        let cached = {
            let mut probes = self.source_probes.lock();
            probes.retain(|_, (at, _)| at.elapsed() < PROBE_LIFETIME);
            probes.get(&no).map(|(_, down)| down.clone())
        };
        let down = match cached {
            Some(down) => down,
            None => {
                let down = self.probe_sources(spec).await.hubs_down;
                self.source_probes.lock().insert(no, (Instant::now(), down.clone()));
                down
            }
        };
        for member in members.iter_mut().filter(|member| is_waiting(member) && down.contains(&member.from)) {
            // A page of members must fit in a response, so an existing reason gets only a short addition.
            if !member.hindrance.is_empty() {
                member.hindrance += "; its source hub is down (see --source-lost)";
                continue;
            }
            member.hindrance = format!(
                "its source hub is down; if it is lost, run `berth migrate rollback {}`, and at once evacuate it again \
                 with --source-lost",
                no.0
            );
        }
    }
}
