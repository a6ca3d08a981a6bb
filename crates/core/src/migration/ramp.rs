//! Rate limits, wave thresholds and abort rules of a migration.

use super::{MemberTally, Migration, MigrationHead, Mode, Phase, SHARE_PARTS};
use crate::disconnect::DISCONNECT_SECONDS;
use crate::{Revision, Timestamp};

/// Maximum length of a nudge's method or property name.
pub const NUDGE_BYTES_MAX: usize = 64;
/// Maximum time limit in [`AbortRule::late`].
pub const LATE_SECONDS_MAX: u32 = 30 * 86_400;
/// Number of buckets per time limit in which recently instructed members are counted.
const TIME_BUCKETS: u64 = 8;
/// Maximum stored buckets. The time window can overlap one more than `TIME_BUCKETS`.
pub const INSTRUCTED_BUCKETS_MAX: usize = 9;
/// Default for [`Ramp::ready_parts`]: 95%.
pub const READY_PARTS: u16 = 9_500;

/// Controls the pace of a migration. Shares are out of [`SHARE_PARTS`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ramp {
    /// Maximum devices that a handover instructs per minute. With `None`, only the DPS budget applies.
    pub per_minute: Option<u32>,
    /// Share of the released members that must arrive before the next wave is released automatically.
    pub ready_parts: u16,
    pub abort: Option<AbortRule>,
    /// Sent to each device after its enrollment is updated.
    pub nudge: Option<Nudge>,
}

/// Asks a device to register again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Nudge {
    /// Calls this direct method. Only a connected device receives it.
    Method(String),
    /// Sets this desired property. An offline device sees it when it connects.
    Property(String),
    /// Disables the identity for this many seconds.
    Disconnect(u32),
}

impl Nudge {
    /// Returns the reason why the nudge is invalid, if any.
    pub fn problem(&self) -> Option<String> {
        let is_name = |name: &str| {
            (1..=NUDGE_BYTES_MAX).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic())
        };
        let problem = match self {
            Self::Method(name) if !is_name(name) => "method name must have",
            // IoT Hub does not allow these characters in twin keys.
            Self::Property(name) if !is_name(name) || name.contains(['.', '$', '#']) => {
                "property name must not contain `.`, `$` or `#`, and must have"
            }
            Self::Disconnect(seconds) if !DISCONNECT_SECONDS.contains(seconds) => {
                return Some(format!("a disconnect of {seconds} s is out of range; use 10 s to 30 min"));
            }
            _ => return None,
        };
        Some(format!("the nudge {problem} 1 to {NUDGE_BYTES_MAX} printable ASCII characters without spaces"))
    }
}

impl Default for Ramp {
    fn default() -> Self {
        Self { per_minute: None, ready_parts: READY_PARTS, abort: None, nudge: None }
    }
}

/// Pauses or rolls back a migration automatically.
///
/// Shares are out of [`SHARE_PARTS`] and cover released waves only. A device that left before its wave was
/// released does not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AbortRule {
    /// Maximum share of members that were diverted or changed elsewhere since the start or the last resume.
    pub failed_parts: Option<u16>,
    /// Maximum share of instructed members that are late, and the time limit in seconds. A resume restarts
    /// the time.
    pub late: Option<(u16, u32)>,
    /// Roll back instead of pausing.
    pub rolls_back: bool,
}

/// A violation of the abort rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AbortBreach {
    Failed { members: u64, total: u64 },
    Late { members: u64, total: u64, seconds: u64 },
}

impl std::fmt::Display for AbortBreach {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Failed { members, total } => {
                write!(f, "abort rule: {members} of {total} devices have failed to move")
            }
            Self::Late { members, total, seconds } => {
                write!(f, "abort rule: {members} of {total} devices have not arrived after {seconds} s")
            }
        }
    }
}

impl Migration {
    /// Returns the nudge in use.
    pub fn nudge(&self) -> Option<&Nudge> {
        self.head.nudge.as_ref().map_or(&self.spec.ramp.nudge, |(_, nudge)| nudge).as_ref()
    }

    /// Returns the revision at which the nudge was last replaced, if any. Each replacement restarts the nudges.
    pub fn nudge_revision(&self) -> Option<Revision> {
        self.head.nudge.as_ref().map(|(revision, _)| *revision)
    }

    /// Counts the active members of released waves.
    pub fn released_tally(&self) -> MemberTally {
        let released = self.waves.iter().take(usize::from(self.head.released));
        released.fold(MemberTally::default(), |sum, wave| sum.plus(&wave.tally()))
    }

    /// Counts the members that were diverted or changed elsewhere after their wave was released.
    pub fn failed(&self) -> u64 {
        let pairs = self.waves.iter().flat_map(|wave| wave.pairs.values());
        pairs.fold(0, |sum, counts| sum.saturating_add(counts.failed))
    }

