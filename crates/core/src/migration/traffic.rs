//! Endpoints of Traffic Manager that turn with a population: what is asked for, how far each is, and which is next.
//!
//! The directory and its routes come first, Azure Resource Manager second; then what DNS answered before is waited out.
//! What an endpoint was before is noted before anything is written, so that a rollback knows what to go back to.

use std::cmp::Reverse;

use super::{Migration, Migrations, Mode, Phase};
use crate::{ArmName, Timestamp};

/// Most endpoints that turn with a population.
pub const TRAFFIC_STEPS_MAX: usize = 8;
/// Longest that their names are together, in bytes; a profile counts once for steps that follow each other. A specification
/// is kept in one row.
pub const TRAFFIC_BYTES_MAX: usize = 448;
/// Largest weight of an endpoint (Traffic Manager REST API, endpoints); the smallest is 1.
pub const WEIGHT_MAX: u16 = 1_000;
/// Longest time for which a profile's answers may be remembered, in seconds: a day. It is waited out.
pub const TTL_SECONDS_MAX: u32 = 86_400;
/// Longest text that is kept of what stands against a step, in bytes: how far all steps are is kept in one row.
pub const TROUBLE_BYTES_MAX: usize = 192;

/// The kind of an endpoint (Traffic Manager REST API, endpoints).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum EndpointKind {
    /// A resource of Azure.
    Azure = 0,
    /// Any host, by its name.
    External = 1,
    /// Another profile.
    Nested = 2,
}

impl EndpointKind {
    /// Every kind.
    pub const ALL: &'static [Self] = &[Self::Azure, Self::External, Self::Nested];

    /// The kind numbered `byte`, where there is one.
    pub fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.get(usize::from(byte)).copied()
    }

    /// Its name, as operators write it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Azure => "azure",
            Self::External => "external",
            Self::Nested => "nested",
        }
    }
}

/// Where a profile is in Azure. ARM compares names without case.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrafficProfile {
    /// The subscription's ID.
    pub subscription: ArmName,
    /// The resource group.
    pub resource_group: ArmName,
    /// The profile.
    pub profile: ArmName,
}

impl TrafficProfile {
    fn names(&self) -> [&ArmName; 3] {
        [&self.subscription, &self.resource_group, &self.profile]
    }

    /// Whether `other` is the same profile.
    pub fn is(&self, other: &Self) -> bool {
        self.names().into_iter().zip(other.names()).all(|(one, other)| one.same_as(other.as_str()))
    }
}

/// What of an endpoint may turn. In a change, what is not named stays; of what was found, what Azure does not tell.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct EndpointSetting {
    /// Its weight, 1 to [`WEIGHT_MAX`].
    pub weight: Option<u16>,
    /// Whether it takes part.
    pub is_enabled: Option<bool>,
}

impl EndpointSetting {
    /// Whether all that this names is so in `found`.
    pub fn holds_in(&self, found: &Self) -> bool {
        self.weight.is_none_or(|weight| found.weight == Some(weight))
            && self.is_enabled.is_none_or(|is_enabled| found.is_enabled == Some(is_enabled))
    }

    /// Of this, what `change` names.
    pub fn where_named_by(&self, change: &Self) -> Self {
        Self {
            weight: self.weight.filter(|_| change.weight.is_some()),
            is_enabled: self.is_enabled.filter(|_| change.is_enabled.is_some()),
        }
    }
}

impl std::fmt::Display for EndpointSetting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let on = self.is_enabled.map(|is_enabled| if is_enabled { "on" } else { "off" });
        match (self.weight, on) {
            (Some(weight), Some(on)) => write!(f, "weight {weight}, {on}"),
            (Some(weight), None) => write!(f, "weight {weight}"),
            (None, Some(on)) => f.write_str(on),
            (None, None) => f.write_str("nothing told"),
        }
    }
}

