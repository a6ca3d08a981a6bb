//! Predicts how long devices cannot be called if lookups switch before they move.

use super::{Risk, RiskKind};
use crate::MigrationNo;
use crate::plan::messages::{format_count, format_duration, pluralize};

/// The devices whose lookups will not name the hub where Azure last saw them.
#[derive(Debug, Clone, Copy, Default)]
pub struct Switch {
    pub devices: u64,
    /// True if lookups switch before the devices move. Otherwise `devices` counts those that an earlier switch has
    /// left unreachable.
    pub is_first: bool,
    /// The time that Azure's quotas need for the devices that switch together.
    pub duration_ms: u64,
    pub has_nudge: bool,
    /// The migration that rolls back. It only selects the advice.
    pub rollback: Option<MigrationNo>,
}

/// The other risks that delay those devices.
#[derive(Debug, Clone, Copy, Default)]
pub struct Outlook {
    /// The number of devices that Berth cannot redirect.
    pub stuck: u64,
    /// The operator has to point an enrollment group.
    pub awaits_command: bool,
    pub is_destination_down: bool,
    pub is_origin_down: bool,
    pub is_dps_down: bool,
    /// The devices have lost their hub, so they register again without a nudge.
    pub are_disconnected: bool,
}

impl Switch {
    /// Returns the risks, and the time until the last device that Berth can redirect has registered. The time is `None`
    /// if nothing limits it.
    pub fn risks(&self, outlook: &Outlook) -> (Vec<Risk>, Option<u64>) {
        let (period, duration_ms) = self.period(outlook);
        if self.devices == 0 {
            return (Vec::new(), duration_ms);
        }
        let devices = format!("{} {}", format_count(self.devices), pluralize("device", self.devices));
        let text = match self.rollback {
            _ if !self.is_first => {
                format!("{devices} will count as unreachable until the leader has found each in DPS")
            }
            Some(no) => format!(
                "up to {devices} will be unreachable {period}; `berth migrate rollback {no} --follow` keeps them reachable"
            ),
            None => format!("{devices} will be unreachable {period}"),
        };
        let mut risks = vec![Risk { devices: self.devices, ..Risk::new(RiskKind::Unreachable, text) }];
        // If all devices are stuck, the first risk already says so.
        let are_some_stuck = outlook.stuck > 0 && outlook.stuck < self.devices;
        if self.is_first && are_some_stuck {
            let text = format!(
                "Berth cannot redirect {} of the members through DPS; they are unreachable until you move them yourself; do not move a revoked device",
                format_count(outlook.stuck)
            );
            risks.push(Risk { devices: outlook.stuck, ..Risk::new(RiskKind::Unreachable, text) });
        }
        (risks, duration_ms)
    }

    fn period(&self, outlook: &Outlook) -> (String, Option<u64>) {
        let time = format_duration(self.duration_ms);
        let bounded = |text| (text, Some(self.duration_ms));
        let unbounded = |text: &str| (text.to_owned(), None);
        let are_all_stuck = outlook.stuck > 0 && outlook.stuck >= self.devices;
        if self.is_first && are_all_stuck {
            return unbounded(
                "until you move them to the target yourself, because Berth cannot redirect them through DPS; do not move a revoked device",
            );
        }
        if outlook.is_dps_down {
            return unbounded("until DPS is back");
        }
        if outlook.is_destination_down {
            return unbounded("until the destination is back");
        }
        if outlook.is_origin_down {
            return unbounded(
                "until the source returns, because DPS may not move a device while its previous hub is down",
            );
        }
        if outlook.awaits_command {
            return unbounded("until you point their enrollment groups and they register again");
        }
        match (self.has_nudge, self.rollback) {
            (true, Some(_)) => bounded(format!("for about {time}")),
            (true, None) => bounded(format!(
                "for up to about {time}, if they register again when they are nudged or lose their hub"
            )),
            _ if outlook.are_disconnected => {
                bounded(format!("for up to about {time}, if they register again when they lose their hub"))
            }
            (false, Some(_)) => unbounded("until each registers again"),
            (false, None) => unbounded(
                "until each next registers with DPS, which a connected device may never do; add --nudge METHOD, or \
                 use a handover, which keeps devices reachable: `berth migrate create --from SOURCE --to TARGET \
                 --cordon-source --automatic --nudge METHOD`",
            ),
        }
    }
}
