//! Counts the devices that share a risk of their hops, and words that risk.

use std::collections::{BTreeMap, BTreeSet};

use super::{Risk, RiskKind, Severity};
use crate::hop::Health;
use crate::plan::PLAN_SAMPLES_MAX;
use crate::{DeviceId, HubName, counted};

const HUBS_NAMED_MAX: usize = 16;
const MODULES_NAMED_MAX: usize = 20;

#[derive(Debug, Clone, Default)]
pub struct Affected {
    pub devices: u64,
    /// The number of sampled devices that have the risk.
    pub found: u32,
    /// The number of sampled devices that could have shown the risk.
    pub sample_size: usize,
    pub examples: Vec<DeviceId>,
    pub origins: BTreeSet<HubName>,
    pub destinations: BTreeSet<HubName>,
    /// The destinations that have spent their daily messages.
    pub out_of_messages: BTreeSet<HubName>,
    /// Each module ID that Berth has read, with the number of its devices.
    pub modules: BTreeMap<String, u64>,
    /// Replaces the general sentence of the risk.
    pub advice: Option<String>,
    /// The command that saves the twins at risk.
    pub save_command: String,
    /// A sampled member would lose data, so the count is more than an estimate.
    pub is_loss: bool,
}

impl Affected {
    /// Counts one device, and keeps the first ones as examples.
    pub fn add(&mut self, device: &str) {
        self.devices += 1;
        if self.examples.len() < PLAN_SAMPLES_MAX {
            self.examples.extend(DeviceId::parse(device));
        }
    }

