//! Switches Traffic Manager endpoints for a migration, and restores them in a rollback.
//!
//! The leader records an endpoint's previous setting in the directory before it writes. Endpoints have no
//! etag, so each write follows a read that matched the recorded setting. An endpoint that already has the new
//! setting counts as done. The first write waits until all endpoints have been read.
//!
//! A write can land after its call has ended. A rollback therefore restores an endpoint at once, but records that
//! only after a read that no late write can follow.
//!
//! A lasting failure pauses a cut-over with ARM's error, and undoes no flip. A handover switches endpoints
//! while it completes, and waits in that phase.

pub mod arm;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_consensus::fence::FenceError;
use berth_core::migration::{
    EndpointSetting, Migration, Phase, TRAFFIC_ERROR_BYTES_MAX, TrafficAction, TrafficBaseline, TrafficDue,
    TrafficEvent, TrafficState, TrafficStep, TrafficUpdate,
};
use berth_core::{Backoff, MigrationAction, MigrationNo, Rejection, Timestamp};
use berth_edge::audit::{AuditLog, AuditResult, describe_switch};
use berth_proto::convert::migration_name;
use berth_reconcile::{AzureApiError, Term, millis};
use futures_util::future::try_join_all;

use crate::members::{ACTOR, propose};
use crate::traffic::arm::{ArmClient, ArmError};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Consecutive failures after which the error is recorded in the migration.
const ATTEMPTS_MAX: u32 = 5;
const RETRY_DELAYS: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(16));
/// A longer `Retry-After` is recorded as a failure.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);
/// Retry interval after a recorded failure that did not pause the migration.
const FAILED_RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Berth assumes that a write takes effect within this time, or never.
const LATE_WRITE_MAX: Duration = Duration::from_secs(10);
/// Interval between the reads of a restored endpoint that a late write may still change.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The leader task that switches endpoints.
pub struct TrafficSwitcher {
    term: Arc<Term>,
    arm: Option<Arc<ArmClient>>,
    audit: AuditLog,
    retries: BTreeMap<EndpointSwitch, RetryState>,
    /// Until this time, an earlier term's write or one of unknown outcome may still land.
    unsure_until_ms: u64,
    /// The endpoints that were restored before that time. They do not delay the restoration of the others.
    unconfirmed: BTreeSet<EndpointSwitch>,
}

/// One traffic step of a migration, with its direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct EndpointSwitch {
    no: MigrationNo,
    step: u8,
    is_rollback: bool,
}

#[derive(Debug, Clone, Copy, Default)]
struct RetryState {
    failures: u32,
    not_before_ms: u64,
}

impl TrafficSwitcher {
    pub fn new(term: Arc<Term>, arm: Option<Arc<ArmClient>>, audit: AuditLog) -> Self {
        let unsure_until_ms = millis(term.clock.monotonic() + LATE_WRITE_MAX);
        Self { term, arm, audit, retries: BTreeMap::new(), unsure_until_ms, unconfirmed: BTreeSet::new() }
    }

