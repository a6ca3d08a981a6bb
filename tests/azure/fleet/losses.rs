//! Gives the operator's consent, and checks that a move loses nothing else.

use berth_core::Timestamp;
use berth_core::risk::RiskKind;
use berth_emulator::Clock as _;
use berth_store::machine::Snapshot;

use super::case::{DEVICES, Trait};
use super::checks::Invariant;
use super::world::{Device, Fleet};
use crate::ledger::{Departure, Event, Trip};

const TWIN_WARNINGS: [&str; 5] = [
    "will not carry twins",
    "will be overwritten",
    "would overwrite",
    "without their twins",
    "for lost twins",
];
const TWIN_KINDS: [&str; 2] = ["TWIN_NOT_CARRIED", "TWIN_OVERWRITTEN"];

impl Fleet {
    /// Runs a command. Unless the operator is cautious, it accepts the risks for which that command is refused.
    pub async fn insist(&mut self, line: &str) -> Option<String> {
        if self.has(Trait::Cautious) { self.berth(line).await } else { self.accept_if_refused(line).await }
    }

    pub async fn accept_if_refused(&mut self, line: &str) -> Option<String> {
        let refusal = match self.try_berth(line).await {
            Ok(output) => return Some(output),
            Err(refusal) => refusal,
        };
        let (_, rest) = refusal.rsplit_once("--accept ")?;
        let kinds = rest.split(|next: char| !next.is_ascii_uppercase() && !"_,".contains(next)).next()?;
        self.berth(&format!("{line} --accept {}", kinds.trim_end_matches(','))).await
    }

    /// Notes the devices whose twins a command has given up. A pointed group takes all its devices along.
    pub async fn excuse_twins(&mut self, command: &str, output: &str) {
        let is_accepted = TWIN_KINDS.iter().any(|kind| command.contains(kind));
        let has_warned = TWIN_WARNINGS.iter().any(|warning| output.contains(warning));
        if !is_accepted && !has_warned {
            return;
        }
        let is_given_up = is_accepted || (has_warned && command.starts_with("evacuate"));
        for index in 0..DEVICES {
            let device = self.devices[index];
            let Some(mapping) = self.stored(device).await else { continue };
            let is_named = command.contains(device.id)
                || ["--from", "--empty", "evacuate"]
                    .iter()
                    .any(|word| command.contains(&format!("{word} {}", mapping.hub)));
            let is_member = mapping.r#move.is_some_and(|active| {
                command.contains(&active.migration)
                    || command.contains(&active.from)
                    || command.split(' ').any(|word| active.migration == format!("migrations/{word}"))
            });
            let is_taken_along = device.is_in_group && self.group_hub.is_some();
            self.devices[index].may_lose_twin |= (is_given_up && (is_named || is_member)) || is_taken_along;
        }
    }

    /// Judges a device with an identity that has just registered at `hub`. `snapshot` precedes that registration.
    pub fn check_departure(&mut self, snapshot: &Snapshot, device: Device, hub: &str) {
        let origin = device.hub.unwrap();
        let left = |reason| Event::Left { device: device.id.to_owned(), hub: origin.to_owned(), reason };
        if origin == hub {
            if self.has(Trait::Resets) {
                self.ledger.note(&left(Departure::Reset));
            }
            return;
        }
        let trip = Trip {
            device: device.id,
            to: hub,
            last_outage: self.last_outage(origin).max(self.last_outage(hub)),
        };
        let excuse = |loss| match device.redirected_to {
            _ if device.is_in_group && self.group_hub.is_some() => Some(Departure::PointedGroup),
            Some(chosen) if chosen == hub => Some(Departure::Unannounced),
            _ if device.is_astray => Some(Departure::Unannounced),
            _ => Departure::find(snapshot, &trip, loss),
        };
        let twin_excuse = excuse(RiskKind::TwinNotCarried);
        if let Some(reason) = excuse(RiskKind::QueuedMessages) {
            self.ledger.note(&left(reason));
        }
        for moved in self.devices.iter_mut().filter(|moved| moved.id == device.id) {
            moved.may_lose_twin |= twin_excuse == Some(Departure::Unread);
        }
        if self.has(Trait::Resets) && twin_excuse.is_none() {
            self.violate(Invariant::ResetsAreAccepted, format!("a move has reset the twin of {}", device.id));
        }
    }

    fn last_outage(&self, hub: &str) -> Option<Timestamp> {
        let end = if self.hubs_down.contains(hub) {
            self.bed.clock.now()
        } else {
            *self.hubs_returned_at.get(hub)?
        };
        Some(Timestamp(end.micros() / 1_000))
    }
}
