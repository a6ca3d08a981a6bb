//! What comes next in a migration: read off where it stands, with nothing left to choose for whoever carries it out.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::{Breach, Migration, MigrationSpec, Mode, Phase, Population, Target, TrafficDue};
use crate::{
    Capacity, ChunkNo, Hub, HubNo, Mapping, ObjectKind, Rejection, ScopeNo, Seats, StampNo, Timestamp,
    Topology, Verb, View, WaveNo,
};

/// How long a cut-over that nobody has to complete can be rolled back at least after its last flip, in seconds. Azure may
/// agree of all its members, or have no say, in the moment that they are moved.
pub const THINKING_SECONDS: u64 = 15 * 60;

/// What comes next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// Nothing, until somebody asks for it.
    Wait,
    /// To choose members from the directory, and to seal the population when all are taken in.
    Choose,
    /// To see of each member whether Azure agrees.
    Settle,
    /// To put members that are at their target back on their source, wherever they are.
    ReturnAtOnce,
    /// To have DPS told the source again.
    Return,
    /// To turn an endpoint of Traffic Manager, to turn it back, or to wait for what follows from that.
    Traffic(TrafficDue),
    /// This step.
    Do(Verb),
    /// This step, because its abort rule is broken.
    Abort(Verb, Breach),
}

/// What comes next in a migration.
pub fn next(migration: &Migration, now: Timestamp) -> Next {
    let head = &migration.head;
    if let (Some(breach), Some(rule)) = (migration.breach(now), migration.spec.ramp.abort) {
        match head.phase {
            _ if rule.rolls_back => return Next::Abort(Verb::RollBack { at_once: false }, breach),
            _ if migration.begins_more() => return Next::Abort(Verb::Pause, breach),
            _ => {}
        }
    }
    next_unless_aborted(migration, now)
}

/// What comes next in a migration, whatever its abort rule says.
pub fn next_unless_aborted(migration: &Migration, now: Timestamp) -> Next {
    let head = &migration.head;
    let is_selected = matches!(migration.spec.population, Population::Selected(_));
    let is_automatic = migration.spec.is_automatic;
    match head.phase {
        Phase::Planned if is_automatic && is_selected => Next::Do(Verb::Open),
        Phase::Staging if is_selected => Next::Choose,
        // Whoever asked for that was not to be asked again.
        Phase::Staged if is_automatic => Next::Do(Verb::Start { accepts_no_lever: true }),
        // A handover is moving until most have come; who is cut over, until Traffic Manager has followed.
        Phase::Moving if migration.is_all_released() => match migration.traffic_due(now) {
            Some(due) => Next::Traffic(due),
            None if migration.is_ready_for_next_wave() => Next::Do(Verb::Settle),
            None => Next::Wait,
        },
        Phase::Moving if is_automatic && migration.is_ready_for_next_wave() => {
            Next::Do(Verb::Release(WaveNo(head.released)))
        }
        // Its next wave follows when Azure agrees of enough.
        Phase::Moving if is_automatic && migration.spec.mode == Mode::CutOver => Next::Settle,
        Phase::Settling => {
            let tally = migration.tally();
            match tally.all() == tally.agreed() {
                // Who has not come is for Azure to tell of.
                false if migration.spec.mode == Mode::Handover => Next::Wait,
                false => Next::Settle,
                true if is_automatic && !is_fresh(migration, now) => {
                    Next::Do(Verb::Complete { stragglers_max: 0 })
                }
                // Until somebody ends it, it can be rolled back.
                true => Next::Wait,
            }
        }
        Phase::RollingBack
            if head.returns_at_once
                && migration.spec.mode == Mode::Handover
                && migration.tally().at(true) > 0 =>
        {
            Next::ReturnAtOnce
        }
        Phase::RollingBack if !head.leaves_stragglers && migration.tally().astray() > 0 => Next::Return,
        Phase::Completing | Phase::RollingBack | Phase::Cancelling => match head.folded < head.chunks {
            true => Next::Do(Verb::Fold {
                chunk: ChunkNo(head.folded),
                leaves_stragglers: head.leaves_stragglers,
            }),
            false => migration.traffic_due(now).map_or(Next::Do(Verb::Finish), Next::Traffic),
        },
        _ => Next::Wait,
    }
}

