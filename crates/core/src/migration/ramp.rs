//! How fast a migration goes, when it goes on by itself, and when it stops by itself.

use super::{Migration, MigrationHead, Mode, Phase, SHARE_PARTS, Tally};
use crate::Timestamp;

/// Longest name of the direct method or desired property by which devices are nudged, in bytes.
pub const NUDGE_BYTES_MAX: usize = 64;
/// Latest time after which members may count as late, in seconds: thirty days.
pub const LATE_SECONDS_MAX: u32 = 30 * 86_400;
/// Into how many parts the time is divided after which members are late: who is told within one of them is counted together.
const TOLD_PARTS: u64 = 8;
/// Most such counts that are kept.
pub const TOLD_MAX: usize = 9;
/// What of a wave has to have come before the next one begins by itself, where nobody says otherwise.
pub const READY_PARTS: u16 = 9_500;

/// How fast a migration goes, when it goes on by itself, and when it stops by itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ramp {
    /// Most devices a minute whose handover is begun; none means as many as the provisioning service's budget allows.
    pub per_minute: Option<u32>,
    /// What of the waves that are on their way has to have come before the next one begins by itself, of
    /// [`SHARE_PARTS`].
    pub ready_parts: u16,
    /// When it stops by itself.
    pub abort: Option<AbortRule>,
    /// How a device is told to register again, once DPS was told where.
    pub nudge: Option<Nudge>,
}

/// How a device is told to register again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Nudge {
    /// By this direct method, which it hears while it is connected.
    Method(String),
    /// By this desired property of its twin, which it also finds when it connects later.
    Property(String),
}

impl Default for Ramp {
    fn default() -> Self {
        Self { per_minute: None, ready_parts: READY_PARTS, abort: None, nudge: None }
    }
}

/// When a migration stops by itself. Shares are in [`SHARE_PARTS`], and of members of waves that are on their way: whoever
/// left it before its wave was is none of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AbortRule {
    /// More than this share has failed since the start or the last resumption: was taken to a third hub, or changed by
    /// somebody.
    pub failed_parts: Option<u16>,
    /// More than this share of those that DPS was told of has not come so many seconds after that, or after the last
    /// resumption.
    pub late: Option<(u16, u32)>,
    /// Whether it is rolled back then, and not just paused.
    pub rolls_back: bool,
}

/// How a migration breaks its abort rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Breach {
    /// So many have failed.
    Failed {
        /// How many.
        members: u64,
        /// Of how many.
        of: u64,
    },
    /// So many have not come yet.
    Late {
        /// How many.
        members: u64,
        /// Of how many.
        of: u64,
        /// After so many seconds.
        seconds: u64,
    },
}

impl std::fmt::Display for Breach {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Failed { members, of } => {
                write!(f, "abort rule: {members} of {of} devices have failed to move")
            }
            Self::Late { members, of, seconds } => {
                write!(f, "abort rule: {members} of {of} devices have not come after {seconds} s")
            }
        }
    }
}

impl Migration {
    /// Members of waves that are on their way.
    pub fn on_its_way(&self) -> Tally {
        let released = self.waves.iter().take(usize::from(self.head.released));
        released.fold(Tally::default(), |sum, wave| sum.plus(&wave.tally()))
    }

    /// Members that have failed while their waves were on their way: were taken to a third hub, or changed by somebody.
    pub fn failed(&self) -> u64 {
        let triples = self.waves.iter().flat_map(|wave| wave.triples.values());
        triples.fold(0, |sum, triple| sum.saturating_add(triple.failed))
    }

    /// Those of them that nobody has excused.
    fn failed_since(&self) -> u64 {
        self.failed().saturating_sub(self.head.excused)
    }

