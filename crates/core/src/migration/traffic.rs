//! Traffic Manager endpoint changes that accompany a migration.
//!
//! The mappings and routes change first, then the endpoints. The migration then waits for the DNS TTL. Each
//! endpoint's setting is recorded before it is changed, so that a rollback can restore it.

use std::cmp::Reverse;

use super::{Migration, Migrations, Mode, Phase};
use crate::{ArmName, Timestamp};

pub const TRAFFIC_STEPS_MAX: usize = 8;
/// Maximum total length of the steps' names, so that a spec fits in one row.
pub const TRAFFIC_BYTES_MAX: usize = 448;
/// Endpoint weights range from 1 to this value (Traffic Manager REST API, endpoints).
pub const WEIGHT_MAX: u16 = 1_000;
/// Maximum DNS TTL that a migration waits for.
pub const TTL_SECONDS_MAX: u32 = 86_400;
/// Maximum length of a step's error, so that the state of all steps fits in one row.
pub const TRAFFIC_ERROR_BYTES_MAX: usize = 192;

/// The kind of an endpoint (Traffic Manager REST API, endpoints).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum EndpointKind {
    /// An Azure resource.
    Azure = 0,
    /// Any host name.
    External = 1,
    /// Another profile.
    Nested = 2,
}

impl EndpointKind {
    pub const ALL: &'static [Self] = &[Self::Azure, Self::External, Self::Nested];

    pub fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.get(usize::from(byte)).copied()
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Azure => "azure",
            Self::External => "external",
            Self::Nested => "nested",
        }
    }
}

/// Identifies a profile in Azure Resource Manager.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrafficProfile {
    pub subscription: ArmName,
    pub resource_group: ArmName,
    pub profile: ArmName,
}

impl TrafficProfile {
    fn names(&self) -> [&ArmName; 3] {
        [&self.subscription, &self.resource_group, &self.profile]
    }

    /// Compares case-insensitively, as Azure does.
    pub fn same_as(&self, other: &Self) -> bool {
        self.names().into_iter().zip(other.names()).all(|(one, other)| one.same_as(other.as_str()))
    }
}

/// In a change, `None` means unchanged. In a value read from Azure, it means not reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct EndpointSetting {
    /// From 1 to [`WEIGHT_MAX`].
    pub weight: Option<u16>,
    pub is_enabled: Option<bool>,
}

impl EndpointSetting {
    /// Returns true if every field that is set has the same value in `current`.
    pub fn is_satisfied_by(&self, current: &Self) -> bool {
        self.weight.is_none_or(|weight| current.weight == Some(weight))
            && self.is_enabled.is_none_or(|is_enabled| current.is_enabled == Some(is_enabled))
    }

    /// Keeps only the fields that `change` sets.
    pub fn masked_by(&self, change: &Self) -> Self {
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
            (None, None) => f.write_str("not set"),
        }
    }
}

/// A change to one endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrafficStep {
    pub profile: TrafficProfile,
    pub kind: EndpointKind,
    pub endpoint: ArmName,
    /// At least one field must be set.
    pub change: EndpointSetting,
}

impl TrafficStep {
    pub fn is_same_endpoint(&self, other: &Self) -> bool {
        self.profile.same_as(&other.profile)
            && self.kind == other.kind
            && self.endpoint.same_as(other.endpoint.as_str())
    }