/// Whether a cut-over was flipped so lately that people may still think better of it.
fn is_fresh(migration: &Migration, now: Timestamp) -> bool {
    let flipped = migration.waves.iter().map(|wave| wave.state.flipped_at.0).max().unwrap_or(0);
    migration.spec.mode == Mode::CutOver && now.0 < flipped.saturating_add(THINKING_SECONDS * 1_000)
}

/// Whether the target has room for all devices of the hub or stamp that a migration selects; one that selects otherwise is
/// not judged before its members are known.
///
/// # Errors
/// [`Rejection::Full`] with the figures, or that no hub but theirs is open.
pub fn check_seats(view: &impl View, spec: &MigrationSpec) -> Result<(), Rejection> {
    let Population::Selected(selector) = &spec.population else { return Ok(()) };
    let topology = view.topology();
    let sources: Vec<&Hub> = topology
        .hubs()
        .filter(|hub| match (&selector.hub, &selector.stamp) {
            (Some(name), _) => hub.name == *name,
            (None, Some(name)) => topology.stamp(hub.stamp).is_some_and(|stamp| stamp.name == *name),
            (None, None) => false,
        })
        .collect();
    let Some(first) = sources.first() else { return Ok(()) };
    let asked = sources.iter().fold(0u64, |sum, hub| sum.saturating_add(view.hub_seats(hub.no).devices));
    let targets: Vec<&Hub> = topology.hubs().filter(|hub| spec.target.includes(topology, hub.no)).collect();
    let is_source = |hub: &Hub| sources.iter().any(|source| source.no == hub.no);
    let mut open = targets.iter().filter(|hub| topology.takes_newcomers(hub) && !is_source(hub)).peekable();
    // From one hub of a stamp to the others. A stamp that is closed altogether is refused as such.
    let stays_in_stamp = selector.hub.is_some()
        && matches!(spec.target, Target::Stamp(_))
        && targets.iter().any(|hub| is_source(hub) && topology.takes_newcomers(hub));
    if asked > 0 && stays_in_stamp && open.peek().is_none() {
        return Err(no_other_hub(spec));
    }
    if spec.overcommits || asked == 0 {
        return Ok(());
    }
    let kept = seats_kept(view, spec, &sources);
    let kept_at = |hub: &Hub| kept.get(&hub.no).copied().unwrap_or(0);
    let mut rooms: BTreeMap<StampNo, u64> = BTreeMap::new();
    for hub in open {
        let seats = view.hub_seats(hub.no);
        let room = hub.capacity.headroom(seats.taken()).unwrap_or(u64::MAX);
        let lacking = asked.saturating_sub(kept_at(hub));
        if room < lacking && matches!(spec.target, Target::Hub(_)) {
            return Err(full(ObjectKind::Hub, hub.name.as_str(), lacking, seats, hub.capacity.hard));
        }
        let of_stamp = rooms.entry(hub.stamp).or_default();
        *of_stamp = of_stamp.saturating_add(room).saturating_add(kept_at(hub));
    }
    for (no, at_hubs) in rooms {
        let Some(stamp) = topology.stamp(no) else { continue };
        let seats = view.stamp_seats(no);
        let at_stamp = match first.stamp == no {
            true => u64::MAX,
            false => {
                let kept =
                    topology.hubs().filter(|hub| hub.stamp == no).map(kept_at).fold(0, u64::saturating_add);
                stamp.capacity.headroom(seats.taken()).unwrap_or(u64::MAX).saturating_add(kept)
            }
        };
        if at_stamp.min(at_hubs) < asked {
            // Where its hubs are the narrower ones, what they hold together is what it holds.
            let hard = Some(seats.taken().saturating_add(at_stamp.min(at_hubs)));
            return Err(full(ObjectKind::Stamp, stamp.name.as_str(), asked, seats, hard));
        }
    }
    Ok(())
}

/// What is said where there is room without limit, but only where the devices leave.
pub fn no_other_hub(spec: &MigrationSpec) -> Rejection {
    let problem = "no other hub of its target takes newcomers; make one ACTIVE".to_owned();
    Rejection::BadMigration { name: spec.name.clone(), problem }
}

