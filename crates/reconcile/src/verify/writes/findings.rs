//! Counts the writes and messages that a migration has recently held, with the advice for its operator.

use std::collections::BTreeMap;

use berth_core::doubt::Doubt;
use berth_core::migration::Migration;
use berth_core::risk::{Affected, Risk, RiskKind};
use berth_core::{DeviceId, HubNo, MigrationNo, counted};
use berth_store::machine::Snapshot;

use super::has_dps_credential;
use super::refusal::{describe_unread, hub_name};
use crate::term::held_writes::{Refusals, UnreadCause};
use crate::verify::Verifier;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    NotConnected,
    NotArrived,
    NotReturned,
    NoCredential,
    Unread(Option<HubNo>, UnreadCause),
}

impl Verifier {
    /// Returns one finding for each cause.
    pub async fn held_write_findings(&self, no: MigrationNo) -> Vec<Risk> {
        let refused = {
            let held = self.term.held_writes.lock();
            let all = held.refusals.iter(self.term.clock.now_ms());
            let own = all.filter(|(_, refusals)| refusals.last.doubt.migration() == Some(no));
            Vec::from_iter(own.map(|(device, refusals)| (device.clone(), *refusals)))
        };
        if refused.is_empty() {
            return Vec::new();
        }
        let snapshot = self.term.directory.newest();
        berth_edge::scan_pool::run(move || summarize(&snapshot, no, &refused)).await.unwrap_or_default()
    }
}

fn summarize(snapshot: &Snapshot, no: MigrationNo, refused: &[(DeviceId, Refusals)]) -> Vec<Risk> {
    let Some(migration) = snapshot.migrations().get(no) else { return Vec::new() };
    let mut by_cause = BTreeMap::<_, (Affected, u64)>::new();
    for (device, refusals) in refused {
        let Some(cause) = standing_cause(snapshot, device, refusals) else { continue };
        let is_message = matches!(refusals.last.doubt, Doubt::Leaving { .. });
        let (affected, count) = by_cause.entry((cause, is_message)).or_default();
        affected.add(device.as_str());
        *count += refusals.count;
    }
    let findings = by_cause.into_iter().map(|((cause, is_message), (affected, count))| {
        let calls = if is_message { "messages" } else { "writes or messages" };
        let text = format!(
            "Berth has held {calls} {}, {}",
            counted(count, "time"),
            advise(snapshot, migration, cause)
        );
        Affected { advice: Some(text), ..affected }.into_risk(RiskKind::HeldWrites)
    });
    findings.collect()
}

/// Returns `None` if the hold has ended, as after the device's arrival or the operator's consent.
fn standing_cause(snapshot: &Snapshot, device: &DeviceId, Refusals { last, .. }: &Refusals) -> Option<Cause> {
    let mapping = snapshot.device(device).ok()??;
    let doubt = snapshot.doubt(device.as_str(), &mapping);
    doubt
        .or_else(|| Doubt::of_messages(snapshot.migrations(), &mapping))
        .filter(|doubt| *doubt == last.doubt)?;
    // Without the allowance, the last read still stands. Any other cause must not lead an operator to accept a loss.
    let unread =
        last.unread.filter(|unread| unread.cause != UnreadCause::NoAllowance || last.answer.is_none());
    Some(match (unread, last.doubt) {
        (Some(unread), _) => Cause::Unread(unread.hub, unread.cause),
        _ if !has_dps_credential(snapshot, &mapping) => Cause::NoCredential,
        (_, Doubt::Leaving { .. }) => Cause::NotConnected,
        (_, Doubt::Returning { .. }) => Cause::NotReturned,
        (_, Doubt::Switched { .. } | Doubt::Marked(_)) => Cause::NotArrived,
    })
}

fn advise(snapshot: &Snapshot, migration: &Migration, cause: Cause) -> String {
    match cause {
        Cause::NotConnected => format!(
            "because their devices were not connected; wait for the devices, or risk such messages with {}",
            migration.accept_advice(RiskKind::QueuedMessages.into())
        ),
        Cause::NotArrived => {
            let alternative = match () {
                () if migration.head.phase.is_terminal() => "remove those that are scrapped",
                () if migration.spec.is_source_lost => {
                    "roll back; if the hub is gone for good, complete the evacuation"
                }
                () => "roll back",
            };
            format!(
                "because their devices have not been seen at the target; wait until they register, or {alternative}"
            )
        }
        Cause::NotReturned => {
            "because their devices may still use the target; wait until Azure confirms their hub".to_owned()
        }
        Cause::NoCredential => {
            "because it cannot read DPS; give the scope a credential, so that DPS can confirm the devices"
                .to_owned()
        }
        Cause::Unread(hub, cause) => format!(
            "because it has not read their twins {}; if that lasts, run `berth doctor`",
            describe_unread(cause, &hub_name(snapshot, hub))
        ),
    }
}