    fn failed_since_resume(&self) -> u64 {
        self.failed().saturating_sub(self.head.failed_at_resume)
    }

    /// Returns true if the next wave can be released automatically or, after the last wave, settling can
    /// begin.
    ///
    /// A handover counts arrived members. A cut-over counts settled members, because all arrive with the
    /// flip.
    pub fn is_ready_for_next_wave(&self) -> bool {
        let (tally, parts) = (self.released_tally(), self.spec.ramp.ready_parts);
        // Failed members never arrive. They hold back the next wave, but do not delay settling.
        let failed = if self.is_all_released() { 0 } else { self.failed_since_resume() };
        let total = tally.total().saturating_add(failed);
        match self.spec.mode {
            Mode::CutOver => self.is_all_released() || reaches_share(tally.settled(), total, parts),
            Mode::Handover => reaches_share(tally.at_target(), total, parts),
        }
    }

    /// Returns true if a pause could hold back work: the migration is moving, or a settling handover has
    /// uninstructed members.
    pub fn has_pausable_work(&self) -> bool {
        let tally = self.tally();
        match self.head.phase {
            Phase::Moving => true,
            Phase::Settling => {
                self.spec.mode == Mode::Handover && tally.at_source() > tally.awaiting_arrival()
            }
            _ => false,
        }
    }

    pub fn breach(&self, now: Timestamp, unconnected: u64) -> Option<AbortBreach> {
        let rule = self.spec.ramp.abort?;
        if !matches!(self.head.phase, Phase::Moving | Phase::Settling) {
            return None;
        }
        let (tally, failed) = (self.released_tally(), self.failed_since_resume());
        let total = tally.total().saturating_add(failed);
        if rule.failed_parts.is_some_and(|threshold| exceeds_share(failed, total, threshold)) {
            return Some(AbortBreach::Failed { members: failed, total });
        }
        let (threshold, seconds) = rule.late?;
        let after_ms = u64::from(seconds) * 1_000;
        // Find the last start or resume. Later remarks and wave releases also have the phase `MOVING`.
        let since = self.history.values().rev().skip_while(|change| change.phase != Phase::Moving);
        let resumed = since.take_while(|change| change.phase == Phase::Moving).last()?;
        // The counters do not show which recently instructed members have arrived, so assume that none has.
        // This never overcounts late members, and is exact once the time limit has passed for all.
        let recent =
            self.head.recently_instructed.iter().filter(|(at, _)| now.0.saturating_sub(at.0) < after_ms);
        let recent = recent.fold(0u64, |sum, (_, members)| sum.saturating_add(*members));
        let missing = match self.spec.mode {
            Mode::Handover => tally.awaiting_arrival(),
            // Lookups already return the target. Only Azure can confirm that the device registered there.
            Mode::CutOver => tally.unconfirmed(),
        };
        let late = missing.saturating_sub(recent).saturating_add(unconnected);
        let total = tally.instructed();
        let is_late = now.0.saturating_sub(resumed.at.0) >= after_ms && exceeds_share(late, total, threshold);
        is_late.then_some(AbortBreach::Late { members: late, total, seconds: seconds.into() })
    }
}

impl MigrationHead {
    /// Records newly instructed members, and drops the buckets that are older than the time limit.
    pub(crate) fn record_instructed(&mut self, ramp: &Ramp, members: u64, now: Timestamp) {
        let Some((_, seconds)) = ramp.abort.and_then(|rule| rule.late) else { return };
        let after_ms = u64::from(seconds) * 1_000;
        let bucket = |at: Timestamp| at.0 / (after_ms / TIME_BUCKETS).max(1);
        self.recently_instructed.retain(|(at, _)| now.0.saturating_sub(at.0) < after_ms);
        match self.recently_instructed.last_mut().filter(|(at, _)| bucket(*at) == bucket(now)) {
            Some((at, count)) => (*at, *count) = (now, count.saturating_add(members)),
            None => self.recently_instructed.push((now, members)),
        }
    }

    /// Subtracts members that are no longer instructed, newest bucket first.
    pub(crate) fn record_uninstructed(&mut self, mut members: u64) {
        for (_, count) in self.recently_instructed.iter_mut().rev() {
            let taken = members.min(*count);
            (*count, members) = (*count - taken, members - taken);
        }
    }
}

fn reaches_share(count: u64, total: u64, parts: u16) -> bool {
    u128::from(count) * u128::from(SHARE_PARTS) >= u128::from(total) * u128::from(parts)
}

fn exceeds_share(count: u64, total: u64, parts: u16) -> bool {
    u128::from(count) * u128::from(SHARE_PARTS) > u128::from(total) * u128::from(parts)
}
