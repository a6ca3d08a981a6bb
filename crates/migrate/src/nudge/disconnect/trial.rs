//! Tests the disconnect nudge on one device at a time, and stops it if a device arrives disabled.
//!
//! Azure does not document how DPS moves a disabled identity. If it copied the status without the marker, Berth could
//! not enable the device. The trial is replicated, so a leader change neither repeats it nor loses its device.

use berth_core::disconnect::Trial;
use berth_core::migration::Phase;
use berth_core::reconcile::{ObservedIdentity, ObservedRegistration, VerifyTrigger};
use berth_core::{Command, DeviceId, Hub, MigrationAction, MigrationNo, MigrationStep};
use berth_reconcile::{Priority, QueryError, QueryResult};

use super::{Disconnects, TaskState};
use crate::nudge::schedule::NudgeRequest;

impl Disconnects {
    /// Returns true if the device is no canary, and one has a task. A canary was connected, but this device may sleep.
    pub(super) fn yields_to_canary(&self, request: &NudgeRequest) -> bool {
        let snapshot = self.term.directory.newest();
        let Some(migration) = snapshot.migrations().get(request.migration) else { return false };
        let canaries = || migration.canaries().flat_map(|(_, canaries)| canaries);
        canaries().all(|canary| canary.device != request.device)
            && canaries().any(|canary| self.is_running(&canary.device))
    }

    /// Returns false if another device has started a trial first.
    pub(super) async fn start_trial(&self, request: &NudgeRequest, to: &Hub) -> QueryResult<bool> {
        // A device that has already moved would prove nothing.
        if self.has_arrived(&request.device, to).await? != Some(false) {
            return Err(QueryError::superseded());
        }
        let trial = Trial::Running { device: request.device.clone(), to: to.no };
        self.step(request.migration, MigrationAction::Trial(trial), "").await
    }

    /// Ends the trials that moved a device to `hub`, unless their device is still waiting or registering.
    pub(super) async fn finish_trials(&self, hub: &Hub) -> QueryResult<()> {
        let trials =
            Vec::from_iter(self.term.directory.newest().migrations().iter().filter_map(|migration| {
                match &migration.head.trial {
                    Some(Trial::Running { device, to }) if *to == hub.no => {
                        Some((migration.head.no, device.clone()))
                    }
                    _ => None,
                }
            }));
        for (no, device) in trials {
            if self.state.lock().running.get(&device) == Some(&TaskState::Started) {
                continue;
            }
            let Some(has_arrived) = self.has_arrived(&device, hub).await? else { continue };
            let (identity, lacks_reason) = self.read_arrival(hub, &device).await?;
            if lacks_reason {
                self.stop_disconnects(no, &device, hub).await?;
            } else if identity == ObservedIdentity::Disabled {
                self.verifier.verify_identity(&device).await;
            }
            let has_passed =
                has_arrived && matches!(identity, ObservedIdentity::Enabled | ObservedIdentity::Marked);
            self.step(
                no,
                MigrationAction::Trial(if has_passed { Trial::Passed } else { Trial::Pending }),
                "",
            )
            .await?;
        }
        Ok(())
    }

    /// Returns `None` while the device is registering.
    async fn has_arrived(&self, device: &DeviceId, to: &Hub) -> QueryResult<Option<bool>> {
        let query = self
            .term
            .mapping(device)?
            .and_then(|mapping| self.ids.device_query(VerifyTrigger::Poll, device, mapping.epoch).ok());
        let Some((scope, id)) = query.map(|query| (query.scope, query.registration)) else {
            return Ok(Some(false));
        };

        Ok(match self.term.azure.registration(&scope, &id, Priority::Spare).await? {
            ObservedRegistration::Assigning => None,
            state => {
                Some(matches!(state, ObservedRegistration::Assigned { hub, .. } if hub.same_hub(&to.name)))
            }
        })
    }

    /// Pauses the migration and names the device. If its phase cannot be paused, turns the nudge off instead.
    pub(super) async fn stop_disconnects(
        &self,
        no: MigrationNo,
        device: &DeviceId,
        hub: &Hub,
    ) -> QueryResult<()> {
        let reason = format!(
            "`{device}` is disabled at its destination without Berth's marker; enable it unless you revoked it, and run a drill; see `berth drill --help`"
        );
        tracing::warn!(migration = no.0, hub = %hub.name, reason, "disconnects stopped");
        self.hub(hub.no).arrived_disabled.insert(device.clone());
        let is_stopped = self
            .term
            .directory
            .newest()
            .migrations()
            .get(no)
            .is_none_or(|migration| migration.head.phase == Phase::Paused || migration.nudge().is_none());
        if !is_stopped && !self.step(no, MigrationAction::Pause, &reason).await? {
            self.step(no, MigrationAction::SetNudge(None), &reason).await?;
        }
        Ok(())
    }

    /// Returns true if the step was accepted.
    async fn step(&self, migration: MigrationNo, action: MigrationAction, reason: &str) -> QueryResult<bool> {
        Ok(self
            .term
            .propose(reason, Command::Migration(MigrationStep { migration, expected: None, action }))
            .await?
            .is_ok())
    }
}
