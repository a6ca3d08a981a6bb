//! Runs one world, and notes what the app is told and what is stored.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use berth_consensus::raft::Clock as _;
use berth_core::reconcile::{Conclusion, NoHubReason, VerifyTrigger};
use berth_core::{DeviceId, Mapping, Status};
use berth_proto::error::ApiError;

use super::case::{Case, Fault, HUBS, Identity};
use super::directory;
use super::stage::{Stage, hub, spend_budgets};
use super::world::{CALLER_STARTS_MS, Caller, World};
use crate::azure::gate::Priority;
use crate::leader::Leader;
use crate::node::budget::millis;
use crate::outcome::{Finding, Verification};
use crate::verify::secondary::stray_class;

pub(super) const LEGEND: &str = "\
TRUTH, EARLIER CHECK, TROUBLE, CALLER: what the app is told | each change of the mapping | the limit that excuses it
Times count from the caller's start. Batches, watches and the mirror show the mapping.
";
const STEP_MS: u64 = 100;
const END_MS: u64 = 21_000;
/// An app waits at least this long before its next step.
const APP_PAUSE_MS: u64 = 1_000;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Told {
    Served,
    /// Its hub has failed the call.
    HubError,
    TryLater,
    NotFound,
}

#[derive(Default)]
pub(super) struct Outcome {
    /// The end of the app's call, with its time.
    pub(super) told: Option<(Told, u64)>,
    /// Each new status and hub of the mapping, with its time.
    pub(super) stored: Vec<(Status, &'static str, u64)>,
}

/// The end of an app's call, or the time until its next step.
enum Step {
    End(Told),
    Wait(u64),
}

struct Play {
    leader: Arc<Leader>,
    device: DeviceId,
}

pub(super) async fn run(stage: &Stage, world: World) -> Outcome {
    let (node, script) = stage.set_up(&world.at(0)).await;
    let play = Play { leader: node.leader().unwrap(), device: script.device.clone() };
    *stage.azure.script.lock() = script;
    let started_ms = stage.clock.now_ms();
    let now = || stage.clock.now_ms() - started_ms;
    let mut outcome = Outcome::default();
    let mut stored = play.stored();
    let mut calls = Vec::from_iter(world.earlier.map(|earlier| (0, earlier)));
    calls.push((CALLER_STARTS_MS, world.caller));
    while now() < END_MS {
        let case = world.at(now());
        spend_budgets(&play.leader, &case);
        stage.azure.script.lock().case = case.clone();
        if calls.first().is_some_and(|(due_ms, _)| *due_ms <= now()) {
            match play.call(calls.remove(0).1, &case).await {
                Some(Step::End(told)) => outcome.told = Some((told, now())),
                Some(Step::Wait(ms)) => calls.push((now() + ms, Caller::App)),
                None => {}
            }
        }
        play.leader.verifier.start_due_checks().await;
        node.join_tasks().await;
        if play.stored() != stored {
            stored = play.stored();
            outcome.stored.push((stored.0, stored.1, now()));
        }
        stage.clock.advance(Duration::from_millis(STEP_MS));
    }
    if !calls.is_empty() {
        outcome.told = Some((Told::TryLater, END_MS));
    }
    node.stop().await;
    directory::clear(&node, &play.device).await;
    outcome
}

impl Play {
    fn mapping(&self) -> Mapping {
        self.leader.term.mapping(&self.device).unwrap().unwrap()
    }

    fn mapped_hub(&self) -> usize {
        let snapshot = self.leader.term.directory.newest();
        let mapped = self.mapping().hub;
        (0..HUBS.len()).find(|index| mapped == Some(hub(snapshot.topology(), *index).no)).unwrap()
    }

    fn stored(&self) -> (Status, &'static str) {
        (self.mapping().status, &HUBS[self.mapped_hub()][..1])
    }

    /// Returns `None` if the caller does not wait for an answer.
    async fn call(&self, caller: Caller, case: &Case) -> Option<Step> {
        let verifier = &self.leader.verifier;
        match caller {
            Caller::App => return Some(self.follow(case).await),
            Caller::Report => _ = self.follow(case).await,
            Caller::Event => drop(verifier.verify_device(&self.device).await),
            Caller::Sweep => self.sweep(case).await,
        }
        None
    }

    /// Takes one step of `Follow`.
    async fn follow(&self, case: &Case) -> Step {
        let mapping = self.mapping();
        if mapping.status != Status::Assigned {
            let result = self.leader.verifier.recheck(&self.device, mapping.epoch).await;
            return match (result, self.mapping().status) {
                (Err(ApiError::NoHub { .. }), _) | (Ok(_), Status::Enrolling) => Step::Wait(APP_PAUSE_MS),
                (Err(_), _) => Step::End(Told::TryLater),
                (Ok(_), Status::Assigned) => Step::Wait(0),
                (Ok(_), _) => Step::End(Told::NotFound),
            };
        }
        let hub = case.hubs[self.mapped_hub()];
        if hub.fault != Fault::None {
            return Step::End(Told::HubError);
        }
        if hub.identity != Identity::Missing {
            return Step::End(Told::Served);
        }
        self.after_report(self.leader.verifier.verify_not_found(&self.device, mapping.epoch).await)
    }

    fn after_report(&self, verification: Verification) -> Step {
        match (verification.conclusion.map(|(conclusion, _)| conclusion), verification.finding) {
            (Some(Conclusion::Gone(_)), _) => Step::End(Told::NotFound),
            (Some(Conclusion::Elsewhere { .. } | Conclusion::Expected), _) => Step::End(Told::TryLater),
            (_, Finding::Changed) => match self.mapping().status {
                Status::Assigned | Status::Enrolling => Step::Wait(0),
                _ => Step::End(Told::NotFound),
            },
            (_, Finding::Negative { kind: NoHubReason::Enrolling, .. }) => Step::Wait(APP_PAUSE_MS),
            _ => Step::Wait(millis(verification.retry_after).max(APP_PAUSE_MS)),
        }
    }

    /// Checks the device, and then each identity that another hub lists.
    async fn sweep(&self, case: &Case) {
        let verifier = &self.leader.verifier;
        let verify =
            async || verifier.verify_now(VerifyTrigger::Background, &self.device, self.mapping().epoch).await;
        let mut verification = verify().await;
        let snapshot = self.leader.term.directory.newest();
        for (index, listed) in case.hubs.iter().enumerate() {
            if listed.identity == Identity::Missing || listed.fault != Fault::None || !listed.has_credential {
                continue;
            }
            if verification.finding == Finding::Changed {
                verification = verify().await;
            }
            if verification.clone().into_result().is_ok() {
                let hub = hub(snapshot.topology(), index);
                let class = stray_class(&verification);
                let subject = (&self.device, Some(&self.mapping()));
                let _ = verifier.check_stray_identity(subject, hub, class, Priority::Spare).await;
            }
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = |ms: u64| format!("{:.1} s", (ms as f64 - CALLER_STARTS_MS as f64) / 1_000.0);
        let told = self.told.map_or("-".to_owned(), |(told, ms)| format!("{told:?} after {}", time(ms)));
        let stored =
            self.stored.iter().map(|(status, hub, ms)| format!("{status:?} at {hub} after {}", time(*ms)));
        write!(f, "{told} | {}", super::line::list(stored))
    }
}