/// An endpoint that turns with a population.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrafficStep {
    /// The profile that it is in.
    pub profile: TrafficProfile,
    /// Its kind.
    pub kind: EndpointKind,
    /// Its name in the profile.
    pub endpoint: ArmName,
    /// What it becomes; at least one of both.
    pub change: EndpointSetting,
}

impl TrafficStep {
    /// Whether `other` is about the same endpoint.
    pub fn is_same_endpoint(&self, other: &Self) -> bool {
        self.profile.is(&other.profile)
            && self.kind == other.kind
            && self.endpoint.same_as(other.endpoint.as_str())
    }

    /// What is wrong with a step by itself.
    pub fn problem(&self) -> Option<String> {
        match self.change {
            EndpointSetting { weight: None, is_enabled: None } => {
                Some(format!("endpoint `{}` changes nothing; say its weight, or on or off", self.endpoint))
            }
            EndpointSetting { weight: Some(weight), .. } if !(1..=WEIGHT_MAX).contains(&weight) => {
                Some(format!(
                    "endpoint `{}` has a weight of {weight}; it is 1 to {WEIGHT_MAX}, and none is said by switching it off",
                    self.endpoint
                ))
            }
            _ => None,
        }
    }
}

impl std::fmt::Display for TrafficStep {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "endpoint `{}` of profile `{}`", self.endpoint, self.profile.profile)
    }
}

/// What is wrong with the steps of one migration.
pub(crate) fn problem_of(steps: &[TrafficStep]) -> Option<String> {
    if steps.len() > TRAFFIC_STEPS_MAX {
        return Some(format!(
            "{} Traffic Manager endpoints; at most {TRAFFIC_STEPS_MAX} are allowed",
            steps.len()
        ));
    }
    if let Some(problem) = steps.iter().find_map(TrafficStep::problem) {
        return Some(problem);
    }
    for (at, step) in steps.iter().enumerate() {
        if steps.iter().take(at).any(|before| before.is_same_endpoint(step)) {
            return Some(format!("{step} is named twice"));
        }
    }
    let bytes = bytes_of(steps);
    (bytes > TRAFFIC_BYTES_MAX).then(|| {
        format!("names of Traffic Manager endpoints of {bytes} bytes together; at most {TRAFFIC_BYTES_MAX} are allowed")
    })
}

/// How long the names of some steps are together; a profile counts once for steps that follow each other.
fn bytes_of(steps: &[TrafficStep]) -> usize {
    let mut before = None;
    let bytes = steps.iter().map(|step| {
        let profile: usize = match before.replace(&step.profile) == Some(&step.profile) {
            true => 0,
            false => step.profile.names().into_iter().map(|name| name.as_str().len()).sum(),
        };
        profile + step.endpoint.as_str().len()
    });
    bytes.sum()
}

/// How far a step is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(u8)]
pub enum TrafficStage {
    /// Nothing was done.
    #[default]
    Waiting = 0,
    /// What was there is noted, and it may have been turned.
    Intended = 1,
    /// It is turned.
    Done = 2,
    /// It may have been turned back.
    Returning = 3,
    /// It is as it was before.
    Returned = 4,
    /// It was not turned back, or given up before it was turned; why is kept as its trouble.
    LeftAlone = 5,
}

impl TrafficStage {
    /// Every stage, in order.
    pub const ALL: &'static [Self] =
        &[Self::Waiting, Self::Intended, Self::Done, Self::Returning, Self::Returned, Self::LeftAlone];

    /// The stage numbered `byte`, where there is one.
    pub fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.get(usize::from(byte)).copied()
    }

    /// Whether it is still to be turned.
    pub(crate) fn is_awaited(self) -> bool {
        matches!(self, Self::Waiting | Self::Intended)
    }

    /// Whether something is to be turned back.
    pub(crate) fn is_turned(self) -> bool {
        matches!(self, Self::Intended | Self::Done | Self::Returning)
    }
}

/// What an endpoint was before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TrafficBefore {
    /// The endpoint.
    pub setting: EndpointSetting,
    /// For how long the profile's answers are remembered, in seconds; at most [`TTL_SECONDS_MAX`].
    pub ttl_seconds: u32,
}

