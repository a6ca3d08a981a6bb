//! Decides whether a twin write or a message may go to a mapping that is in doubt, and a message to a device that is leaving.
//!
//! The twin at the mapped hub decides, and then DPS. Both reads use only the budget that moves and reports leave over.
//! A pass settles no member.

use std::time::Duration;

use berth_core::doubt::{CONNECTION_LAG_MS, Doubt};
use berth_core::reconcile::{DRIFT_TTL_MS, Evidence, HubFact, ObservedIdentity, Source, VerifyTrigger};
use berth_core::risk::RiskKind;
use berth_core::{DeviceId, Epoch, Hub, HubNo, Mapping, Timestamp};
use berth_io::shell;
use berth_proto::convert::migration_name;
use berth_proto::error::ApiError;
use berth_proto::follow::{DEFAULT_DELAY, DELAY_MIN, MOVE_GRACE_PERIOD, scale_delay};
use berth_store::machine::Snapshot;
use futures_util::future::BoxFuture;

use super::Verifier;
use super::device::VERIFY_WAIT_MAX;
use super::singleflight::{FlightKind, FlightRole};
use crate::azure::gate::Priority;
use crate::node::budget::{ReportRank, millis};
use crate::node::directory::{has_dps, served_scope};
use crate::outcome::{Finding, overloaded_error};
use crate::term::held_writes::WriteCheck;

/// A DPS that hangs delays a refusal by this time.
const DPS_WAIT_MAX: Duration = Duration::from_secs(1);
const ARRIVAL_POLL_MIN: Duration = Duration::from_millis(250);
const LEAVING_TTL: Duration = Duration::from_secs(1);
/// A copy that is created within this time after a check can take a write.
const NO_COPY_TTL: Duration = Duration::from_secs(2);
/// A message to a device without recent activity waits only for this part of the usual time.
const IDLE_IMPATIENCE: u32 = 6;
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

