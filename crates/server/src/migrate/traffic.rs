//! Turning endpoints of Traffic Manager with a population, and back.
//!
//! What comes next is read off the directory, as for all of a migration, and so is what was there before: it is noted before
//! anything is written. An endpoint has no version that a write could name, so that each write follows a read that showed
//! what was noted; what is as it should be already counts as done. What cannot be done pauses a cut-over, with what ARM
//! said, and unflips nothing. A handover, whose endpoints follow when it is completed, waits for them in that phase.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_core::migration::{
    EndpointSetting, Migration, Phase, TROUBLE_BYTES_MAX, TrafficBefore, TrafficDue, TrafficEvent,
    TrafficMove, TrafficNote, TrafficState, TrafficStep,
};
use berth_core::{MigrationNo, Rejection, Timestamp, Verb};
use berth_store::machine::{Machine, Snapshot};

use super::arm::{Arm, NoAnswer};
use super::{ACTOR, propose};
use crate::directory::Directory;
use crate::fence::{Fence, NoWrite};
use crate::raft::{Clock, RaftNode};
use crate::reconcile::{Trouble, millis};

/// Between two looks at what there is to do.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How often ARM may fail one after the other before it is said that it does.
const ATTEMPTS_MAX: u32 = 5;
/// Wait after the first failure; it doubles with each.
const AGAIN_AFTER: Duration = Duration::from_millis(500);
/// Longest wait that ARM may ask for before it is said that it does.
const PATIENCE: Duration = Duration::from_secs(60);
/// Between two tries to turn an endpoint of which it was said that it fails, where that pauses nothing.
const TRY_AGAIN_AFTER: Duration = Duration::from_secs(60);

/// Turns endpoints of Traffic Manager as the migrations of one node's directory ask for, while the node leads.
pub struct Turner {
    directory: Directory,
    raft: Arc<RaftNode<Machine>>,
    fence: Arc<Fence>,
    arm: Option<Arm>,
    clock: Arc<dyn Clock>,
    /// How ARM has failed of late.
    tries: BTreeMap<Turning, Tries>,
}

/// A step, and in which direction it goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Turning {
    no: MigrationNo,
    step: u8,
    is_back: bool,
}

#[derive(Debug, Clone, Copy, Default)]
struct Tries {
    failed: u32,
    not_before_ms: u64,
}

impl Turner {
    /// A turner that asks `arm`, where there is a credential for it, and has it write as `fence` says.
    pub fn new(
        directory: Directory,
        raft: Arc<RaftNode<Machine>>,
        fence: Arc<Fence>,
        arm: Option<Arm>,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self { directory, raft, fence, arm, clock, tries: BTreeMap::new() }
    }

    /// Turns endpoints while the node leads. Does not end.
    pub async fn run(mut self) {
        let mut leads = None;
        loop {
            let term = self.raft.leading_term();
            if term != leads {
                self.tries.clear();
                if let Some(arm) = &self.arm {
                    arm.begin();
                }
                // Whoever leads has to have seen what the leader before it did.
                leads = match term {
                    Some(_) if self.directory.barrier().await.is_ok() => term,
                    _ => None,
                };
            }
            let has_done = match leads {
                Some(term) => self.look(term).await,
                None => false,
            };
            if !has_done {
                tokio::time::sleep(LOOK_EVERY).await;
            }
        }
    }

    /// Takes the next step of each migration a bit further. False where nothing changed.
    async fn look(&mut self, term: u64) -> bool {
        // What is read now may be overwritten yet by the leader before.
        if self.fence.waits(term).is_some() {
            return false;
        }
        let snapshot = self.directory.newest();
        let due: Vec<Turning> = snapshot.migrations().open().flat_map(due_of).collect();
        drop(snapshot);
        self.tries.retain(|turning, _| due.contains(turning));
        let mut has_done = false;
        for turning in due {
            let not_before_ms = self.tries.get(&turning).map_or(0, |tries| tries.not_before_ms);
            if self.now_ms() >= not_before_ms {
                has_done |= self.turn(term, turning).await;
            }
        }
        has_done
    }