    pub async fn run(mut self) -> ! {
        if let Some(arm) = &self.arm {
            arm.start_term();
        }
        loop {
            if !self.advance_all().await {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Advances every due step. Returns true if anything changed, as do the methods below.
    async fn advance_all(&mut self) -> bool {
        // The previous leader's write may still be in flight, so a read could be stale.
        if self.term.azure.write_delay().is_some() {
            return false;
        }
        let snapshot = self.term.directory.newest();
        let due: Vec<_> =
            snapshot.migrations().open().flat_map(|migration| self.due_switches(migration)).collect();
        drop(snapshot);
        self.retries.retain(|switch, _| due.contains(switch));
        self.unconfirmed.retain(|switch| due.contains(switch));
        let mut has_changed = false;
        for switch in due {
            let not_before_ms = self.retries.get(&switch).map_or(0, |retries| retries.not_before_ms);
            if self.now_ms() >= not_before_ms {
                has_changed |= self.advance(switch).await;
            }
        }
        has_changed
    }

    /// Reads an endpoint and performs the step's next action.
    async fn advance(&mut self, switch: EndpointSwitch) -> bool {
        let Some((step, state)) = self.due_step(switch) else { return false };
        let Some(arm) = &self.arm else {
            let problem = "no credential is configured; set `arm_credential` in [azure]".to_owned();
            return self.fail(switch, &state, problem).await;
        };
        let others =
            self.term.directory.newest().migrations().get(switch.no).map(Migration::traffic_to_check);
        let others = others.unwrap_or_default();
        if let Err(error) = arm.check_budget(others.len()) {
            return self.handle_error(switch, &state, error).await;
        }
        let read_at_ms = self.now_ms();
        let actual = match arm.endpoint(&step).await {
            Ok(actual) => actual,
            Err(error) => return self.handle_error(switch, &state, error).await,
        };
        let next = match switch.is_rollback {
            true => step.restore_action(&state, &actual),
            false => step.apply_action(&state, &actual),
        };
        match next {
            TrafficAction::RecordBaseline => match arm.ttl(&step).await {
                Ok(ttl) => self.record_previous(switch, &state, actual, ttl).await,
                Err(error) => self.handle_error(switch, &state, error).await,
            },
            TrafficAction::Record(TrafficEvent::Failed(problem)) => self.fail(switch, &state, problem).await,
            TrafficAction::Record(TrafficEvent::Returned) => self.record_returned(switch, read_at_ms).await,
            TrafficAction::Record(event) => self.record(switch, event).await.is_ok(),
            TrafficAction::Write(setting) => match check_endpoints(arm, &others).await {
                Ok(()) => self.write(switch, (step, state), actual, setting).await,
                Err(error) => self.handle_error(switch, &state, error).await,
            },
        }
    }

    /// Records the endpoint's setting before the switch.
    async fn record_previous(
        &mut self,
        switch: EndpointSwitch,
        state: &TrafficState,
        actual: EndpointSetting,
        ttl: u64,
    ) -> bool {
        let ttl_seconds = u32::try_from(ttl).unwrap_or(u32::MAX);
        let before = TrafficBaseline { setting: actual, ttl_seconds };
        match self.record(switch, TrafficEvent::Intended(before)).await {
            Ok(()) => true,
            Err(Some(Rejection::BadMigration { problem, .. })) => self.fail(switch, state, problem).await,
            Err(_) => false,
        }
    }

    /// Records that an endpoint is restored, unless a write may land after the call that has shown this.
    async fn record_returned(&mut self, switch: EndpointSwitch, called_at_ms: u64) -> bool {
        if called_at_ms >= self.unsure_until_ms {
            return self.record(switch, TrafficEvent::Returned).await.is_ok();
        }
        self.wait(switch, RECHECK_INTERVAL);
        self.unconfirmed.insert(switch)
    }

    /// Changes an endpoint and checks the result.
    async fn write(
        &mut self,
        switch: EndpointSwitch,
        (step, state): (TrafficStep, TrafficState),
        before: EndpointSetting,
        setting: EndpointSetting,
    ) -> bool {
        let Some(arm) = &self.arm else { return false };
        let permit = || match self.due_step(switch) {
            Some((_, current)) if current == state => self.term.azure.write_permit(),
            _ => Err(FenceError::Superseded),
        };
        // The write has its own line, because the commit that follows it can fail.
        let details = describe_switch(&step, &before, &setting, switch.is_rollback);
        let line = self.audit.begin("traffic.update", migration_name(switch.no), details);
        let sent_at_ms = self.now_ms();
        let response = arm.change(&step, &setting, permit).await;
        let is_unknown = matches!(response, Err(ArmError::OutcomeUnknown(_)));
        if is_unknown {
            self.unsure_until_ms = self.now_ms() + millis(LATE_WRITE_MAX);
        }
        let result = match response {
            // The write may have been applied.
            Err(ArmError::OutcomeUnknown(cause)) => match arm.endpoint(&step).await {
                Ok(actual) if setting.is_satisfied_by(&actual) => Ok(actual),
                _ => Err(ArmError::Failed(cause)),
            },
            result => result,
        };
        match &result {
            Ok(actual) if setting.is_satisfied_by(actual) => line.finish(AuditResult::Ok),
            Err(_) if !is_unknown => line.discard(),
            _ => line.finish(AuditResult::Unknown),
        }
        match result {
            Ok(actual) if setting.is_satisfied_by(&actual) && switch.is_rollback => {
                self.record_returned(switch, sent_at_ms).await
            }
            Ok(actual) if setting.is_satisfied_by(&actual) => {
                self.record(switch, TrafficEvent::Done).await.is_ok()
            }
            Ok(actual) => {
                let problem = format!("the endpoint is {actual} after it was set to {setting}");
                self.handle_error(switch, &state, ArmError::Failed(AzureApiError::InvalidResponse(problem)))
                    .await
            }
            Err(error) => self.handle_error(switch, &state, error).await,
        }
    }

    /// Schedules a retry, or records the failure if retries will not help.
    async fn handle_error(&mut self, switch: EndpointSwitch, state: &TrafficState, error: ArmError) -> bool {
        let cause = match error {
            ArmError::RateLimited(wait) if wait <= RETRY_AFTER_MAX => {
                self.wait(switch, wait);
                return false;
            }
            ArmError::RateLimited(wait) => {
                let problem =
                    format!("ARM is throttling requests for another {} s", wait.as_secs().saturating_add(1));
                return self.fail(switch, state, problem).await;
            }
            ArmError::Missing(problem) if switch.is_rollback => {
                return self.record(switch, TrafficEvent::LeftAlone(sanitize(&problem))).await.is_ok();
            }
            ArmError::Missing(problem) => return self.fail(switch, state, problem).await,
            ArmError::OutcomeUnknown(cause) | ArmError::Failed(cause) => cause,
        };
        let retry_after = match &cause {
            AzureApiError::Fenced(error) => {
                self.wait(switch, error.retry_after());
                return false;
            }
            AzureApiError::Throttled { retry_after, .. } => *retry_after,
            AzureApiError::Unavailable(_) => None,
            // A retry would fail in the same way.
            AzureApiError::InvalidResponse(_)
            | AzureApiError::NoAccess(_)
            | AzureApiError::HubRefused(..)
            | AzureApiError::DeviceOffline
            | AzureApiError::DeviceSilent
            | AzureApiError::MethodRejected(_)
            | AzureApiError::Undelivered(_) => {
                return self.fail(switch, state, cause.to_string()).await;
            }
        };
        let retries = self.retries.entry(switch).or_default();
        retries.failures += 1;
        let wait = retry_after.unwrap_or(RETRY_DELAYS.delay(retries.failures - 1));
        if retries.failures >= ATTEMPTS_MAX || wait > RETRY_AFTER_MAX {
            return self.fail(switch, state, cause.to_string()).await;
        }
        tracing::debug!(migration = switch.no.0, step = switch.step, trouble = %cause, "endpoint switch will be retried");
        self.wait(switch, wait);
        false
    }

    /// Records a failure, which pauses a moving cut-over. In other phases, the step is retried later.
    async fn fail(&mut self, switch: EndpointSwitch, state: &TrafficState, problem: String) -> bool {
        let problem = sanitize(&problem);
        let phase = |migration: &Migration| migration.head.phase;
        let pauses =
            self.term.directory.newest().migrations().get(switch.no).map(phase) == Some(Phase::Moving);
        if !pauses {
            self.retries.remove(&switch);
            self.wait(switch, FAILED_RETRY_INTERVAL);
            if state.error == problem {
                return false;
            }
        }
        tracing::warn!(migration = switch.no.0, step = switch.step, why = problem, "cannot switch endpoint");
        let is_recorded = self.record(switch, TrafficEvent::Failed(problem)).await.is_ok();
        if pauses {
            self.retries.remove(&switch);
        }
        is_recorded
    }

    /// Commits an event. The error is `None` if the proposal failed without a rejection.
    async fn record(&self, switch: EndpointSwitch, event: TrafficEvent) -> Result<(), Option<Rejection>> {
        let reason = match &event {
            TrafficEvent::Failed(problem) => format!("Traffic Manager: {problem}"),
            _ => "observed in Traffic Manager".to_owned(),
        };
        let action = MigrationAction::Traffic(TrafficUpdate { step: switch.step, event });
        match propose(&self.term.directory, (ACTOR, &reason), switch.no, None, action).await {
            Ok(Ok(_)) => Ok(()),
            // The migration was paused or rolled back. The next round sees the new state.
            Ok(Err(rejection)) => {
                tracing::debug!(migration = switch.no.0, %rejection, "cannot record endpoint state");
                Err(Some(rejection))
            }
            Err(error) => {
                tracing::debug!(migration = switch.no.0, %error, "cannot record endpoint state");
                Err(None)
            }
        }
    }

    fn due_switches(&self, migration: &Migration) -> Vec<EndpointSwitch> {
        let no = migration.head.no;
        // The time affects only waits, which do not matter here.
        let mut due = match migration.traffic_due(Timestamp(0)) {
            Some(TrafficDue::Apply(step)) => vec![EndpointSwitch { no, step, is_rollback: false }],
            _ => Vec::new(),
        };
        let unconfirmed = Vec::from_iter(
            self.unconfirmed.iter().filter(|switch| switch.no == no).map(|switch| switch.step),
        );
        let returning = migration.traffic_to_restore(&unconfirmed);
        due.extend(returning.into_iter().map(|step| EndpointSwitch { no, step, is_rollback: true }));
        due
    }

    /// Returns the step and its state if the switch is still due.
    fn due_step(&self, switch: EndpointSwitch) -> Option<(TrafficStep, TrafficState)> {
        let snapshot = self.term.directory.newest();
        let migration = snapshot.migrations().get(switch.no)?;
        self.due_switches(migration).contains(&switch).then_some(())?;
        let found = migration.traffic().find(|(index, ..)| *index == switch.step);
        found.map(|(_, step, state)| (step.clone(), state))
    }

    fn wait(&mut self, switch: EndpointSwitch, wait: Duration) {
        let not_before_ms = self.now_ms().saturating_add(millis(wait));
        self.retries.entry(switch).or_default().not_before_ms = not_before_ms;
    }

    fn now_ms(&self) -> u64 {
        millis(self.term.clock.monotonic())
    }
}

/// Fails unless all endpoints can be read. The error is recorded at another step, so it names a missing endpoint.
async fn check_endpoints(arm: &ArmClient, steps: &[TrafficStep]) -> Result<(), ArmError> {
    let reads = steps.iter().map(|step| async move {
        match arm.endpoint(step).await {
            Err(ArmError::Missing(_)) => {
                Err(ArmError::Missing(format!("{step} does not exist, so no endpoint was changed")))
            }
            result => result,
        }
    });
    try_join_all(reads).await.map(drop)
}

/// Makes a message fit the replicated state: one line of bounded length.
fn sanitize(text: &str) -> String {
    let mut line = text.replace(char::is_control, " ");
    line.truncate(line.floor_char_boundary(TRAFFIC_ERROR_BYTES_MAX));
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sanitized_message_is_one_bounded_line() {
        assert_eq!(sanitize("two\nlines\t"), "two lines ");
        let long = sanitize(&"ü".repeat(TRAFFIC_ERROR_BYTES_MAX));
        assert_eq!(long, "ü".repeat(TRAFFIC_ERROR_BYTES_MAX / 2));
    }
}
