//! Predicts how long devices cannot be called after a cut-over.
//!
//! Lookups return the target at once, but each device arrives there only when it registers again.

use super::estimate::time_ms;
use super::messages::{format_count, format_duration, pluralize};
use super::{LimitKind, LimitOwner, Plan};
use crate::Topology;
use crate::limits::QuotaConfig;
use crate::migration::{Conflict, MigrationSpec, Mode};

/// The results of a plan's calls to Azure.
#[derive(Debug, Clone, Default)]
pub struct AzureFindings {
    /// Source hubs that are offline or did not respond.
    pub hubs_down: Vec<String>,
    /// Source hubs that responded.
    pub hubs_up: Vec<String>,
    /// Members whose enrollment keeps DPS from assigning the target.
    pub blocked: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unreachable {
    pub devices: u64,
    /// Time until the last device that Berth can redirect has registered. `None` if nothing limits it.
    pub duration_ms: Option<u64>,
    /// The prediction, followed by further consequences and alternatives.
    pub notes: Vec<String>,
}

impl Plan {
    /// Returns `None` for a handover, whose lookups follow the devices, and if no member can be called now.
    pub fn unreachable(
        &self,
        spec: &MigrationSpec,
        topology: &Topology,
        quotas: &QuotaConfig,
        azure: &AzureFindings,
    ) -> Option<Unreachable> {
        let devices = self.members.saturating_sub(self.conflict_count(Conflict::Disabled));
        if spec.mode != Mode::CutOver || devices == 0 {
            return None;
        }
        let without_lever = self.conflicts.iter().filter(|(conflict, _)| conflict.is_without_lever());
        let stuck = without_lever.fold(azure.blocked, |sum, (_, group)| sum.saturating_add(group.devices));
        let longest_wave = self.waves.iter().map(|wave| wave.duration_ms).max().unwrap_or(0);
        let about = |condition: &str| {
            (Some(longest_wave), format!("for up to about {}, if {condition}", format_duration(longest_wave)))
        };
        let unbounded = |text: &str| (None, text.to_owned());
        let (duration_ms, period) = match spec.ramp.nudge {
            _ if stuck >= self.members => unbounded(
                "until you move them to the target yourself, because Berth cannot redirect them through DPS",
            ),
            _ if !azure.hubs_down.is_empty() && !spec.is_source_lost => unbounded(
                "until the source returns, because DPS may not move a device while its previous hub is down",
            ),
            None if spec.is_source_lost && azure.hubs_up.is_empty() => {
                about("they register again when they lose their hub")
            }
            Some(_) => about("they register again when they are nudged or lose their hub"),
            None => unbounded(
                "until each next registers with DPS, which a connected device may never do; add --nudge METHOD, or \
                 use a handover, which keeps devices reachable: `berth migrate create --from SOURCE --to TARGET \
                 --cordon-source --automatic --nudge METHOD`",
            ),
        };
        let mut notes = vec![format!(
            "{} {} will be unreachable {period}",
            format_count(devices),
            pluralize("device", devices)
        )];
        if (1..self.members).contains(&stuck) {
            notes.push(format!(
                "Berth cannot redirect {} of the members through DPS; they are unreachable until you move them yourself",
                format_count(stuck)
            ));
        }
        if spec.is_source_lost {
            notes.extend(self.source_lost_notes(topology, quotas, azure));
        } else if !azure.hubs_down.is_empty() {
            notes.push(format!(
                "the source is offline or does not respond ({}); if it is lost, evacuate it with --source-lost",
                azure.hubs_down.join(", ")
            ));
        }
        Some(Unreachable { devices, duration_ms, notes })
    }

    fn source_lost_notes(
        &self,
        topology: &Topology,
        quotas: &QuotaConfig,
        azure: &AzureFindings,
    ) -> Vec<String> {
        let mut notes = vec![
            "each device gets its enrollment's initial twin, or keeps a twin that the target already has; its current \
             tags and properties are not copied"
                .to_owned(),
            "each device's old identity and twin stay on the lost hub; when that hub returns, save the twins before \
             you move the devices back or delete those identities"
                .to_owned(),
        ];
        if !azure.hubs_up.is_empty() {
            notes.push(format!(
                "the source still responds ({}); omit --source-lost to keep the twins",
                azure.hubs_up.join(", ")
            ));
        }
        let at_quota = self.limits.iter().filter_map(|limit| match (limit.kind, &limit.owner) {
            (LimitKind::ScopeRegistrations, LimitOwner::Scope(name)) => {
                let quota = quotas.dps_registrations(topology.scope_named(name)?);
                Some((time_ms(limit.units, quota), quota))
            }
            _ => None,
        });
        notes.extend(at_quota.max().map(|(duration_ms, quota)| {
            format!(
                "the devices need {} at DPS's quota of {} registrations a minute, and {} within Berth's budget and \
                 the hubs' limits",
                format_duration(duration_ms),
                format_count(quota),
                format_duration(self.duration_ms)
            )
        }));
        notes.push(
            "the alternative is Azure's own hub failover (`az iot hub manual-failover`), which takes 10 minutes to 2 \
             hours and keeps the host names, identities and twins"
                .to_owned(),
        );
        notes
    }
}