    /// Reads an endpoint, and does what follows from that.
    async fn turn(&mut self, term: u64, turning: Turning) -> bool {
        let Some((step, state)) = standing(&self.directory.newest(), turning) else { return false };
        let Some(arm) = &self.arm else {
            let why = "there is no credential for it; set `arm_credential` in [azure]".to_owned();
            return self.fail(turning, &state, why).await;
        };
        if let Err(no_answer) = arm.is_ready() {
            return self.stumble(turning, &state, no_answer).await;
        }
        let found = match arm.endpoint(&step).await {
            Ok(found) => found,
            Err(no_answer) => return self.stumble(turning, &state, no_answer).await,
        };
        let next = match turning.is_back {
            true => step.returning(&state, &found),
            false => step.turning(&state, &found),
        };
        match next {
            TrafficMove::Keep => match arm.ttl(&step).await {
                Ok(ttl) => self.keep(turning, &state, found, ttl).await,
                Err(no_answer) => self.stumble(turning, &state, no_answer).await,
            },
            TrafficMove::Note(TrafficEvent::Failed(why)) => self.fail(turning, &state, why).await,
            TrafficMove::Note(event) => self.note(turning, event).await.is_ok(),
            TrafficMove::Write(setting) => self.write(term, turning, (step, state), setting).await,
        }
    }

    /// Notes what an endpoint was before.
    async fn keep(
        &mut self,
        turning: Turning,
        state: &TrafficState,
        found: EndpointSetting,
        ttl: u64,
    ) -> bool {
        let ttl_seconds = u32::try_from(ttl).unwrap_or(u32::MAX);
        let before = TrafficBefore { setting: found, ttl_seconds };
        match self.note(turning, TrafficEvent::Intended(before)).await {
            Ok(()) => true,
            Err(Some(Rejection::BadMigration { problem, .. })) => self.fail(turning, state, problem).await,
            Err(_) => false,
        }
    }

    /// Has an endpoint changed, and sees whether it was.
    async fn write(
        &mut self,
        term: u64,
        turning: Turning,
        (step, state): (TrafficStep, TrafficState),
        setting: EndpointSetting,
    ) -> bool {
        let Some(arm) = &self.arm else { return false };
        let leave = || match standing(&self.directory.newest(), turning) {
            Some((_, now)) if now == state => self.fence.leave(term),
            _ => Err(NoWrite::Overtaken),
        };
        let told = match arm.change(&step, &setting, leave).await {
            // It may have been changed all the same.
            Err(NoAnswer::Unknown(trouble)) => match arm.endpoint(&step).await {
                Ok(found) if setting.holds_in(&found) => Ok(found),
                _ => Err(NoAnswer::Failed(trouble)),
            },
            told => told,
        };
        match told {
            Ok(found) if setting.holds_in(&found) => {
                let done = if turning.is_back { TrafficEvent::Returned } else { TrafficEvent::Done };
                self.note(turning, done).await.is_ok()
            }
            Ok(found) => {
                let why = format!("it is {found} after it was to be {setting}");
                self.stumble(turning, &state, NoAnswer::Failed(Trouble::Nonsense(why))).await
            }
            Err(no_answer) => self.stumble(turning, &state, no_answer).await,
        }
    }

    /// Minds that ARM gave no answer: it is asked again, or it is said what stands against it.
    async fn stumble(&mut self, turning: Turning, state: &TrafficState, no_answer: NoAnswer) -> bool {
        let trouble = match no_answer {
            NoAnswer::Fenced(no_write) => {
                self.wait(turning, no_write.retry_after());
                return false;
            }
            NoAnswer::NotNow(wait) if wait <= PATIENCE => {
                self.wait(turning, wait);
                return false;
            }
            NoAnswer::NotNow(wait) => {
                let why =
                    format!("it asked to be left alone for {} s more", wait.as_secs().saturating_add(1));
                return self.fail(turning, state, why).await;
            }
            NoAnswer::Missing(why) if turning.is_back => {
                return self.note(turning, TrafficEvent::LeftAlone(plain(&why))).await.is_ok();
            }
            NoAnswer::Missing(why) => return self.fail(turning, state, why).await,
            NoAnswer::Unknown(trouble) | NoAnswer::Failed(trouble) => trouble,
        };
        let asked = match &trouble {
            Trouble::Throttled { retry_after, .. } => *retry_after,
            Trouble::Away(_) => None,
            // It would be the same again.
            Trouble::Nonsense(_) | Trouble::NoAccess(_) => {
                return self.fail(turning, state, trouble.to_string()).await;
            }
        };
        let tries = self.tries.entry(turning).or_default();
        tries.failed += 1;
        let wait = asked.unwrap_or(AGAIN_AFTER * 2u32.pow((tries.failed - 1).min(ATTEMPTS_MAX)));
        if tries.failed >= ATTEMPTS_MAX || wait > PATIENCE {
            return self.fail(turning, state, trouble.to_string()).await;
        }
        tracing::debug!(migration = turning.no.0, step = turning.step, %trouble, "an endpoint is turned later");
        self.wait(turning, wait);
        false
    }