    /// Whether enough of the waves that are on their way has come for the next one to begin by itself, or, after the last,
    /// for what is left to settle. Who is cut over is there at once, so that Azure has to agree of enough before the next
    /// wave follows.
    pub fn is_ready_for_next_wave(&self) -> bool {
        let (tally, parts) = (self.on_its_way(), self.spec.ramp.ready_parts);
        // Whoever has failed will not come. Before the next wave that speaks against it; after the last nobody waits for them.
        let failed = if self.is_all_released() { 0 } else { self.failed_since() };
        let of = tally.all().saturating_add(failed);
        match self.spec.mode {
            Mode::CutOver => self.is_all_released() || is_share(tally.agreed(), of, parts),
            Mode::Handover => is_share(tally.at(true), of, parts),
        }
    }

    /// Whether a pause would keep anything from being begun: a wave, or a device of a handover that most have come of.
    pub fn begins_more(&self) -> bool {
        let tally = self.tally();
        match self.head.phase {
            Phase::Moving => true,
            Phase::Settling => self.spec.mode == Mode::Handover && tally.at(false) > tally.awaited(),
            _ => false,
        }
    }

    /// How it breaks its abort rule, if it does.
    pub fn breach(&self, now: Timestamp) -> Option<Breach> {
        let rule = self.spec.ramp.abort?;
        if !matches!(self.head.phase, Phase::Moving | Phase::Settling) {
            return None;
        }
        let (tally, failed) = (self.on_its_way(), self.failed_since());
        let of = tally.all().saturating_add(failed);
        if rule.failed_parts.is_some_and(|most| exceeds(failed, of, most)) {
            return Some(Breach::Failed { members: failed, of });
        }
        let (most, seconds) = rule.late?;
        let after_ms = u64::from(seconds) * 1_000;
        // Remarks and further waves are kept under the phase that they were made in: the first of them in a row entered it.
        let since = self.history.values().rev().skip_while(|change| change.phase != Phase::Moving);
        let resumed = since.take_while(|change| change.phase == Phase::Moving).last()?;
        // Of those told a moment ago nobody knows who has come. All of them count as awaited still, so that nobody is taken to
        // be late who is not; who is late is counted in full once the last was told long enough ago.
        let lately = self.head.told.iter().filter(|(at, _)| now.0.saturating_sub(at.0) < after_ms);
        let lately = lately.fold(0u64, |sum, (_, members)| sum.saturating_add(*members));
        let missing = match self.spec.mode {
            Mode::Handover => tally.awaited(),
            // They are at their targets for callers; whether they registered there is for Azure to tell.
            Mode::CutOver => tally.unconfirmed(),
        };
        let (late, of) = (missing.saturating_sub(lately), tally.told());
        let is_late = now.0.saturating_sub(resumed.at.0) >= after_ms && exceeds(late, of, most);
        is_late.then_some(Breach::Late { members: late, of, seconds: seconds.into() })
    }
}

impl MigrationHead {
    /// Keeps that DPS was told of so many members, for as long as these cannot be late.
    pub(crate) fn note_told(&mut self, ramp: &Ramp, members: u64, now: Timestamp) {
        let Some((_, seconds)) = ramp.abort.and_then(|rule| rule.late) else { return };
        let after_ms = u64::from(seconds) * 1_000;
        let part = |at: Timestamp| at.0 / (after_ms / TOLD_PARTS).max(1);
        self.told.retain(|(at, _)| now.0.saturating_sub(at.0) < after_ms);
        match self.told.last_mut().filter(|(at, _)| part(*at) == part(now)) {
            Some((at, count)) => (*at, *count) = (now, count.saturating_add(members)),
            None => self.told.push((now, members)),
        }
    }

    /// Takes so many of them back, the latest first: DPS was not told of them after all.
    pub(crate) fn take_back_told(&mut self, mut members: u64) {
        for (_, count) in self.told.iter_mut().rev() {
            let taken = members.min(*count);
            (*count, members) = (*count - taken, members - taken);
        }
    }
}

/// Whether so many are at least this share of all.
fn is_share(count: u64, of: u64, parts: u16) -> bool {
    u128::from(count) * u128::from(SHARE_PARTS) >= u128::from(of) * u128::from(parts)
}

/// Whether so many are more than this share of all.
fn exceeds(count: u64, of: u64, parts: u16) -> bool {
    u128::from(count) * u128::from(SHARE_PARTS) > u128::from(of) * u128::from(parts)
}
