//! Runs cases on one node. Each case gets a new device, and a leader without any memory.

use std::sync::Arc;
use std::time::Duration;

use berth_consensus::raft::Clock;
use berth_core::reconcile::{Drift, DriftClass, DriftSide, VerifyTrigger};
use berth_core::{DeviceId, Hub, Scope, Status, Timestamp, Topology};

use super::azure::{Script, ScriptedAzure};
use super::case::{B, Budget, C, Case, HUBS, Listed, Mapped, SCOPES, Trigger};
use super::clock::ManualClock;
use super::{directory, line};
use crate::azure::gate::{Gate, Priority};
use crate::leader::Leader;
use crate::node::directory::directory_side;
use crate::reconciler::Reconciler;
use crate::term::drift::list::DriftAspect;
use crate::term::repeats::Arrival;
use crate::verify::scopes::Candidate;
use crate::verify::tests::bed::VerifierBed;

const MINUTE: Duration = Duration::from_secs(60);
/// The answer while the destination of a member lacks its twin.
const AWAITS_TWIN: &str = "Enrolling, for 250ms";

pub(super) struct Stage {
    bed: VerifierBed,
    pub(super) clock: Arc<ManualClock>,
    pub(super) azure: Arc<ScriptedAzure>,
}

impl Stage {
    pub(super) async fn start() -> Self {
        let clock = Arc::new(ManualClock::default());
        let bed = VerifierBed::empty(clock.clone()).await;
        let azure = Arc::new(ScriptedAzure::new(bed.dir.path(), clock.clone()));
        Self { bed, clock, azure }
    }

    pub(super) async fn stop(self) {
        self.bed.stop().await;
    }

    /// Returns a new leader whose directory is that of the case, and the script of its Azure.
    pub(super) async fn set_up(&self, case: &Case) -> (Reconciler, Script) {
        // Mappings store whole seconds, so each case starts at one.
        self.clock.advance(Duration::from_millis(1_000 - self.clock.now_ms() % 1_000));
        let device: DeviceId = format!("d{}", self.clock.now_ms()).parse().unwrap();
        let node = self.bed.with_api(self.azure.clone());
        let leader = node.leader().unwrap();
        let old = Timestamp(self.clock.now_ms());
        self.clock.advance(10 * MINUTE);
        directory::set_up(&node, &device, case).await;
        self.clock.advance(if case.is_recent { Duration::from_secs(1) } else { 10 * MINUTE });
        let times = [old, Timestamp(self.clock.now_ms())];
        seed_memory(&leader, &device, case);
        (node, Script::new(case.clone(), device, times))
    }

    pub(super) async fn run(&self, case: &Case) -> String {
        let (node, Script { device, times, .. }) = self.set_up(case).await;
        let leader = node.leader().unwrap();
        for seconds in case.earlier {
            self.check(&node, Script::new(case.before(), device.clone(), times)).await;
            self.clock.advance(Duration::from_secs(*seconds));
        }

        let before = node.mapping(&device).unwrap();
        let started_ms = self.clock.now_ms();
        let answer = self.check(&node, Script::new(case.clone(), device.clone(), times)).await;
        let reads = std::mem::take(&mut self.azure.script.lock().reads);
        let snapshot = node.directory.newest();
        let markers = leader.term.azure.markers.hubs().into_iter();
        let markers = markers.map(|no| snapshot.topology().hub(no).unwrap());
        let parts = [
            line::reads(reads, self.clock.now_ms() - started_ms),
            line::write(snapshot.topology(), before.as_ref(), node.mapping(&device).unwrap().as_ref()),
            line::drifts(leader.term.drifts.of_device(&device), markers.collect()),
            answer,
        ];
        node.stop().await;
        directory::clear(&node, &device).await;
        parts.join(" | ").replace(".test", "").replace(device.as_str(), "DEVICE")
    }

    async fn check(&self, node: &Reconciler, mut script: Script) -> String {
        let leader = node.leader().unwrap();
        let device = script.device.clone();
        let trigger = script.case.trigger;
        spend_budgets(&leader, &script.case);
        if script.case.is_overtaken {
            script.meanwhile = Some(Box::pin(directory::assign(node.clone(), device.clone(), HUBS[C])));
        }
        let case = script.case.clone();
        *self.azure.script.lock() = script;
        let answer = start_check(&leader, &device, trigger).await;
        if answer != AWAITS_TWIN {
            return answer;
        }
        // The app repeats its report. The record shows the check that follows the wait.
        self.clock.advance(Duration::from_secs(2));
        spend_budgets(&leader, &case);
        start_check(&leader, &device, trigger).await
    }
}

