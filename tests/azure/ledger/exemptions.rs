//! Every case in which an acknowledged write may be lost, and the facts that decide it. None asks for Berth's doubt.

use berth_core::migration::Phase;
use berth_core::{EvidenceSource, HubNo, Mapping};
use berth_emulator::RunningEmulator;
use berth_store::machine::Snapshot;

use super::Entry;
use super::apps::Payload;
use super::departures::Departure;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exemption {
    /// The test deleted the identity in use after the write. One hub behaves the same.
    Deleted,
    /// Opt-in: the write was in the device's twin, which its reprovisioning policy resets.
    ResetPolicy,
    /// Opt-in: an operator or the rule `enforce` has mapped the device to a copy, or has forgotten a straggler there.
    ChosenCopy,
    /// Opt-in: a migration moves a mapping without DPS. The write went to the move's other hub, or preceded the arrival.
    MoveWithoutDps,
    /// Opt-in: the operator has completed an evacuation from a lost source, and the write went to its target.
    CompletedEvacuation,
    /// Opt-in: the message was queued for a device that the operator had left behind as a straggler.
    Straggler,
    /// Inherent: the message was at the device's hub, which was then evacuated as lost. Every test brings that hub back,
    /// so Berth must restore its twins.
    LostHub,
    /// Inherent: the write was at the device's hub, and another tool then took the device to another DPS instance.
    OtherTool,
    /// The device has left without a migration, and no check has found that.
    UnfoundLeftover,
    /// The hub still showed a connection that had ended.
    LateConnected,
    /// The message was looked up before its device was instructed, and was still on its way then.
    InFlight,
    /// Inherent: the device was connected when the message was sent, and had left when the hub acknowledged it.
    Overtaken,
    /// The device left its queue behind in a [`Departure`]. A rollback's source does not count.
    Departed,
}

/// Something that a test does to the writes so far.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    HubLost(String),
    IdentityDeleted(&'static str),
    ScopeChanged(&'static str),
    Left { device: String, hub: String, reason: Departure },
}

/// Whether a device or its mapping has changed without a migration.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Stray {
    #[default]
    No,
    Unlisted,
    /// The drift list has the device.
    Listed,
}

/// The facts about one device at one time.
#[derive(Debug, Clone, Default)]
pub struct Moment {
    /// The hub that the device uses.
    pub home: Option<String>,
    pub stray: Stray,
    pub resets_twin: bool,
    pub is_enforced: bool,
    connected_to: Option<String>,
    /// The hubs that show a connection which has ended.
    late_hubs: Vec<String>,
    /// The source of the rollback that has redirected the device, while lookups name that source.
    rollback_source: Option<String>,
    /// The mapped hub, if a completed evacuation from a lost source has the device.
    standby: Option<String>,
    pub is_set_by_operator: bool,
    /// The operator's choice, which may have outlasted a migration.
    pub chosen_hub: Option<&'static str>,
    is_marked: bool,
    is_instructed: bool,
    is_straggler: bool,
    /// Both hubs of a member without DPS, until it has arrived.
    pending_hubs: Vec<String>,
    /// The hub to which a migration has mapped a device without DPS.
    switched_to: Option<String>,
}

impl Moment {
    pub fn observe(azure: &RunningEmulator, snapshot: &Snapshot, device: &str) -> Self {
        let late_hubs = azure.device(device).into_iter().filter(|at| at.shows_connected && !at.is_connected);
        let late_hubs = late_hubs.map(|at| at.hub).collect();
        let connected_to = azure.device(device).into_iter().find(|at| at.is_connected).map(|at| at.hub);
        let moment = Self { home: super::home(azure, device), connected_to, late_hubs, ..Self::default() };
        let Some(mapping) = snapshot.device(&device.parse().unwrap()).unwrap() else { return moment };
        let name = |hub: HubNo| snapshot.topology().hub(hub).map(|hub| hub.name.to_string());
        let returning = mapping.member.filter(|member| {
            let phase = snapshot.migrations().get(member.migration).map(|migration| migration.head.phase);
            phase == Some(Phase::RollingBack) && member.is_instructed && mapping.hub == Some(member.source)
        });
        let switch =
            snapshot.counted_unreachable_by(device, &mapping).and_then(|no| snapshot.migrations().get(no));
        let is_given_up = switch.is_some_and(|migration| {
            migration.spec.is_source_lost
                && matches!(migration.head.phase, Phase::Completing | Phase::Completed)
        });
        let is_migrated = mapping.member.is_some() || mapping.origin == berth_core::Origin::Migrated;
        let pending = mapping.member.filter(|member| !member.is_settled && mapping.scope.is_none());
        Self {
            rollback_source: returning
                .filter(|member| !member.is_settled)
                .and_then(|member| name(member.source)),
            standby: mapping.hub.filter(|_| is_given_up).and_then(name),
            is_set_by_operator: !is_migrated && mapping.evidence.source == EvidenceSource::Operator,
            is_instructed: mapping.member.is_some_and(|member| member.is_instructed),
            is_straggler: is_straggler(snapshot, device, &mapping),
            is_marked: mapping.standing_mark().is_some(),
            pending_hubs: pending
                .iter()
                .flat_map(|member| [member.source, member.target])
                .flat_map(name)
                .collect(),
            switched_to: mapping.hub.filter(|_| mapping.scope.is_none() && is_migrated).and_then(name),
            ..moment
        }
    }
}

