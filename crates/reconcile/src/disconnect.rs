//! The disconnect nudge. [`berth_core::disconnect`] has its rules, and this module decides when each device starts.
//!
//! Device keys pass through memory, because a write replaces the whole identity. They are never logged or stored.

mod edge;
mod registry;
mod release;
mod trial;

use std::time::Duration;

use berth_core::disconnect::{CALLS_PER_DISCONNECT, Disconnect, DisconnectStep, Side, StepResult, Trial};
use berth_core::hindrances;
use berth_core::member_check::Hindrance;
use berth_core::{DeviceId, Hub, HubNo, Mapping};

use self::registry::Identities;
use crate::outcome::{FailureCause, QueryError, QueryResult};
use crate::reconciler::Reconciler;
use crate::state::budget::BudgetKey;
use crate::state::disconnects::Stage;
use crate::state::nudges::{NudgeHistory, NudgeRequest};

/// Maximum disconnects for one move of a device in one term.
const DISCONNECTS_MAX: u32 = 3;
/// Interval at which a waiting task looks at the directory.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

hindrances! {
    DISCONNECT_IGNORED = "it did not register again after three disconnects; restart the device";
    DISCONNECT_UNAUTHORIZED = "the last disconnect failed: the hub credential is missing or lacks RegistryWrite; check azure.hub_credentials";
    DISCONNECT_REFUSED = "the last disconnect failed: Azure refused a call";
    DISCONNECT_UNANSWERED = "the last disconnect failed: the hub or DPS did not answer; see the leader's log";
}

impl Reconciler {
    /// Disconnects a device when its turn comes. Returns the new history, or `None` if the attempt should not count.
    pub(crate) async fn disconnect(
        &self,
        term: u64,
        request: &NudgeRequest,
        seconds: u32,
        history: NudgeHistory,
    ) -> Option<NudgeHistory> {
        if history.disconnects >= DISCONNECTS_MAX {
            return Some(NudgeHistory { failure: Some(DISCONNECT_IGNORED), ..history });
        }
        let (device, mut machine) = (&request.device, Disconnect::start());
        self.set_stage(term, device, Stage::Queued);
        let result = self.run_disconnect(term, request, seconds, &mut machine).await;
        self.with_term(term, |state| state.disconnects.running.remove(device));
        let failure = match result {
            Ok(failure) => failure,
            Err(error) if error.is_from_azure => {
                let reason = match error.cause {
                    FailureCause::NoHubAccess => DISCONNECT_UNAUTHORIZED,
                    FailureCause::Unavailable => DISCONNECT_UNANSWERED,
                    _ => DISCONNECT_REFUSED,
                };
                Some(reason.because(&error.problem))
            }
            Err(_) if machine.is_releasing() => None,
            Err(_) => return None,
        };
        let disconnects = history.disconnects + u32::from(machine.is_releasing() && failure.is_none());
        Some(NudgeHistory {
            failure: failure.or((disconnects == DISCONNECTS_MAX).then_some(DISCONNECT_IGNORED)),
            disconnects,
            ..history
        })
    }

    /// Returns the reason if the device must not be disconnected.
    async fn run_disconnect(
        &self,
        term: u64,
        request: &NudgeRequest,
        seconds: u32,
        machine: &mut Disconnect,
    ) -> QueryResult<Option<Hindrance>> {
        let (device, (old, new)) = (&request.device, self.wait_for_turn(term, request).await?);
        let (mut identities, mut failure) = (Identities::new(self, term, device, &old, &new)?, None);
        while let Some(step) = machine.step() {
            match step {
                DisconnectStep::Disable => {
                    if let Some(reason) = self.disconnect_obstacle(term, &identities, &old, &new).await? {
                        return Ok(Some(reason));
                    }
                    self.wanted_at(term, request)?;
                    self.set_stage(term, device, Stage::Disabled);
                }
                DisconnectStep::Wait => {
                    let end = self.clock.monotonic() + Duration::from_secs(seconds.into());
                    while self.clock.monotonic() < end && self.wanted_at(term, request).is_ok() {
                        self.clock.idle(CHECK_INTERVAL).await;
                    }
                }
                DisconnectStep::Read(_) | DisconnectStep::Enable(_) => {}
            }
            machine.observe(identities.perform(step).await.unwrap_or_else(|error| {
                // A call that the fence or the budget has refused wrote nothing.
                let is_unsent = step == DisconnectStep::Disable && !error.is_from_azure;
                failure = Some(error);
                if is_unsent { StepResult::Conflict } else { StepResult::Failed }
            }));
        }
        self.set_stage(term, device, Stage::Started);
        self.with_term(term, |state| {
            for side in &machine.unreleased {
                state.disconnects.add_marked(if *side == Side::Old { old.no } else { new.no }, device);
            }
        });
        match machine.left_disabled {
            Some(Side::New) if identities.is_disabled_without_reason(Side::New) => {
                self.stop_disconnects(term, request.migration, device, &new).await?
            }
            Some(_) => self.list_disabled(term, device),
            None => {}
        }
        // A device that has gone to a third hub has taken the marker along.
        let has_left_both_hubs = machine.is_releasing() && identities.are_missing();
        if has_left_both_hubs || identities.is_revoked() {
            self.verify_identity(device).await;
        }
        failure.map_or(Ok(identities.obstacle().filter(|_| !machine.is_releasing())), Err)
    }