/// Where a step stands.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TrafficState {
    /// How far it is.
    pub stage: TrafficStage,
    /// What was there before; known from [`TrafficStage::Intended`] on.
    pub before: Option<TrafficBefore>,
    /// When it was found to be turned, turned back, or changed by somebody; 0 while it was not.
    pub at: Timestamp,
    /// What stands against it, in at most [`TROUBLE_BYTES_MAX`] bytes; empty where nothing does.
    pub trouble: String,
}

impl TrafficState {
    /// When what DNS answered before is forgotten everywhere, for a step that was turned, or turned back.
    pub fn waits_until(&self) -> Option<Timestamp> {
        let is_written = matches!(self.stage, TrafficStage::Done | TrafficStage::Returned);
        let ttl_ms = u64::from(self.before.filter(|_| is_written)?.ttl_seconds) * 1_000;
        Some(Timestamp(self.at.0.saturating_add(ttl_ms)))
    }
}

/// What was done with an endpoint, or seen of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TrafficEvent {
    /// It is about to be turned; this is what it is now.
    Intended(TrafficBefore),
    /// It is turned.
    Done,
    /// It is about to be turned back.
    Returning,
    /// It is as it was before.
    Returned,
    /// Somebody changed it: it is left as it is; what it is.
    LeftAlone(String),
    /// It could not be turned, or turned back; why.
    Failed(String),
}

/// Something that happened to a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrafficNote {
    /// The step, from 0.
    pub step: u8,
    /// What happened.
    pub event: TrafficEvent,
}

/// What comes next of a migration's steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrafficDue {
    /// To turn this one.
    Turn(u8),
    /// To turn this one back.
    Return(u8),
    /// To wait until what DNS answered before is forgotten.
    Until(Timestamp),
}

/// What is to be done about an endpoint, going by what was found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TrafficMove {
    /// To note what was found, with the profile's time to live, as what was there before.
    Keep,
    /// To note this.
    Note(TrafficEvent),
    /// To write this.
    Write(EndpointSetting),
}

impl TrafficStep {
    /// What is to be done to turn it.
    pub fn turning(&self, state: &TrafficState, found: &EndpointSetting) -> TrafficMove {
        let Some(before) = state.before else { return TrafficMove::Keep };
        if self.change.holds_in(found) {
            return TrafficMove::Note(TrafficEvent::Done);
        }
        let before = before.setting.where_named_by(&self.change);
        if before.holds_in(found) {
            return TrafficMove::Write(self.change);
        }
        let found = found.where_named_by(&self.change);
        TrafficMove::Note(TrafficEvent::Failed(format!(
            "somebody changed it to {found}; set it to {before} or {}, and resume the migration where it is paused",
            self.change
        )))
    }

    /// What is to be done to turn it back. What somebody else has made of it is left alone.
    pub fn returning(&self, state: &TrafficState, found: &EndpointSetting) -> TrafficMove {
        let before = state.before.unwrap_or_default().setting.where_named_by(&self.change);
        if before.holds_in(found) {
            return TrafficMove::Note(TrafficEvent::Returned);
        }
        if !self.change.holds_in(found) {
            let found = found.where_named_by(&self.change);
            let text = format!("somebody changed it to {found}; before it was {before}");
            return TrafficMove::Note(TrafficEvent::LeftAlone(text));
        }
        match state.stage {
            TrafficStage::Returning => TrafficMove::Write(before),
            _ => TrafficMove::Note(TrafficEvent::Returning),
        }
    }
}

impl Migration {
    /// Whether something stands against a step of a handover that is being completed: whoever asks for completion again has it
    /// done without.
    pub fn is_held_by_traffic(&self) -> bool {
        let is_stuck = |state: TrafficState| state.stage.is_awaited() && !state.trouble.is_empty();
        self.head.phase == Phase::Completing && self.traffic().any(|(.., state)| is_stuck(state))
    }