/// Calls the verifier as the trigger's caller does, and returns the answer.
async fn start_check(leader: &Leader, device: &DeviceId, trigger: Trigger) -> String {
    let verifier = &leader.verifier;
    let snapshot = leader.term.directory.newest();
    let topology = snapshot.topology();
    let Some(mapping) = snapshot.device(device).unwrap() else {
        if trigger == Trigger::Operator {
            return line::answer(verifier.verify_device(device).await);
        }
        let result = verifier.read_through(device).await;
        return result.map_or_else(|error| error.reason().to_string(), |()| "look again".to_owned());
    };
    let epoch = mapping.epoch;
    line::answer(match trigger {
        Trigger::Report => verifier.verify_not_found(device, epoch).await,
        Trigger::Lookup => verifier.verify_for(VerifyTrigger::Lookup, device, epoch, MINUTE).await,
        Trigger::Sweep => verifier.verify_now(VerifyTrigger::Background, device, epoch).await,
        Trigger::Operator => verifier.verify_device(device).await,
        Trigger::Revocation => verifier.verify_now(VerifyTrigger::Revocation, device, epoch).await,
        Trigger::Poll => verifier.verify_now(VerifyTrigger::Poll, device, epoch).await,
        Trigger::FindCopy => match verifier.find_copy(device, epoch).await {
            Ok(copy) => return copy.as_ref().map_or("no copy".to_owned(), line::drift),
            Err(error) => error.into(),
        },
        Trigger::OtherScope(is_new) => {
            let candidate =
                Candidate { scope: scope(topology, 1), id: &device.as_registration().unwrap(), is_new };
            verifier.check_other_scope(device, candidate, Priority::Spare).await.unwrap_or_else(Into::into)
        }
        Trigger::StrayIdentity => {
            let hub = hub(topology, B);
            let class = Some(DriftClass::Duplicate);
            let check = verifier.check_stray_identity((device, Some(&mapping)), hub, class, Priority::Spare);
            check.await.unwrap_or_else(Into::into)
        }
    })
}

/// Gives the leader what the hook and the sweeps have left.
fn seed_memory(leader: &Leader, device: &DeviceId, case: &Case) {
    let snapshot = leader.term.directory.newest();
    let Some(mapping) = snapshot.device(device).unwrap() else { return };
    if case.mapping == Mapped::ByHook {
        let arrival = Arrival::Call { names_current_hub: false };
        leader.term.repeats.lock().add_placement(device, &mapping, arrival, leader.term.clock.monotonic());
    }
    let hub = |index| hub(snapshot.topology(), index);
    let other = Some(scope(snapshot.topology(), 1).no);
    let (at, aspect, class, scope) = match case.listed {
        None => return,
        Some(Listed::WrongHub(at)) => (at, DriftAspect::Main, DriftClass::WrongHub, mapping.scope),
        Some(Listed::Pending(at)) => (at, DriftAspect::Main, DriftClass::Pending, mapping.scope),
        Some(Listed::Duplicate(at)) => {
            (at, DriftAspect::StrayIdentity(hub(at).no), DriftClass::Duplicate, mapping.scope)
        }
        Some(Listed::OtherScope(at)) => (at, DriftAspect::OtherScope, DriftClass::WrongHub, other),
    };
    let theirs = DriftSide { hub: Some(hub(at).name.clone()), status: Some(Status::Assigned) };
    let drift = Drift { class, ours: directory_side(&snapshot, &mapping), theirs };
    leader.term.drifts.record(device, aspect, &drift, scope);
}

pub(super) fn spend_budgets(leader: &Leader, case: &Case) {
    let spend = |gate: Gate<'_>, budget| match budget {
        Budget::Full => {}
        Budget::Reserve => while gate.time_until_spare(1) == Ok(None) && gate.reserve().is_ok() {},
        Budget::Spent => while gate.reserve().is_ok() {},
    };
    let snapshot = leader.term.directory.newest();
    for (index, state) in case.scopes.iter().enumerate() {
        spend(leader.term.azure.dps_gate(scope(snapshot.topology(), index)), state.budget);
    }
    for (index, state) in case.hubs.iter().enumerate() {
        spend(leader.term.azure.registry_gate(hub(snapshot.topology(), index)), state.budget);
    }
}

fn scope(topology: &Topology, index: usize) -> &Scope {
    topology.scopes().find(|scope| scope.name.as_str() == SCOPES[index]).unwrap()
}

pub(super) fn hub(topology: &Topology, index: usize) -> &Hub {
    topology.hub_named(&HUBS[index].parse().unwrap()).unwrap()
}