/// Returns true from the operator's `complete --stragglers` until the device arrives.
fn is_straggler(snapshot: &Snapshot, device: &str, mapping: &Mapping) -> bool {
    snapshot.migrations().iter().any(|migration| {
        let no = migration.head.no;
        let is_pending = mapping.member.is_some_and(|member| member.migration == no && !member.is_settled);
        let outcome = snapshot.member_outcome(no, &device.parse().unwrap()).unwrap();
        (is_pending && migration.head.phase == Phase::Completing)
            || outcome.is_some_and(|outcome| migration.awaits_straggler(outcome, mapping))
    })
}

impl Exemption {
    const ALL: [Self; 13] = [
        Self::Deleted,
        Self::ResetPolicy,
        Self::ChosenCopy,
        Self::MoveWithoutDps,
        Self::CompletedEvacuation,
        Self::Straggler,
        Self::LostHub,
        Self::OtherTool,
        Self::UnfoundLeftover,
        Self::LateConnected,
        Self::InFlight,
        Self::Overtaken,
        Self::Departed,
    ];

    /// Returns the reason why `hub` may lose the write.
    pub(super) fn find(entry: &Entry, hub: &str) -> Option<Self> {
        let applies =
            |exemption: &Self| entry.moments.iter().any(|moment| exemption.applies(entry, hub, moment));
        Self::ALL.into_iter().find(applies)
    }

    fn applies(self, Entry { write, events, moments, .. }: &Entry, hub: &str, moment: &Moment) -> bool {
        let is_home = moment.home.as_deref() == Some(hub);
        let is_rollback_source = moment.rollback_source.as_deref() == Some(hub);
        let is_misled = !is_home && moment.stray != Stray::No && !moment.is_marked;
        let has_event = |is_it: &dyn Fn(&Event) -> bool| is_home && events.iter().any(is_it);
        match self {
            Self::Deleted => {
                has_event(&|event| matches!(event, Event::IdentityDeleted(id) if *id == write.device))
            }
            Self::ResetPolicy => is_home && moment.resets_twin && write.payload == Payload::Twin,
            Self::ChosenCopy => {
                is_misled
                    && (moment.is_set_by_operator || moment.is_enforced || moment.chosen_hub == Some(hub))
            }
            Self::MoveWithoutDps => {
                moment.pending_hubs.iter().any(|pending| pending == hub)
                    || (moment.switched_to.as_deref() == Some(hub) && !is_home)
            }
            Self::CompletedEvacuation => moment.standby.as_deref() == Some(hub) && !is_home,
            Self::Straggler => is_home && moment.is_straggler && write.payload == Payload::Message,
            Self::LostHub => {
                write.payload == Payload::Message
                    && has_event(&|event| matches!(event, Event::HubLost(lost) if lost == hub))
            }
            Self::OtherTool => {
                has_event(&|event| matches!(event, Event::ScopeChanged(id) if *id == write.device))
            }
            Self::UnfoundLeftover => is_misled && moment.stray == Stray::Unlisted,
            Self::LateConnected => {
                let needs_connection = is_rollback_source || (is_home && write.payload == Payload::Message);
                needs_connection && moment.late_hubs.iter().any(|late| late == hub)
            }
            Self::InFlight => {
                is_home
                    && write.payload == Payload::Message
                    && moment.is_instructed
                    && !moments[0].is_instructed
            }
            Self::Overtaken => {
                let is_connected = |moment: &Moment| moment.connected_to.as_deref() == Some(hub);
                write.payload == Payload::Message && is_connected(&moments[0]) && !is_connected(moment)
            }
            Self::Departed => {
                let has_left = has_event(
                    &|event| matches!(event, Event::Left { device, hub: left, .. } if *device == write.device && left == hub),
                );
                has_left && !is_rollback_source && write.payload == Payload::Message
            }
        }
    }
}
