//! Decides whether a twin write or a message may go to a mapping that is in doubt, and a message to a device that is leaving.
//!
//! The twin at the mapped hub decides, and then DPS. A pass settles no member.

mod findings;
mod reads;
mod refusal;

use std::time::Duration;

use berth_core::doubt::Doubt;
use berth_core::reconcile::{DRIFT_TTL_MS, Evidence, HubFact, ObservedIdentity, Source, VerifyTrigger};
use berth_core::{DeviceId, Epoch, Hub, Mapping, Timestamp};
use berth_proto::error::ApiError;
use berth_proto::follow::MOVE_GRACE_PERIOD;
use berth_store::machine::Snapshot;
use futures_util::future::BoxFuture;

use self::refusal::changed_mapping;
use super::Verifier;
use super::device::VERIFY_WAIT_MAX;
use super::singleflight::{FlightKind, FlightRole};
use crate::node::budget::millis;
use crate::node::directory::{has_dps, served_scope};
use crate::outcome::{Finding, overloaded_error};
use crate::term::held_writes::{Unread, UnreadCause, WriteCheck};

/// A DPS that hangs delays a refusal by this time.
const DPS_WAIT_MAX: Duration = Duration::from_secs(1);
const ARRIVAL_POLL_MIN: Duration = Duration::from_millis(250);
const LEAVING_TTL: Duration = Duration::from_secs(1);
/// A copy that is created within this time after a check can take a write.
const NO_COPY_TTL: Duration = Duration::from_secs(2);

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
            match self.doubted(device, epoch, is_message)? {
                Some((_, newest)) if newest != doubt => Err(changed_mapping(device)),
                Some(_) if !check.passes => {
                    self.term.held_writes.lock().count_refusal(device, epoch, check, now_ms);
                    Err(self.refusal(device, &mapping, &check))
                }
                _ => Ok(()),
            }
        })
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
            return Err(changed_mapping(device));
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
        let busy = Unread { hub: mapping.hub, cause: UnreadCause::Busy, ready_ms: Some(0) };
        let postponed = WriteCheck { unread: Some(busy), ..last };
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
        let mut check = self.check_twins(device, mapping, last).await;
        if check.passes {
            return check;
        }
        // DPS has probably just created this identity. A hub can show its first activity five minutes late, or never.
        let has_appeared = (last.has_twin(), check.has_twin()) == (Some(false), Some(true));
        let now_ms = self.term.clock.now_ms();
        let is_sleeper = matches!(last.doubt, Doubt::Leaving { .. }) && check.has_twin() != Some(false);
        if !is_sleeper
            && (has_appeared || now_ms >= last.next_dps_ms)
            && let Some(finding) = self.poll_for_write(device, mapping.epoch).await
        {
            check.next_dps_ms = now_ms + DRIFT_TTL_MS;
            // In a rollback the device can still leave, and a marked device's record has always named the mapped hub.
            let is_switch = matches!(last.doubt, Doubt::Switched { .. }) && mapping.standing_mark().is_none();
            if finding == Finding::Confirmed && is_switch {
                return WriteCheck { passes: true, until_ms: 0, ..check };
            }
        }
        // A stored refusal makes the next read a repeat, which needs the allowance. One 429 could then hold a device for minutes.
        if !check.unread.is_some_and(Unread::is_postponed) {
            check.until_ms = now_ms + millis(refusal_ttl(&mut check, now_ms));
        }
        if let Some(Unread { cause: UnreadCause::Failed, ready_ms, .. }) = &mut check.unread {
            *ready_ms = ready_ms.and(Some(check.until_ms));
        }
        check
    }

    /// The first read stands for the write itself, which would have used a daily message too. So does one that passes.
    /// All others share an allowance.
    async fn check_twins(&self, device: &DeviceId, mapping: &Mapping, last: WriteCheck) -> WriteCheck {
        let snapshot = self.term.directory.newest();
        let Some(hub) = mapping.hub.and_then(|no| snapshot.topology().hub(no)) else { return last };
        let is_repeat = last.until_ms != 0;
        let mut check = WriteCheck { unread: None, ..last };
        if is_repeat && let Err(unread) = self.charge_repeat(hub, device, last.doubt) {
            return WriteCheck { unread: Some(unread), ..last };
        }
        check.unread = self.read_twins(hub, device, mapping, &mut check).await.err();
        let is_postponed = check.unread.is_some_and(Unread::is_postponed);
        let mut held = self.term.held_writes.lock();
        if is_repeat && (is_postponed || (check.passes && check.until_ms == 0)) {
            held.refund_repeat(hub.no);
        }
        if check.unread.is_none() {
            held.sleepers.record_read(hub.no, device, check.passes);
        }
        check
    }

    /// Adds to `check` what the twins show.
    async fn read_twins(
        &self,
        hub: &Hub,
        device: &DeviceId,
        mapping: &Mapping,
        check: &mut WriteCheck,
    ) -> Result<(), Unread> {
        let target = self.working_target(check.doubt);
        // While the target throttles Berth, each retry for a connected device would spend a message of the source in vain.
        if let Some(target) = &target
            && check.answer.is_some_and(|(fact, _)| fact.is_connected())
        {
            self.check_twin_budget(target)?;
        }
        let fact = self.read_for_write(hub, device).await?;
        let now = Timestamp(self.term.clock.now_ms());
        check.answer = fact.is_answer().then_some((fact, now.0)).or(check.answer);
        check.passes = match check.doubt {
            // A hub without a copy refuses the write itself until the device arrives. A cached refusal would hide a late
            // arrival, and a sleeper can be awake for only seconds.
            Doubt::Switched { since, .. }
                if fact == HubFact::Lacks && now.0 >= since.0 + millis(MOVE_GRACE_PERIOD) =>
            {
                (check.passes, check.until_ms) = (true, now.0 + millis(NO_COPY_TTL));
                return Ok(());
            }
            Doubt::Switched { since, .. } => fact.is_active_since(since, now),
            Doubt::Returning { target, .. } if hub.no == target || !fact.is_connected() => false,
            // A connected device gets the write at once. If it then leaves, it takes the value along.
            Doubt::Returning { .. } => match &target {
                Some(target) => self.read_for_write(target, device).await? == HubFact::Lacks,
                None => true,
            },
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
                evidence.add_hub(hub.no, Source::Twin, fact);
                drop(self.update_mark((device, mapping.epoch), &[], None, &evidence).await);
                false
            }
        };
        if check.passes {
            check.until_ms = 0;
        }
        Ok(())
    }

    /// Returns the target of a rollback. It may be the reason for the rollback, and if it is down, no device works there.
    fn working_target(&self, doubt: Doubt) -> Option<Hub> {
        let Doubt::Returning { target, .. } = doubt else { return None };
        let snapshot = self.term.directory.newest();
        let hub = snapshot.topology().hub(target)?;
        (!snapshot.topology().is_offline(hub) && !self.health.is_down(hub)).then(|| hub.clone())
    }

    /// Reads the device's record, as a migration's poll does. Returns `None` without a scope or budget.
    async fn poll_for_write(&self, device: &DeviceId, epoch: Epoch) -> Option<Finding> {
        let query = self.ids.device_query(VerifyTrigger::Poll, device, epoch).ok()?;
        if !self.term.azure.admit_write_poll(&query.scope) {
            return None;
        }
        Some(self.verify_for(VerifyTrigger::Poll, device, epoch, DPS_WAIT_MAX).await.finding)
    }
}

fn has_dps_credential(snapshot: &Snapshot, mapping: &Mapping) -> bool {
    served_scope(snapshot, mapping).is_ok_and(|scope| !scope.credential_ref.is_empty())
}

fn refusal_ttl(check: &mut WriteCheck, now_ms: u64) -> Duration {
    let age = Duration::from_millis(now_ms.saturating_sub(check.doubt.since().0));
    // Apps wait for a device that has just been switched to an empty hub. The usual delays would hide its arrival for seconds.
    if check.has_twin() == Some(false) && age < MOVE_GRACE_PERIOD {
        return ARRIVAL_POLL_MIN.max(age / 10);
    }
    // A sleeper can be connected for only a few seconds, and its app then sends to it.
    if let Doubt::Leaving { .. } = check.doubt {
        return LEAVING_TTL;
    }
    check.delays.next_delay()
}