    /// Returns an error message if the step is invalid.
    pub fn problem(&self) -> Option<String> {
        match self.change {
            EndpointSetting { weight: None, is_enabled: None } => {
                Some(format!("endpoint `{}` changes nothing; set its weight, or on or off", self.endpoint))
            }
            EndpointSetting { weight: Some(weight), .. } if !(1..=WEIGHT_MAX).contains(&weight) => {
                Some(format!(
                    "endpoint `{}` has a weight of {weight}; use 1 to {WEIGHT_MAX}, or switch it off to \
                     stop its traffic",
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

/// Returns an error message if a migration's steps are invalid.
pub(crate) fn validate_steps(steps: &[TrafficStep]) -> Option<String> {
    if steps.len() > TRAFFIC_STEPS_MAX {
        return Some(format!(
            "{} Traffic Manager endpoints; at most {TRAFFIC_STEPS_MAX} are allowed",
            steps.len()
        ));
    }
    if let Some(problem) = steps.iter().find_map(TrafficStep::problem) {
        return Some(problem);
    }
    for (index, step) in steps.iter().enumerate() {
        if steps.iter().take(index).any(|before| before.is_same_endpoint(step)) {
            return Some(format!("{step} is named twice"));
        }
    }
    let bytes = name_bytes(steps);
    (bytes > TRAFFIC_BYTES_MAX).then(|| {
        format!("Traffic Manager names total {bytes} bytes; at most {TRAFFIC_BYTES_MAX} are allowed")
    })
}

/// Returns the total length of the names. Consecutive steps in one profile count that profile once.
fn name_bytes(steps: &[TrafficStep]) -> usize {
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

/// The progress of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(u8)]
pub enum TrafficStage {
    /// Not started.
    #[default]
    Waiting = 0,
    /// The baseline is recorded, and the change may have been applied.
    Intended = 1,
    /// The change is applied.
    Done = 2,
    /// The baseline may have been restored.
    Returning = 3,
    /// The baseline is restored.
    Returned = 4,
    /// Applying or restoring was abandoned. [`TrafficState::error`] has the reason.
    LeftAlone = 5,
}

impl TrafficStage {
    pub const ALL: &'static [Self] =
        &[Self::Waiting, Self::Intended, Self::Done, Self::Returning, Self::Returned, Self::LeftAlone];

    pub fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.get(usize::from(byte)).copied()
    }

    /// Returns true if the change still has to be applied.
    pub(crate) fn is_pending(self) -> bool {
        matches!(self, Self::Waiting | Self::Intended)
    }

    pub(crate) fn needs_restore(self) -> bool {
        matches!(self, Self::Intended | Self::Done | Self::Returning)
    }
}

/// An endpoint's state before the migration changed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TrafficBaseline {
    pub setting: EndpointSetting,
    /// The profile's DNS TTL. At most [`TTL_SECONDS_MAX`].
    pub ttl_seconds: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TrafficState {
    pub stage: TrafficStage,
    /// Set from [`TrafficStage::Intended`] on.
    pub before: Option<TrafficBaseline>,
    /// Time at which the step was applied, restored or abandoned, or 0.
    pub at: Timestamp,
    /// The last error, or empty. At most [`TRAFFIC_ERROR_BYTES_MAX`] bytes.
    pub error: String,
}

impl TrafficState {
    /// Returns when cached DNS answers expire, if the step was applied or restored.
    pub fn dns_expiry(&self) -> Option<Timestamp> {
        let is_written = matches!(self.stage, TrafficStage::Done | TrafficStage::Returned);
        let ttl_ms = u64::from(self.before.filter(|_| is_written)?.ttl_seconds) * 1_000;
        Some(Timestamp(self.at.0.saturating_add(ttl_ms)))
    }
}

/// Moves a step to the [`TrafficStage`] of the same name, or records a failure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TrafficEvent {
    Intended(TrafficBaseline),
    Done,
    Returning,
    Returned,
    /// The endpoint was changed outside Berth and will not be restored.
    LeftAlone(String),
    /// Applying or restoring failed. The stage does not change.
    Failed(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrafficUpdate {
    /// Index into the spec's steps.
    pub step: u8,
    pub event: TrafficEvent,
}

/// The next Traffic Manager task of a migration. A `u8` is a step index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrafficDue {
    Apply(u8),
    Restore(u8),
    /// Wait for cached DNS answers to expire.
    WaitUntil(Timestamp),
}

/// The leader's next action after reading an endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TrafficAction {
    /// Record the current setting and the profile's TTL.
    RecordBaseline,
    Record(TrafficEvent),
    /// Write this setting to Azure.
    Write(EndpointSetting),
}

impl TrafficStep {
    /// Returns the next action to apply the step.
    pub fn apply_action(&self, state: &TrafficState, current: &EndpointSetting) -> TrafficAction {
        let Some(before) = state.before else { return TrafficAction::RecordBaseline };
        if self.change.is_satisfied_by(current) {
            return TrafficAction::Record(TrafficEvent::Done);
        }
        let before = before.setting.masked_by(&self.change);
        if before.is_satisfied_by(current) {
            return TrafficAction::Write(self.change);
        }
        let current = current.masked_by(&self.change);
        TrafficAction::Record(TrafficEvent::Failed(format!(
            "changed outside Berth to {current}; set it to {before} or {}, then resume the migration if \
             it is paused",
            self.change
        )))
    }

    /// Returns the next action to restore the endpoint. A change made outside Berth is never overwritten.
    pub fn restore_action(&self, state: &TrafficState, current: &EndpointSetting) -> TrafficAction {
        let before = state.before.unwrap_or_default().setting.masked_by(&self.change);
        if before.is_satisfied_by(current) {
            return TrafficAction::Record(TrafficEvent::Returned);
        }
        if !self.change.is_satisfied_by(current) {
            let current = current.masked_by(&self.change);
            let text = format!("changed outside Berth to {current}; the original setting was {before}");
            return TrafficAction::Record(TrafficEvent::LeftAlone(text));
        }
        match state.stage {
            TrafficStage::Returning => TrafficAction::Write(before),
            _ => TrafficAction::Record(TrafficEvent::Returning),
        }
    }
}

impl Migration {
    /// Returns true if a failed step blocks a completing handover. A second `complete` abandons the pending
    /// steps.
    pub fn is_blocked_by_traffic(&self) -> bool {
        self.head.phase == Phase::Completing && self.has_failed_step()
    }

    /// Returns true if a failed step has paused a cut-over. From feature level 9, `complete` abandons the pending
    /// steps. Only an operator completes a paused migration.
    pub fn is_paused_by_traffic(&self) -> bool {
        self.head.phase == Phase::Paused && self.has_failed_step()
    }

    fn has_failed_step(&self) -> bool {
        self.traffic().any(|(.., state)| state.stage.is_pending() && !state.error.is_empty())
    }

    /// Returns the steps whose endpoints must be read before the next write.
    ///
    /// Only the first write has any. After it, stopping early could leave a profile without an enabled endpoint.
    pub fn traffic_to_check(&self) -> Vec<TrafficStep> {
        let was_needless = |step: &TrafficStep, state: &TrafficState| {
            state.stage == TrafficStage::Done
                && state.before.is_some_and(|before| step.change.is_satisfied_by(&before.setting))
        };
        let mut steps = self.traffic().skip_while(|(_, step, state)| was_needless(step, state));
        let is_first = steps.next().is_some_and(|(.., state)| state.stage == TrafficStage::Intended);
        if !is_first || self.head.phase == Phase::RollingBack {
            return Vec::new();
        }
        steps.map(|(_, step, _)| step.clone()).collect()
    }

    /// Returns each step with its index and state.
    pub fn traffic(&self) -> impl Iterator<Item = (u8, &TrafficStep, TrafficState)> {
        let state = |index: usize| self.head.traffic.get(index).cloned().unwrap_or_default();
        // Validation limits the step count, so each index fits in a byte.
        let steps =
            self.spec.traffic.get(..self.spec.traffic.len().min(TRAFFIC_STEPS_MAX)).unwrap_or_default();
        steps
            .iter()
            .enumerate()
            .map(move |(index, step)| (u8::try_from(index).unwrap_or(u8::MAX), step, state(index)))
    }

    /// Returns the next Traffic Manager task, or `None` if none is due.
    pub fn traffic_due(&self, now: Timestamp) -> Option<TrafficDue> {
        // Steps follow the route switch. In a handover, that happens on completion.
        let is_rollback = match (self.spec.mode, self.head.phase) {
            (Mode::CutOver, Phase::Moving) if self.is_all_released() => false,
            (Mode::Handover, Phase::Completing) => false,
            (_, Phase::RollingBack) => true,
            _ => return None,
        };
        let next = match is_rollback {
            false => {
                let mut steps = self.traffic();
                steps.find(|(.., state)| state.stage.is_pending()).map(|(index, ..)| TrafficDue::Apply(index))
            }
            true => self.traffic_to_restore(&[]).first().copied().map(TrafficDue::Restore),
        };
        let until = self.traffic().filter_map(|(.., state)| state.dns_expiry()).max();
        next.or_else(|| until.filter(|until| now < *until).map(TrafficDue::WaitUntil))
    }

    /// Returns the steps that a rollback should restore now.
    ///
    /// Steps are restored one at a time, last first. If all remaining steps have failed, all are retried, so
    /// that none blocks another. The `unconfirmed` steps only await another read, so they are due beside the next one.
    pub fn traffic_to_restore(&self, unconfirmed: &[u8]) -> Vec<u8> {
        if self.head.phase != Phase::RollingBack {
            return Vec::new();
        }
        let applied = self.traffic().filter(|(.., state)| state.stage.needs_restore());
        let (waiting, mut applied): (Vec<_>, Vec<_>) = applied
            .map(|(index, _, state)| (!state.error.is_empty(), Reverse(index)))
            .partition(|(_, Reverse(index))| unconfirmed.contains(index));
        applied.sort_unstable();
        let count = if applied.first().is_some_and(|(has_error, _)| *has_error) { applied.len() } else { 1 };
        applied.into_iter().take(count).chain(waiting).map(|(_, Reverse(index))| index).collect()
    }

    /// Describes the Traffic Manager task that the migration is waiting for.
    pub fn traffic_pending(&self, now: Timestamp) -> Option<String> {
        let describe = |index: u8, action: &str| match self.spec.traffic.get(usize::from(index)) {
            Some(step) => format!("{step} is not {action} yet"),
            None => format!("step {index} is not {action} yet"),
        };
        Some(match self.traffic_due(now)? {
            TrafficDue::Apply(index) => describe(index, "switched"),
            TrafficDue::Restore(index) => describe(index, "restored"),
            TrafficDue::WaitUntil(until) => format!(
                "old DNS answers may be cached for {} s more",
                until.0.saturating_sub(now.0).div_ceil(1_000)
            ),
        })
    }
}

impl Migrations {
    /// Returns the profile's most recently recorded DNS TTL, in seconds.
    pub fn recorded_ttl(&self, profile: &TrafficProfile) -> Option<u32> {
        let recorded = self.iter().flat_map(|migration| {
            let steps = migration.traffic().filter(|(_, step, _)| step.profile.same_as(profile));
            steps.filter_map(|(.., state)| Some((migration.head.revision, state.before?.ttl_seconds)))
        });
        recorded.max_by_key(|(revision, _)| *revision).map(|(_, ttl)| ttl)
    }

    /// Returns the open migration that changes the same endpoint as `step`.
    pub(crate) fn endpoint_owner(&self, step: &TrafficStep) -> Option<&Migration> {
        self.open().find(|migration| migration.spec.traffic.iter().any(|other| other.is_same_endpoint(step)))
    }
}
