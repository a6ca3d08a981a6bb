//! Finishes the checks that the leader has begun.
//!
//! A check cannot decide while DPS assigns the device, or within DPS's lag after its hub has lost it. Its caller may not
//! ask again: an event is sent once, and an app that reads the mirror has given up. An election drops the queue, and the
//! next sweep covers its devices.

use std::sync::Arc;
use std::time::Duration;

use berth_core::member_check::MoveState;
use berth_core::migration::MigrationSpec;
use berth_core::reconcile::{DpsReading, VerifyTrigger};
use berth_core::{DeviceId, Epoch, HubNo, Mapping, Status};

use super::Verifier;
use super::check::Check;
use super::group_listing::GroupListings;
use crate::azure::gate::{DPS_OPERATIONS, Priority};
use crate::node::budget::Reporter;
use crate::node::directory::served_scope;
use crate::outcome::{Finding, Verification};
use crate::term::absences::lag_left;
use crate::term::repeats::{Lane, Work};

const ROUND_INTERVAL: Duration = Duration::from_millis(200);

impl Verifier {
    pub(crate) async fn watch_repeats(&self) -> ! {
        if let Err(error) = self.inherit_placements().await {
            tracing::warn!(
                problem = error.problem,
                "cannot scan for placed devices; run a sweep to confirm them"
            );
        }
        let listings = GroupListings::new(Arc::clone(&self.term));
        loop {
            self.term.clock.idle(ROUND_INTERVAL).await;
            listings.start_due();
            self.start_due_checks().await;
        }
    }

    /// The budgets also bound the number of running checks.
    pub(super) async fn start_due_checks(&self) {
        let lanes = self.term.repeats.lock().lanes();
        let (backlog, lanes): (Vec<_>, Vec<_>) = lanes.into_iter().partition(|lane| lane.work.is_backlog());
        for lane in lanes {
            while self.start_next_check(lane) {
                tokio::task::coop::consume_budget().await;
            }
        }
        self.start_backlog_checks(backlog).await;
    }

    /// Returns true if the lane may start another check in this round.
    pub(super) fn start_next_check(&self, lane: Lane) -> bool {
        let due = self.term.repeats.lock().next_due(lane, self.term.clock.monotonic());
        let Some((device, epoch)) = due else { return false };
        // A confirmed placement and a repaired mapping have a new epoch.
        let Some(mapping) =
            self.term.mapping(&device).ok().flatten().filter(|mapping| mapping.epoch == epoch)
        else {
            self.term.repeats.lock().cancel(&device);
            return true;
        };
        match lane.work {
            Work::Placement { reads_registry } => {
                self.start_placement_check(&device, epoch, lane, reads_registry)
            }
            Work::Verification(trigger) => {
                let has_budget = self.has_budget_for_repeat(&device, &mapping, trigger);
                if has_budget {
                    self.start_repeat(device, epoch, trigger);
                }
                // Without leftover budget, a lane starts one check in each round. A burst would empty the reserve for reports.
                has_budget && self.has_leftover(&mapping)
            }
            // The check charges the registry only after DPS has answered, so a lane starts one in each round.
            Work::DeferredEvent(trigger) => {
                let source = match mapping.member {
                    Some(member) if trigger.reads_assigned_hub() => Some(member.source),
                    _ => None,
                };
                if self.has_registry_budget(mapping.hub)
                    && self.has_registry_budget(source)
                    && self.has_budget_for_repeat(&device, &mapping, trigger)
                {
                    self.start_repeat(device, epoch, trigger);
                }
                false
            }
            Work::Backlog(sign) => self.start_backlog_check(device, &mapping, sign),
        }
    }

    fn start_repeat(&self, device: DeviceId, epoch: Epoch, trigger: VerifyTrigger) {
        if !self.term.repeats.lock().begin_attempt(&device, self.term.clock.monotonic()) {
            return;
        }
        let verifier = self.clone();
        // The check charges its first read at once. Otherwise the next one would count on the same budget.
        self.term.spawn_eagerly("repeated-check", async move {
            match trigger {
                VerifyTrigger::Report => verifier.verify(&device, epoch).await,
                VerifyTrigger::Reconcile => verifier.verify_device(&device).await,
                _ => verifier.verify_now(trigger, &device, epoch).await,
            };
        });
    }