    /// Its steps, each with where it stands.
    pub fn traffic(&self) -> impl Iterator<Item = (u8, &TrafficStep, TrafficState)> {
        let state = |at: usize| self.head.traffic.get(at).cloned().unwrap_or_default();
        // No more than fit into a byte are ever written down.
        let steps =
            self.spec.traffic.get(..self.spec.traffic.len().min(TRAFFIC_STEPS_MAX)).unwrap_or_default();
        steps.iter().enumerate().map(move |(at, step)| (u8::try_from(at).unwrap_or(u8::MAX), step, state(at)))
    }

    /// What comes next of its steps; `None` where nothing is left to do, or nothing may be done now.
    pub fn traffic_due(&self, now: Timestamp) -> Option<TrafficDue> {
        // The directory, and its routes, come first: those of a handover turn when it is completed.
        let is_back = match (self.spec.mode, self.head.phase) {
            (Mode::CutOver, Phase::Moving) if self.is_all_released() => false,
            (Mode::Handover, Phase::Completing) => false,
            (_, Phase::RollingBack) => true,
            _ => return None,
        };
        let next = match is_back {
            false => {
                let mut steps = self.traffic();
                steps.find(|(.., state)| state.stage.is_awaited()).map(|(at, ..)| TrafficDue::Turn(at))
            }
            true => self.traffic_returning().first().copied().map(TrafficDue::Return),
        };
        let until = self.traffic().filter_map(|(.., state)| state.waits_until()).max();
        next.or_else(|| until.filter(|until| now < *until).map(TrafficDue::Until))
    }

    /// The steps to turn back now, while it is rolled back: from the last on, one after the other; where something stands against
    /// each that is left all of them, so that none waits for another's trouble to end.
    pub fn traffic_returning(&self) -> Vec<u8> {
        if self.head.phase != Phase::RollingBack {
            return Vec::new();
        }
        let turned = self.traffic().filter(|(.., state)| state.stage.is_turned());
        let mut turned: Vec<_> =
            turned.map(|(at, _, state)| (!state.trouble.is_empty(), Reverse(at))).collect();
        turned.sort_unstable();
        let count =
            if turned.first().is_some_and(|(is_in_trouble, _)| *is_in_trouble) { turned.len() } else { 1 };
        turned.into_iter().take(count).map(|(_, Reverse(at))| at).collect()
    }

    /// What its steps still have to do before it may go on, in words; `None` where they keep it from nothing.
    pub fn traffic_pending(&self, now: Timestamp) -> Option<String> {
        let told = |at: u8, what: &str| match self.spec.traffic.get(usize::from(at)) {
            Some(step) => format!("{step} is not {what} yet"),
            None => format!("step {at} is not {what} yet"),
        };
        Some(match self.traffic_due(now)? {
            TrafficDue::Turn(at) => told(at, "turned"),
            TrafficDue::Return(at) => told(at, "turned back"),
            TrafficDue::Until(until) => format!(
                "what DNS answered before may be remembered for {} s more",
                until.0.saturating_sub(now.0).div_ceil(1_000)
            ),
        })
    }
}

impl Migrations {
    /// For how long the answers of a profile were remembered when a migration last noted it, in seconds.
    pub fn ttl_known_of(&self, profile: &TrafficProfile) -> Option<u32> {
        let noted = self.iter().flat_map(|migration| {
            let of_profile = migration.traffic().filter(|(_, step, _)| step.profile.is(profile));
            of_profile.filter_map(|(.., state)| Some((migration.head.revision, state.before?.ttl_seconds)))
        });
        noted.max_by_key(|(revision, _)| *revision).map(|(_, ttl)| ttl)
    }

    /// The open migration that turns the same endpoint as `step`, if there is one.
    pub(crate) fn turning(&self, step: &TrafficStep) -> Option<&Migration> {
        self.open().find(|migration| migration.spec.traffic.iter().any(|other| other.is_same_endpoint(step)))
    }
}