/// Seats that other migrations keep, by hub, for devices on the sources of an evacuation, which takes them over.
fn seats_kept(view: &impl View, spec: &MigrationSpec, sources: &[&Hub]) -> BTreeMap<HubNo, u64> {
    let mut kept: BTreeMap<HubNo, u64> = BTreeMap::new();
    let mut keep = |at: HubNo, on: HubNo, seats: u64| {
        if sources.iter().any(|source| source.no == on) {
            let count = kept.entry(at).or_default();
            *count = count.saturating_add(seats);
        }
    };
    let others = view.migrations().open().filter(|_| spec.is_evacuation());
    for ((source, target), triple) in others.flat_map(|other| &other.waves).flat_map(|wave| &wave.triples) {
        keep(*target, *source, triple.pointing.at(false));
        keep(*source, *target, triple.pointing.at(true));
    }
    kept
}

pub(super) fn full(kind: ObjectKind, name: &str, asked: u64, seats: Seats, hard: Option<u64>) -> Rejection {
    let (used, reserved, hard) = (seats.devices, seats.reserved, hard.unwrap_or(u64::MAX));
    Rejection::Full { kind, name: name.to_owned(), asked, used, reserved, hard }
}

/// Where devices of a migration come from. Those of one source go to one hub together, as far as it has room.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Source {
    /// The hub that they leave.
    pub hub: HubNo,
    /// The scope whose provisioning service is to send them on.
    pub scope: Option<ScopeNo>,
    /// The hub at which another migration, which they leave, keeps their seats.
    pub kept: Option<HubNo>,
}

impl Source {
    /// Where the device of this mapping comes from; none where it is on no hub.
    pub fn of(mapping: &Mapping) -> Option<Self> {
        let hub = mapping.hub?;
        let kept = mapping.member.map(|member| member.reserved_at(hub));
        Some(Self { hub, scope: mapping.scope, kept })
    }
}

/// The hub to which devices of `source` go, and how many more it takes at most: of the open hubs that the target means one
/// that their scope is linked to, where any has room; of these the one with the most room, then the emptiest, then by name.
/// `None` where there is no room.
pub fn target_for(view: &impl View, spec: &MigrationSpec, source: Source) -> Option<(HubNo, u64)> {
    let of_hub = |hub| view.hub_seats(hub);
    target_among(view.topology(), spec, source, of_hub, |stamp| view.stamp_seats(stamp))
}

/// As [`target_for`], where seats are taken as `of_hub` and `of_stamp` say.
pub(super) fn target_among(
    topology: &Topology,
    spec: &MigrationSpec,
    source: Source,
    of_hub: impl Fn(HubNo) -> Seats,
    of_stamp: impl Fn(StampNo) -> Seats,
) -> Option<(HubNo, u64)> {
    let stamp_of_source = topology.hub(source.hub).map(|hub| hub.stamp);
    let scope = source.scope.and_then(|no| topology.scope(no));
    let stamp_kept = source.kept.and_then(|kept| topology.keeps_seat_too(kept, source.hub));
    let room = |hub: &Hub| {
        let stamp = topology.stamp(hub.stamp)?;
        if !topology.takes_newcomers(hub) || hub.no == source.hub {
            return None;
        }
        let free = |capacity: Capacity, seats: Seats| match spec.overcommits {
            true => u64::MAX,
            false => capacity.headroom(seats.taken()).unwrap_or(u64::MAX),
        };
        // Who stays in its stamp has its seat there, as has whoever was on the way there.
        let at_hub = match source.kept == Some(hub.no) {
            true => u64::MAX,
            false => free(hub.capacity, of_hub(hub.no)),
        };
        let at_stamp = match stamp_of_source == Some(stamp.no) || stamp_kept == Some(stamp.no) {
            true => u64::MAX,
            false => free(stamp.capacity, of_stamp(stamp.no)),
        };
        Some(at_hub.min(at_stamp)).filter(|room| *room > 0)
    };
    let fitting = topology.hubs().filter(|hub| spec.target.includes(topology, hub.no));
    let fitting = fitting.filter_map(|hub| Some((hub.no, room(hub)?)));
    // A provisioning service sends nobody to a hub that it does not know.
    let is_strange = |hub: &HubNo| scope.is_some_and(|scope| !scope.linked_hubs.contains(hub));
    // Hubs come by name, and the first of equals is kept.
    fitting.min_by_key(|(hub, room)| (is_strange(hub), Reverse(*room), of_hub(*hub).taken()))
}