impl Verifier {
    /// Fails with [`ApiError::Unverified`] unless the hub of the mapping at `epoch` can take a write.
    pub fn admit_write<'a>(
        &'a self,
        device: &'a DeviceId,
        epoch: Epoch,
        is_message: bool,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        Box::pin(async move {
            let Some((mapping, doubt)) = self.doubted(device, epoch, is_message)? else { return Ok(()) };
            let now_ms = self.term.clock.now_ms();
            let mut check = self.term.held_writes.lock().last(device, epoch, doubt, now_ms);
            // These devices can leave at any moment, so no pass is remembered.
            check.passes &= !matches!(doubt, Doubt::Returning { .. } | Doubt::Leaving { .. });
            check.passes &= check.until_ms == 0 || now_ms < check.until_ms;
            if !check.passes && now_ms >= check.until_ms {
                check = self.share_write_check(device, &mapping, check).await?;
            }
            // The check may have ended a mark or moved the mapping, and a rollback may have begun meanwhile.
            let newest = self.doubted(device, epoch, is_message)?.map(|(_, doubt)| doubt);
            let Some(doubt) = newest.filter(|newest| !check.passes || *newest != doubt) else {
                self.term.metrics.record_doubted_write("passed");
                return Ok(());
            };
            self.term.metrics.record_doubted_write("held");
            let mut age = Duration::from_millis(now_ms.saturating_sub(doubt.since().0));
            // In a long move, a device that was just redirected is disconnected for seconds. Its message should wait.
            if let Doubt::Leaving { .. } = doubt
                && let Some(redirected_for) = self.redirected_for(device, &mapping)
            {
                age = age.min(redirected_for);
            }
            // It is probably asleep, and its message would stall a sender that sends one at a time.
            if matches!(doubt, Doubt::Leaving { .. }) && check.is_idle {
                age *= IDLE_IMPATIENCE;
            }
            let retry_after =
                if check.is_postponed { DEFAULT_DELAY } else { scale_delay(DEFAULT_DELAY, age) };
            Err(ApiError::Unverified {
                device: device.to_string(),
                problem: describe(&self.term.directory.newest(), device, &mapping, doubt),
                retry_after: retry_after.min(RETRY_AFTER_MAX),
            })
        })
    }

    fn redirected_for(&self, device: &DeviceId, mapping: &Mapping) -> Option<Duration> {
        let destination = self.term.directory.newest().migrations().hub_to_register_at(mapping)?;
        Some(self.term.cache.enrollment(device, mapping.epoch, destination)?.1)
    }

    /// Returns `None` if the mapping is not in doubt. Fails if it is no longer at `epoch`.
    fn doubted(
        &self,
        device: &DeviceId,
        epoch: Epoch,
        is_message: bool,
    ) -> Result<Option<(Mapping, Doubt)>, ApiError> {
        let snapshot = self.term.directory.newest();
        let Some(mapping) = snapshot.device(device).ok().flatten().filter(|mapping| mapping.epoch == epoch)
        else {
            let problem = "its mapping has just changed".to_owned();
            return Err(ApiError::Unverified { device: device.to_string(), problem, retry_after: DELAY_MIN });
        };
        // If Berth may read neither DPS nor the hub, nothing could end a hold. The device counts as one without DPS.
        let hub = mapping.hub.and_then(|no| snapshot.topology().hub(no));
        let is_readable = hub.is_some_and(|hub| self.term.azure.has_credential(hub));
        let is_checkable = is_readable || has_dps_credential(&snapshot, &mapping);
        let mut doubt = snapshot.doubt(device.as_str(), &mapping);
        doubt.take_if(|doubt| !is_checkable && !matches!(doubt, Doubt::Marked(_)));
        // Only its twin shows that a device is connected, and only DPS makes it leave.
        if is_message && is_readable && has_dps(&snapshot, device, &mapping) {
            doubt = doubt.or_else(|| Doubt::of_messages(snapshot.migrations(), &mapping));
        }
        Ok(doubt.map(|doubt| (mapping, doubt)))
    }

    /// These flights have a table of their own, so that a rollout cannot crowd out reports or a migration's polls.
    async fn share_write_check(
        &self,
        device: &DeviceId,
        mapping: &Mapping,
        last: WriteCheck,
    ) -> Result<WriteCheck, ApiError> {
        let _permit = self.term.waiting.try_acquire().map_err(|_| overloaded_error())?;
        let postponed = WriteCheck { is_postponed: true, ..last };
        let mut receiver =
            match self.write_flights.join((device.clone(), mapping.epoch, last.doubt), FlightKind::Call) {
                FlightRole::Full => return Ok(postponed),
                FlightRole::Joined(receiver) => receiver,
                FlightRole::Started(owner, receiver) => {
                    let verifier = self.clone();
                    let device = device.clone();
                    let mapping = mapping.clone();
                    let run = async move {
                        let check = verifier.check_write(&device, &mapping, last).await;
                        let term = &verifier.term;
                        term.held_writes.lock().put(&device, mapping.epoch, check, term.clock.now_ms());
                        owner.publish(check);
                    };
                    self.term.spawn_eagerly("write-check", berth_edge::audit::side_effect(run));
                    receiver
                }
            };
        let result = self.term.clock.timeout(VERIFY_WAIT_MAX, receiver.wait_for(Option::is_some)).await;
        Ok(result.ok().and_then(|check| *check.ok()?).unwrap_or(postponed))
    }

    async fn check_write(&self, device: &DeviceId, mapping: &Mapping, last: WriteCheck) -> WriteCheck {
        let snapshot = self.term.directory.newest();
        let hub = mapping.hub.and_then(|no| snapshot.topology().hub(no));
        let is_postponed = !hub.is_some_and(|hub| self.has_twin_budget(hub));
        let mut check = WriteCheck { is_postponed, ..last };
        if !is_postponed && hub.is_some_and(|hub| self.may_read_twin(hub, last)) {
            let fact = self.read_for_doubt(mapping.hub, device).await;
            check.passes = self.shows_device(device, mapping, last.doubt, fact).await;
            check.has_twin = fact.is_answer().then_some(fact != HubFact::Lacks).or(last.has_twin);
            let now = Timestamp(self.term.clock.now_ms());
            let recently = Timestamp(now.0.saturating_sub(CONNECTION_LAG_MS));
            check.is_idle = matches!(fact, HubFact::Has(_)) && !fact.is_used_since(Some(recently));
            // A hub without a copy refuses the write itself until the device arrives. A cached refusal would hide a late
            // arrival, and a sleeper can be awake for only seconds.
            if let Doubt::Switched { since, .. } = last.doubt
                && fact == HubFact::Lacks
                && now.0 >= since.0 + millis(MOVE_GRACE_PERIOD)
            {
                return WriteCheck { passes: true, until_ms: now.0 + millis(NO_COPY_TTL), ..check };
            }
        }
        // DPS has probably just created this identity. A hub can show its first activity five minutes late, or never.
        let has_appeared = (last.has_twin, check.has_twin) == (Some(false), Some(true));
        let now_ms = self.term.clock.now_ms();
        let is_sleeper = matches!(last.doubt, Doubt::Leaving { .. }) && check.has_twin != Some(false);
        if !check.passes
            && !is_sleeper
            && (has_appeared || now_ms >= last.next_dps_ms)
            && let Some(finding) = self.poll_for_write(device, mapping.epoch).await
        {
            check.next_dps_ms = now_ms + DRIFT_TTL_MS;
            // In a rollback the device can still leave, and a marked device's record has always named the mapped hub.
            let is_switch = matches!(last.doubt, Doubt::Switched { .. }) && mapping.standing_mark().is_none();
            check.passes = finding == Finding::Confirmed && is_switch;
        }
        if check.passes {
            check.until_ms = 0;
        } else if !is_postponed {
            check.until_ms = now_ms + millis(refusal_ttl(&mut check, now_ms));
        }
        check
    }

    fn has_twin_budget(&self, hub: &Hub) -> bool {
        !self.term.azure.has_credential(hub) || self.term.azure.twin_gate(hub).has_leftover(1)
    }

    /// The first read stands for the write itself, which would have used a daily message too. Repeats share an allowance.
    fn may_read_twin(&self, hub: &Hub, last: WriteCheck) -> bool {
        let daily_messages = self.term.quotas.0.daily_messages(hub);
        last.until_ms == 0
            || self.term.held_writes.lock().charge_repeat(hub.no, daily_messages, self.term.clock.now_ms())
    }

    /// Returns true if `fact`, which is from the mapped hub, lets a write pass.
    async fn shows_device(&self, device: &DeviceId, mapping: &Mapping, doubt: Doubt, fact: HubFact) -> bool {
        let now = Timestamp(self.term.clock.now_ms());
        match doubt {
            Doubt::Switched { since, .. } => fact.is_active_since(since, now),
            // A connected device gets the write at once. If it then leaves, it takes the value along.
            Doubt::Returning { target, .. } => {
                mapping.hub != Some(target)
                    && fact.is_connected()
                    && self.is_absent_from(target, device).await
            }
            Doubt::Leaving { migration, .. } => match fact {
                // The hub refuses the message, and the app's report then finds the device. But a hub can hide the twin of
                // a device that Berth has disconnected, and would queue its message.
                HubFact::Lacks => {
                    let snapshot = self.term.directory.newest();
                    snapshot.migrations().get(migration).is_none_or(|found| found.head.trial.is_none())
                }
                // The hub is closed to Berth, so nothing could end a hold.
                HubFact::Exempt => true,
                _ => fact.is_connected() && fact.identity() == ObservedIdentity::Enabled,
            },
            // The write passes because the mark ends.
            Doubt::Marked(_) => {
                let mut evidence = Evidence::default();
                mapping.hub.into_iter().for_each(|hub| evidence.add_hub(hub, Source::Twin, fact));
                drop(self.update_mark((device, mapping.epoch), &[], None, &evidence).await);
                false
            }
        }
    }

    /// The target may be the reason for the rollback. If it is down, no device works there.
    async fn is_absent_from(&self, target: HubNo, device: &DeviceId) -> bool {
        let snapshot = self.term.directory.newest();
        let Some(hub) = snapshot.topology().hub(target) else { return true };
        snapshot.topology().is_offline(hub)
            || self.health.is_down(hub)
            || (self.has_twin_budget(hub)
                && self.read_for_doubt(Some(target), device).await == HubFact::Lacks)
    }

    /// Reads the device's record, as a migration's poll does. Returns `None` without a scope or leftover budget.
    async fn poll_for_write(&self, device: &DeviceId, epoch: Epoch) -> Option<Finding> {
        let query = self.ids.device_query(VerifyTrigger::Poll, device, epoch).ok()?;
        self.term.azure.check_registration_budget(&query.scope, Priority::Report(ReportRank::Last)).ok()?;
        Some(self.verify_for(VerifyTrigger::Poll, device, epoch, DPS_WAIT_MAX).await.finding)
    }
}

