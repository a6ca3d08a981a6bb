//! Sums up the node's comparisons of an import, and turns them into warnings.

use std::collections::BTreeMap;

use berth_client::ApiError;
use berth_client::v1::{self, ImportLossKind as Kind};
use berth_core::limits::HUB_DEVICES_MAX;
use berth_core::{LABELS_MAX, Rejection, counted};
use berth_json::azure_advice::STATUS_WARNING;

use super::losses::{self, Loss};

/// The effect of an import on the directory.
#[derive(Default)]
pub(super) struct Comparison {
    default_hub: String,
    is_from_azure: bool,
    losses: BTreeMap<Kind, Loss>,
    /// Net change of each hub's device count in a dry run.
    growth: BTreeMap<String, i64>,
    /// The rows that each full hub or stamp has rejected.
    overflow: BTreeMap<String, u64>,
    has_existing_devices: bool,
    has_moves: bool,
    /// Records that an earlier attempt applied or skipped. A chunk of only new devices does not count.
    repeated: u64,
}

impl Comparison {
    pub(super) fn new(default_hub: &str, is_from_azure: bool) -> Self {
        Self { default_hub: default_hub.to_ascii_lowercase(), is_from_azure, ..Self::default() }
    }

    pub(super) fn acknowledge(&mut self, ack: &v1::ImportResponse, compared: Option<&v1::ImportComparison>) {
        let existing = ack.moved + ack.touched + ack.unchanged + ack.skipped;
        self.has_existing_devices |= existing > 0;
        self.has_moves |= ack.moved > 0;
        for error in ack.errors.iter().filter_map(|row| row.error.clone()) {
            if let ApiError::Rejected(Rejection::Full { name, .. }) = error.into() {
                *self.overflow.entry(name).or_default() += 1;
            }
        }
        let Some(compared) = compared else { return };
        if compared.repeated && existing > 0 {
            self.repeated += ack.created + ack.moved + ack.touched + ack.skipped;
        }
        for (hub, devices) in &compared.hub_growth {
            *self.growth.entry(hub.clone()).or_default() += devices;
        }
        losses::add(&mut self.losses, &compared.losses);
    }

    /// Describes the losses of the acknowledged chunks.
    pub(super) fn losses(&self) -> Vec<String> {
        let mut messages =
            Vec::from_iter(self.losses.iter().filter_map(|(kind, loss)| self.describe(*kind, loss)));
        if self.repeated > 0 {
            messages.push(format!(
                "an earlier attempt applied or skipped {}, so this run cannot name what was lost; to see the \
                 changes, run the undo command with --dry-run",
                counted(self.repeated, "record")
            ));
        }
        messages
    }

    fn describe(&self, kind: Kind, loss: &Loss) -> Option<String> {
        let (devices, names) = (loss.devices(), |noun| loss.names(noun));
        let effect = match kind {
            // An export that matches no device fills another cluster, or restores this one.
            Kind::Recreated if !self.has_existing_devices => return None,
            Kind::StatusInScope if self.is_from_azure => return None,
            Kind::HubInScope if self.is_from_azure && self.losses.contains_key(&Kind::Displaced) => {
                return None;
            }
            Kind::HubInScope if self.is_from_azure => format!(
                "changes the hub of {devices}, which reverses any move since Azure wrote the file; \
                 `berth reconcile sweep` reads the current hubs"
            ),
            Kind::Outdated => format!(
                "overwrites newer changes of {devices}; for an export of this cluster, --if-exists unchanged keeps them"
            ),
            Kind::Recreated => format!(
                "creates {devices} from an export, which can reverse a removal or add an altered ID; \
                 --if-exists unchanged skips such records"
            ),
            Kind::WithoutHub => format!(
                "creates {devices} without a hub, so lookups find none; run `berth reconcile sweep` if DPS has \
                 assigned one, or import only those devices again, with a `hub` column or --hub"
            ),
            Kind::Enabled => format!("enables {devices} that the directory had disabled"),
            Kind::LabelsRemoved => {
                format!("removes the {} from {devices}; --keep-labels keeps other labels", names("label"))
            }
            Kind::LabelsOmitted => format!(
                "does not set the {} on {devices}; a device has at most {LABELS_MAX} labels, so remove others first",
                names("label")
            ),
            Kind::Displaced => format!(
                "moves {devices} from {} to `{}`; if two hubs list a device, `berth reconcile sweep` reports the \
                 duplicate, and --if-exists skip prevents the move; to set only labels, import the output of \
                 `SELECT deviceId, tags FROM devices` without --hub",
                names("hub"),
                self.default_hub
            ),
            Kind::HubInScope => format!(
                "changes the hub of {devices} with a scope; DPS is not updated, so calls to a device fail unless it \
                 is already registered there; `berth migrate run` really moves devices"
            ),
            Kind::HubWithoutScope => format!(
                "takes {devices} without a scope off {}; if that reverses a move, calls go to the wrong hub until \
                 you correct the mapping; --if-exists skip adds only new devices",
                names("hub")
            ),
            Kind::StatusInScope => format!("changes the status of {devices} with a scope; {STATUS_WARNING}"),
            Kind::SkippedOutdated => format!(
                "skips {devices} that changed or left the directory after the export; export again, or clear \
                 `revision` to add a device"
            ),
            Kind::SkippedNoRevision => format!(
                "skips {devices} without a `revision` in the file; edit an export, or omit --if-exists"
            ),
            Kind::RegistrationReplaced => format!("replaces the registration ID of {devices}"),
            Kind::Unspecified | Kind::HubReplaced => {
                format!("has a further effect on {devices}; a newer `berth` can describe it")
            }
        };
        Some(format!("the import {effect}"))
    }