    /// Waits until the hub has no identities to release, the trial allows a start, and the budgets have room. Returns
    /// the old and the new hub.
    async fn wait_for_turn(&self, term: u64, request: &NudgeRequest) -> QueryResult<(Hub, Hub)> {
        let turn = self.with_term(term, |state| state.disconnects.hub(request.hub).turn.clone());
        let _turn = turn.ok_or_else(QueryError::superseded)?.lock_owned().await;
        loop {
            let (mapping, to) = self.wanted_at(term, request)?;
            let (topology, trial) = {
                let snapshot = self.directory.newest();
                let trial = snapshot
                    .migrations()
                    .get(request.migration)
                    .and_then(|migration| migration.head.trial.clone());
                (std::sync::Arc::clone(&snapshot.meta().topology), trial)
            };
            let is_clear = self.with_term(term, |state| {
                let hub = state.disconnects.hub(request.hub);
                hub.failure.clone().map_or(Ok(hub.marked.is_empty()), Err)
            });
            if is_clear.transpose()? != Some(true) || matches!(trial, Some(Trial::Running { .. })) {
                self.clock.idle(CHECK_INTERVAL).await;
                continue;
            }
            let (old, new) =
                topology.hub(request.hub).zip(topology.hub(to)).ok_or_else(QueryError::superseded)?;
            let starts =
                (BudgetKey::Disconnects(old.no), self.quotas.registry_rate(old) / CALLS_PER_DISCONNECT);
            let scope = mapping.scope.and_then(|no| topology.scope(no)).filter(|_| !request.is_charged);
            let registrations = scope.map(|scope| self.quotas.registration_bucket(scope));
            self.registry_gate(term, old)
                .with_rate(Some(starts))
                .with_rate(registrations)
                .wait_for_spare(1)
                .await?;
            self.gate(term, old.name.as_str(), starts).with_rate(registrations).reserve()?;
            self.set_stage(term, &request.device, Stage::Started);
            if trial == Some(Trial::Passed) || self.start_trial(term, request, new).await? {
                return Ok((old.clone(), new.clone()));
            }
            self.set_stage(term, &request.device, Stage::Queued);
        }
    }

    fn set_stage(&self, term: u64, device: &DeviceId, stage: Stage) {
        self.with_term(term, |state| state.disconnects.running.insert(device.clone(), stage));
    }

    /// Returns the mapping and the device's destination. Fails if the device should no longer be disconnected.
    fn wanted_at(&self, term: u64, request: &NudgeRequest) -> QueryResult<(Mapping, HubNo)> {
        let snapshot = self.directory.newest();
        let wanted = || {
            self.with_term(term, |state| state.disconnects.is_stopping).filter(|is_stopping| !is_stopping)?;
            let mapping = snapshot.device(&request.device).ok()??;
            let migration = snapshot.migrations().get(mapping.member?.migration)?;
            let to = snapshot.migrations().disconnect_destination(&mapping, request.hub)?;
            let is_same = (mapping.epoch, migration.head.no, migration.nudge_revision())
                == (request.epoch, request.migration, request.revision);
            let can_arrive = !self.hub_health(snapshot.topology(), to).is_down();
            (is_same && can_arrive).then_some((mapping, to))
        };
        wanted().ok_or_else(QueryError::superseded)
    }
}