    /// Counts the modules of one device.
    pub fn add_modules<'m>(&mut self, ids: impl IntoIterator<Item = &'m String>) {
        ids.into_iter().for_each(|id| *self.modules.entry(id.clone()).or_default() += 1);
    }

    /// Names the modules, the most frequent first. A fleet that must accept its agent's module would otherwise miss a rare one.
    pub fn describe_modules(&self) -> Option<String> {
        let mut modules = Vec::from_iter(&self.modules);
        modules.sort_by_key(|(_, devices)| std::cmp::Reverse(**devices));
        let named = modules.iter().take(MODULES_NAMED_MAX);
        let mut parts =
            Vec::from_iter(named.map(|(id, devices)| format!("`{id}` on {}", counted(**devices, "device"))));
        let more = modules.len() - parts.len();
        parts.extend((more > 0).then(|| format!("and {more} more")));
        (!parts.is_empty()).then(|| parts.join(", "))
    }

    /// Scales a count from a sample to the population, rounding to the nearest integer.
    pub fn extrapolate(found: u64, sample_size: usize, population: u64) -> u64 {
        let sample_size = sample_size.max(1) as u128;
        let scaled = (u128::from(found) * u128::from(population) + sample_size / 2) / sample_size;
        u64::try_from(scaled).unwrap_or(u64::MAX)
    }

    pub fn into_risk(mut self, kind: RiskKind) -> Risk {
        self.examples.sort();
        self.examples.truncate(PLAN_SAMPLES_MAX);
        let mut text = self.advice.take().unwrap_or_else(|| self.sentence(kind));
        if let Some(example) = self.examples.first() {
            let is_estimate = self.found > 0 && self.devices > self.found.into();
            let about = if is_estimate { "about " } else { "" };
            text += &match self.devices {
                1 => format!(" (affects `{example}`)"),
                _ => format!(" (affects {about}{}, such as `{example}`)", counted(self.devices, "device")),
            };
        }
        let risk = Risk {
            devices: self.devices,
            found: self.found,
            examples: self.examples,
            ..Risk::new(kind, text)
        };
        if self.is_loss {
            Risk { accept: kind.into(), ..risk.with_severity(Severity::Problem) }
        } else {
            risk
        }
    }

    fn describe_down_destinations(&self) -> String {
        let mut sentences = Vec::new();
        let silent = &self.destinations - &self.out_of_messages;
        for (health, hubs) in
            [(Health::Unresponsive, &silent), (Health::OutOfMessages, &self.out_of_messages)]
        {
            if !hubs.is_empty() {
                sentences.push(format!(
                    "the destination {} ({}), so Berth nudges and disconnects no device until it is back; {}",
                    health.problem(),
                    list(hubs),
                    health.remedy()
                ));
            }
        }
        sentences.join("; ")
    }

    fn sentence(&self, kind: RiskKind) -> String {
        let origins = list(&self.origins);
        let destinations = list(&self.destinations);
        match kind {
            RiskKind::DestinationDown => self.describe_down_destinations(),
            RiskKind::OriginDown => format!(
                "the source is offline or does not respond ({origins}); if it is lost, evacuate it with --source-lost, \
                 because DPS may not move a device while its registration names that hub; if it works again, that flag \
                 would lose twins"
            ),
            RiskKind::TwinNotCarried => format!(
                "DPS will not carry twins from {origins}, because the reprovisioning policy resets them, no \
                 registration will name that hub, or the destination's tier has none; if the hub works, save them first with `{}`", self.save_command
            ),
            RiskKind::TwinOverwritten => format!(
                "twins that survived an outage will be overwritten, like any other copy at {destinations}: {}, and \
                 DPS replaces each twin when its device arrives; save them first with `{}`",
                match self.found {
                    0 => format!("up to {} may already have an identity there", counted(self.devices, "device")),
                    _ => "devices already have an identity there".to_owned(),
                },
                self.save_command
            ),
            RiskKind::WritesLost => format!(
                "lookups switch first to the old twin at {destinations}; Berth holds twin writes until the device arrives, but \
                 those of apps with plain lookups or accept_loss are lost; a handover avoids both"
            ),
            RiskKind::IotEdge => format!(
                "{}: module identities, module twins and automatic deployments do not move; first save the module twins, \
                 and create the deployments on the target hub",
                counted(self.devices, "IoT Edge device")
            ),
            RiskKind::IotEdgeChild => format!(
                "{}: parent relationships do not move; move each child with its IoT Edge gateway and set the parent \
                 again on the target hub",
                counted(self.devices, "child device")
            ),
            RiskKind::ChildrenLeft => "an IoT Edge gateway moves without its children, which then lose their connection; \
                 copy their identities to the target, and add them to the move; `az iot hub state migrate --origin-hub OLD \
                 --destination-hub NEW --aspects devices --auth-type login` copies every identity of the hub, with its keys".to_owned(),
            RiskKind::Unmapped => format!(
                "the move omits {} {} that the directory does not have on {origins}; before you give up that hub, \
                 run `berth reconcile sweep --watch` and `berth reconcile drift`",
                self.devices,
                if self.devices == 1 { "identity" } else { "identities" }
            ),
            RiskKind::Modules => format!(
                "module identities and module twins do not move{}; save them first, and create them again at {destinations} after the move",
                self.describe_modules().map(|modules| format!(": {modules}")).unwrap_or_default()
            ),
            RiskKind::QueuedMessages => "some of those devices are disconnected, so pause their senders".to_owned(),
            RiskKind::LeftBehind => format!(
                "DPS has devices on {origins} or sends them there, but the directory does not, so the evacuation omits \
                 them; change their enrollments, and if the hub is lost, delete their registrations"
            ),
            RiskKind::NoPolicy => format!(
                "{} of {} {} no reprovisioning policy, so devices with SDKs from before \
                 September 2018 would stay on their hub; Berth sets \"reprovision and migrate data\" on the enrollments \
                 that it rewrites; set a policy yourself on those that use a webhook",
                self.found,
                counted(self.sample_size as u64, "sampled enrollment"),
                if self.found == 1 { "has" } else { "have" }
            ),
            RiskKind::Revoked => "Berth does not redirect a disabled device, because DPS could enable it at the new hub; \
                 if it is revoked, disable its enrollment too with `berth device revoke ID --reason TEXT`; if it is decommissioned, run `berth device remove ID`"
                .to_owned(),
            RiskKind::EnrollmentDisabled => {
                "DPS refuses to register a device whose enrollment is disabled, so it does not move; the migration does not wait for a revoked \
                 device; for any other, run `berth reconcile device ID`".to_owned()
            }
            RiskKind::KeepsHub => {
                "the reprovisioning policy keeps devices where they are; change the policy in DPS".to_owned()
            }
            RiskKind::OfGroup => "a group enrolled devices, and DPS has not called the allocation hook since the last leader \
                 change; make sure that the group uses Berth's hook"
                .to_owned(),
            RiskKind::OtherWebhook => "a webhook chooses the hub, and DPS has not called Berth's hook since the last leader \
                 change; if it is another webhook, make it return the destination"
                .to_owned(),
            RiskKind::HubNotOffered => format!(
                "the hub list of an enrollment or group lacks {destinations}, so its webhook cannot send devices there; \
                 add the destination to that list in DPS, or empty the list"
            ),
            RiskKind::NoLever => "DPS has neither an enrollment nor a registration, so Berth cannot redirect the device; enroll it, or remove it from the directory; if it was imported and does not use DPS, first drop its scope with `berth reconcile device ID` and `berth reconcile resolve --adopt ID`".to_owned(),
            // No hop has the other kinds.
            _ => kind.name().to_owned(),
        }
    }
}

fn list(hubs: &BTreeSet<HubName>) -> String {
    let named = Vec::from_iter(hubs.iter().take(HUBS_NAMED_MAX).map(HubName::as_str)).join(", ");
    match hubs.len().saturating_sub(HUBS_NAMED_MAX) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extrapolation_rounds_to_nearest() {
        for (found, sample_size, members, expected) in
            [(0, 50, 1_000, 0), (3, 50, 1_000, 60), (7, 7, 7, 7), (1, 3, 100, 33), (0, 0, 9, 0)]
        {
            assert_eq!(Affected::extrapolate(found, sample_size, members), expected);
        }
    }
}