    /// Repeats are charged as their callers were, so a burst of deletions could spend the share of the apps that wait. They
    /// therefore leave half of that share. Leftover budget alone is not enough, because a sweep or a move leaves none for hours.
    fn has_budget_for_repeat(&self, device: &DeviceId, mapping: &Mapping, trigger: VerifyTrigger) -> bool {
        let snapshot = self.term.directory.newest();
        let Ok(scope) = served_scope(&snapshot, mapping) else { return true };
        let azure = &self.term.azure;
        let gate = azure.dps_gate(scope);
        let priority = self.dps_priority(trigger, device, mapping);
        // A sweep's repeat uses the sweep's share: only spare budget, and little of it beside an evacuation.
        if priority == Priority::Immediate {
            return gate.time_until_spare(1) == Ok(None)
                && gate.yield_to(MigrationSpec::is_evacuation).is_ok();
        }
        gate.has_leftover(DPS_OPERATIONS)
            || (gate.has_spare_report_share(Reporter::Fleet, DPS_OPERATIONS)
                && azure.check_registration_budget(scope, priority).is_ok())
    }

    /// Returns false if a read of the device's registration would compete with other work in its scope.
    fn has_leftover(&self, mapping: &Mapping) -> bool {
        let snapshot = self.term.directory.newest();
        let scope = served_scope(&snapshot, mapping).ok();
        scope.is_none_or(|scope| self.term.azure.dps_gate(scope).has_leftover(DPS_OPERATIONS))
    }

    /// An event reads DPS before the registry. That read is wasted if the registry's budget then refuses.
    fn has_registry_budget(&self, hub: Option<HubNo>) -> bool {
        let snapshot = self.term.directory.newest();
        let hub = hub.and_then(|no| snapshot.topology().hub(no));
        hub.is_none_or(|hub| self.term.azure.registry_gate(hub).has_leftover(1))
    }

    /// Queues an event whose check has not run, or has failed for now.
    ///
    /// An S1 hub's registry has budget for about five events at once. An event can also meet an app's report in flight,
    /// which retires nothing. The device would otherwise keep its hub until the next sweep.
    pub(super) fn defer_if_unchecked(
        &self,
        trigger: VerifyTrigger,
        device: &DeviceId,
        verification: &Verification,
    ) {
        if let Finding::NotVerified { cause, .. } = &verification.finding
            && cause.is_temporary()
            && let Ok(Some(mapping)) = self.term.mapping(device)
        {
            self.term.repeats.lock().defer_event(device, &mapping, trigger, self.term.clock.monotonic());
        }
    }

    /// Queues the repeat of a check that could not decide, or cancels the one that this check has made needless.
    pub(super) fn schedule_repeat(&self, device: &DeviceId, check: &Check, verification: &Verification) {
        // A migration repeats its own polls. A check with a failed reading has decided nothing, so it must not cancel a
        // queued repeat.
        if !check.trigger.is_full_check() || verification.failed_read().is_some() {
            return;
        }
        let lag_left = lag_left(check.first_miss_ms, self.term.clock.now_ms());
        if verification.awaits_proof {
            return self.queue_repeat(device, check.trigger, Some(lag_left));
        }
        let Ok(Some(mapping)) = self.term.mapping(device) else { return };
        let snapshot = self.term.directory.newest();
        let readings = check.readings(snapshot.topology(), &mapping);
        // DPS deletes a moving device's old identity before it shows the new hub. A single report or event within that
        // lag would leave the old hub in the mapping. A sweep meets the same absent devices daily, and repeats only to
        // retire one.
        let may_have_just_moved =
            check.trigger.may_follow_change() && mapping.status == Status::Assigned && readings.awaits_dps();
        // A migration polls its own members.
        let is_polled = MoveState::pending(snapshot.migrations(), &mapping).is_some();
        if readings.dps == DpsReading::Assigning && !is_polled {
            self.queue_repeat(device, check.trigger, None);
        } else if may_have_just_moved && !is_polled {
            self.queue_repeat(device, check.trigger, Some(lag_left));
        } else {
            self.term.repeats.lock().finish_verification(device, check.trigger);
        }
    }

    pub(super) fn queue_repeat(&self, device: &DeviceId, trigger: VerifyTrigger, lag_left: Option<Duration>) {
        let Ok(Some(mapping)) = self.term.mapping(device) else { return };
        self.term.repeats.lock().add_verification(
            device,
            &mapping,
            trigger,
            lag_left,
            self.term.clock.monotonic(),
        );
    }
}