    /// Says what stands against a step. That pauses a cut-over; while a migration is rolled back, or a handover completed, the
    /// step is tried again after a while.
    async fn fail(&mut self, turning: Turning, state: &TrafficState, why: String) -> bool {
        let why = plain(&why);
        let phase = |migration: &Migration| migration.head.phase;
        let pauses = self.directory.newest().migrations().get(turning.no).map(phase) == Some(Phase::Moving);
        if !pauses {
            self.tries.remove(&turning);
            self.wait(turning, TRY_AGAIN_AFTER);
            if state.trouble == why {
                return false;
            }
        }
        tracing::warn!(migration = turning.no.0, step = turning.step, why, "an endpoint could not be turned");
        let is_noted = self.note(turning, TrafficEvent::Failed(why)).await.is_ok();
        if pauses {
            self.tries.remove(&turning);
        }
        is_noted
    }

    /// Notes something of a step; the refusal, where it is refused.
    async fn note(&self, turning: Turning, event: TrafficEvent) -> Result<(), Option<Rejection>> {
        let reason = match &event {
            TrafficEvent::Failed(why) => format!("Traffic Manager: {why}"),
            _ => "what Traffic Manager says".to_owned(),
        };
        let verb = Verb::Traffic(TrafficNote { step: turning.step, event });
        match propose(&self.directory, (ACTOR, &reason), turning.no, None, verb).await {
            Ok(Ok(_)) => Ok(()),
            // It is paused or rolled back meanwhile: the next look shows what comes next now.
            Ok(Err(rejection)) => {
                tracing::debug!(migration = turning.no.0, %rejection, "an endpoint could not be noted");
                Err(Some(rejection))
            }
            Err(error) => {
                tracing::debug!(migration = turning.no.0, %error, "an endpoint could not be noted");
                Err(None)
            }
        }
    }

    fn wait(&mut self, turning: Turning, wait: Duration) {
        let not_before_ms = self.now_ms().saturating_add(millis(wait));
        self.tries.entry(turning).or_default().not_before_ms = not_before_ms;
    }

    fn now_ms(&self) -> u64 {
        millis(self.clock.monotonic())
    }
}

/// What is to be turned now for a migration.
fn due_of(migration: &Migration) -> Vec<Turning> {
    let no = migration.head.no;
    // What is to be turned does not depend on the time.
    let mut due = match migration.traffic_due(Timestamp(0)) {
        Some(TrafficDue::Turn(step)) => vec![Turning { no, step, is_back: false }],
        _ => Vec::new(),
    };
    let returning = migration.traffic_returning();
    due.extend(returning.into_iter().map(|step| Turning { no, step, is_back: true }));
    due
}

/// A step that is to be turned so now, and where it stands.
fn standing(snapshot: &Snapshot, turning: Turning) -> Option<(TrafficStep, TrafficState)> {
    let migration = snapshot.migrations().get(turning.no)?;
    due_of(migration).contains(&turning).then_some(())?;
    let found = migration.traffic().find(|(at, ..)| *at == turning.step);
    found.map(|(_, step, state)| (step.clone(), state))
}

/// A text as it may be kept: in one line, and no longer than that.
fn plain(text: &str) -> String {
    let mut kept = String::new();
    for c in text.chars().map(|c| if c.is_control() { ' ' } else { c }) {
        if kept.len() + c.len_utf8() > TROUBLE_BYTES_MAX {
            break;
        }
        kept.push(c);
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_kept_of_a_text_is_short_and_in_one_line() {
        assert_eq!(plain("two\nlines\t"), "two lines ");
        let long = plain(&"ü".repeat(TROUBLE_BYTES_MAX));
        assert_eq!(long, "ü".repeat(TROUBLE_BYTES_MAX / 2));
    }
}