    /// Describes each hub and stamp that has no room for the whole file. In a dry run, the node checks only single chunks.
    pub(super) fn missing_seats(&self, before: &v1::GetCapacityResponse) -> Vec<String> {
        let mut growth = BTreeMap::<&str, i64>::new();
        // The devices of an export may exceed the limits.
        if self.has_moves || !self.losses.contains_key(&Kind::Recreated) {
            for hub in &before.hubs {
                let devices = self.growth.get(&hub.name).copied().unwrap_or(0);
                *growth.entry(&hub.name).or_default() += devices;
                *growth.entry(&hub.stamp).or_default() += devices;
            }
        }
        let describe = |kind: &str, usage: &v1::Usage| {
            let name = usage.name.as_str();
            let room = usage.headroom?;
            let accepted = growth.get(name).map_or(0, |devices| u64::try_from(*devices).unwrap_or(0));
            let needed = match self.overflow.get(name) {
                Some(rejected) => accepted.max(room) + rejected,
                None => accepted,
            };
            (needed > room).then(|| {
                format!(
                    "the file does not fit as a whole: it adds at least {} to {kind} `{name}`, which had room for {}; \
                     raise the hard limit, or use more hubs",
                    counted(needed, "device"), counted(room, "device")
                )
            })
        };
        let hubs = before.hubs.iter().filter_map(|hub| describe("hub", hub));
        hubs.chain(before.stamps.iter().filter_map(|stamp| describe("stamp", stamp))).collect()
    }

    /// Describes each hub that grows beyond Azure's limit. A dry run has no sizes `after` the import.
    pub(super) fn full_hubs(&self, before: &[v1::Usage], after: &[v1::Usage]) -> Vec<String> {
        let after: BTreeMap<_, _> = after.iter().map(|hub| (&hub.name, hub.devices)).collect();
        let describe = |hub: &v1::Usage| {
            let growth = self.growth.get(&hub.name).copied().unwrap_or(0);
            let devices = after.get(&hub.name).copied().unwrap_or(hub.devices.saturating_add_signed(growth));
            (devices > hub.devices.max(HUB_DEVICES_MAX)).then(|| {
                format!(
                    "with this import, hub `{}` has {devices} devices; Azure allows 1,000,000 devices and modules \
                     per hub, so spread them over more hubs",
                    hub.name
                )
            })
        };
        before.iter().filter_map(describe).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hub(devices: u64) -> [v1::Usage; 1] {
        [v1::Usage { name: "a.x".into(), devices, ..Default::default() }]
    }

    #[test]
    fn only_a_hub_that_grows_beyond_the_limit_is_named() {
        for (before, after, count) in [(5, 1_000_000, 0), (5, 1_000_001, 1), (1_000_001, 1_000_001, 0)] {
            assert_eq!(Comparison::default().full_hubs(&hub(before), &hub(after)).len(), count);
        }
    }
}