fn has_dps_credential(snapshot: &Snapshot, mapping: &Mapping) -> bool {
    served_scope(snapshot, mapping).is_ok_and(|scope| !scope.credential_ref.is_empty())
}

fn refusal_ttl(check: &mut WriteCheck, now_ms: u64) -> Duration {
    let age = Duration::from_millis(now_ms.saturating_sub(check.doubt.since().0));
    // Apps wait for a device that has just been switched to an empty hub. The usual delays would hide its arrival for seconds.
    if check.has_twin == Some(false) && age < MOVE_GRACE_PERIOD {
        return ARRIVAL_POLL_MIN.max(age / 10);
    }
    // A sleeper can be connected for only a few seconds, and its app then sends to it.
    if let Doubt::Leaving { .. } = check.doubt {
        return LEAVING_TTL;
    }
    check.delays.next_delay()
}

/// Names the cause and the ways out. An error's metadata keeps 300 bytes, so the advice with the device ID comes last.
fn describe(snapshot: &Snapshot, device: &DeviceId, mapping: &Mapping, doubt: Doubt) -> String {
    let name = |hub: Option<HubNo>| {
        let hub = hub.and_then(|no| snapshot.topology().hub(no));
        hub.map_or("an unknown hub".to_owned(), |hub| format!("`{}`", hub.name))
    };
    let (cause, mut advice) = match doubt {
        Doubt::Switched { migration, .. } => {
            let advice = match snapshot.migrations().get(migration) {
                Some(ended) if ended.head.phase.is_terminal() => ", or remove it if it is scrapped",
                Some(open) if open.spec.is_source_lost => {
                    ", or roll back; if the hub is gone for good, complete the evacuation"
                }
                _ => ", or roll back",
            };
            let cause = format!(
                "{} has switched lookups, and the device has not been seen there",
                migration_name(migration)
            );
            (cause, format!("wait until it registers{advice}"))
        }
        Doubt::Returning { migration, target, .. } => (
            format!(
                "{} is rolling back, and the device may use {}",
                migration_name(migration),
                name(Some(target))
            ),
            "wait until Azure confirms its hub".to_owned(),
        ),
        Doubt::Leaving { migration, .. } => (
            format!("{} is moving the device, which is not connected", migration_name(migration)),
            snapshot.migrations().get(migration).map_or_else(String::new, |migration| {
                format!("wait for it, or run {}", migration.accept_advice(RiskKind::QueuedMessages.into()))
            }),
        ),
        Doubt::Marked(mark) => (
            format!("the device was last seen at {}", name(mark.hub)),
            format!(
                "if it does not use that hub, run `berth reconcile resolve --dismiss {}`; if it does, use --adopt",
                shell::operand(device.as_str())
            ),
        ),
    };
    if !has_dps_credential(snapshot, mapping) && !matches!(doubt, Doubt::Marked(_)) {
        advice = "give its scope a credential, so that DPS can confirm it".to_owned();
    }
    let payload = if let Doubt::Leaving { .. } = doubt { "message" } else { "write" };
    format!(
        "{} could lose the {payload}: {cause}; accept_loss sends it anyway; otherwise {advice}",
        name(mapping.hub)
    )
}
