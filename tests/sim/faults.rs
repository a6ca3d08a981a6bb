//! Starts and ends faults.

use std::net::IpAddr;
use std::time::Duration;

use berth_consensus::raft::timing::KEPT_ENTRIES;
use berth_emulator::Command;
use berth_sim::{Conditions, Link};
use berth_tests::azure::{DPS, QUOTA_FACTOR};

use super::case::{Kind, Step, Trait, name};
use super::cluster::{APPS, AZURE, NODES, Sim};
use super::coverage::State;

/// The time that a segment takes between two regions.
const REGION_DELAY: Duration = Duration::from_millis(25);
/// Other faults can keep the leader from purging its log.
const FALL_BEHIND_MAX: Duration = Duration::from_secs(15);
/// The emulator's names of the writes that Berth makes.
const WRITES: [&str; 5] = [
    "dps.enrollment.bulk",
    "dps.enrollment.put",
    "dps.registration.delete",
    "hub.identity.put",
    "arm.endpoint.patch",
];
/// A fault that waits for a call starts this much after it, which is before the call arrives.
const AIM_DELAY: Duration = Duration::from_millis(4);
/// The end of a fault that only [`Sim::heal`] ends.
const NEVER: Duration = Duration::MAX;

pub struct Fault {
    pub step: Step,
    pub node: usize,
    since: Duration,
    until: Duration,
}

impl Fault {
    pub fn is_lasting(&self) -> bool {
        self.until == NEVER
    }

    /// Returns the node that may be unable to serve. If a link of the leader is cut, that is the node at its other end.
    pub fn broken_node(&self, leader: Option<usize>) -> usize {
        let is_leaders_link = self.step.kind == Kind::Cut && leader == Some(self.node);
        if is_leaders_link { (self.node + 1) % 3 } else { self.node }
    }
}

impl Sim {
    pub fn start_fault(&mut self, step: Step, is_lasting: bool) {
        let leader = self.leader();
        let node = (leader.unwrap_or(0) + step.object) % 3;
        let role = if leader == Some(node) { "leader" } else { "follower" };
        let mut headline = name(&step.kind);
        if step.kind < Kind::WriteLate {
            headline += &format!(" {role}");
        }
        if is_lasting {
            headline += " for good";
        }
        self.record.log(format!("n{}: {headline}, for {:?}", node + 1, step.lasts));
        self.record.lock().headlines.push(headline);

        let since = self.world.now();
        if step.kind == Kind::FallBehind {
            return self.fall_behind(Fault { step, node, since, until: NEVER });
        }
        if step.kind == Kind::Kill && self.world.is_running(NODES[node]) {
            self.record.lock().effective.insert(Kind::Kill);
        }
        self.faults.push(Fault {
            step,
            node,
            since,
            until: if is_lasting { NEVER } else { since + step.lasts },
        });
        self.apply_faults();
    }

    fn fall_behind(&mut self, fault: Fault) {
        let status = |sim: &Self, index: usize| {
            let node = sim.node(index)?;
            Some(sim.world.enter(NODES[index], || node.raft().status()))
        };
        let last = (0..3).filter_map(|index| status(self, index)?.last_index).max().unwrap_or(0);
        let (deadline, writers) = (self.world.now() + FALL_BEHIND_MAX, self.start_writers());
        self.faults.push(fault);
        self.apply_faults();
        while self.world.now() < deadline {
            self.pass(Duration::from_millis(200));
            let Some(leader) = self.leader() else { continue };
            let (node, status) = (self.node(leader).unwrap(), status(self, leader).unwrap());
            if status.purged.is_some_and(|purged| purged.index > last) {
                self.record.lock().effective.insert(Kind::FallBehind);
                self.record.reach(State::Snapshot);
                break;
            }
            if status.last_index > Some(last + KEPT_ENTRIES) {
                self.world.spawn(NODES[leader], async move { node.raft().checkpoint().await.is_ok() });
            }
        }
        writers.abort();
        self.faults.last_mut().unwrap().until = self.world.now();
    }

    /// Ends the lasting fault.
    pub fn heal(&mut self) {
        let now = self.world.now();
        self.faults.iter_mut().for_each(|fault| fault.until = now);
        self.end_due_faults();
    }

    pub fn end_due_faults(&mut self) {
        let now = self.world.now();
        let ended = Vec::from_iter(self.faults.extract_if(.., |fault| fault.until <= now));
        for fault in &ended {
            self.record.log(format!("n{}: {} ends", fault.node + 1, name(&fault.step.kind)));
            if self.has_had_effect(fault) {
                self.record.lock().effective.insert(fault.step.kind);
            }
        }
        if !ended.is_empty() {
            self.apply_faults();
        }
    }

    fn has_had_effect(&self, fault: &Fault) -> bool {
        let has_dps_answered = |status| {
            self.azure.running().calls().keys().any(|call| call.0.starts_with("dps") && call.1 == status)
        };
        match fault.step.kind {
            Kind::WriteLate => self.wire.last_write.is_some_and(|write| write.at + AIM_DELAY >= fault.since),
            Kind::DpsDown => has_dps_answered(503),
            Kind::Throttle => has_dps_answered(429),
            _ => {
                let mut conditions = Conditions::default();
                self.add_conditions(fault, &mut conditions);
                self.world.has_felt(&conditions)
            }
        }
    }

    fn add_conditions(&self, &Fault { step, node, .. }: &Fault, conditions: &mut Conditions) {
        let (ip, peers) = (NODES[node], [1, 2].map(|offset| NODES[(node + offset) % 3]));
        let both_ways = |(from, to): Link| [(from, to), (to, from)];
        match step.kind {
            Kind::Pause => conditions.paused.extend([ip]),
            Kind::Isolate => {
                conditions.blocked.extend(self.links_out_of_region(node).into_iter().flat_map(both_ways))
            }
            Kind::Mute => conditions.blocked.extend(peers.map(|peer| (ip, peer))),
            Kind::Cut => conditions.blocked.extend(both_ways((ip, peers[0]))),
            Kind::Slow => conditions.delays.extend(peers.map(|peer| ((peer, ip), step.lasts / 4))),
            Kind::SyncLate => conditions.late_syncs.extend([(ip, step.lasts / 4)]),
            Kind::BlockRequests => conditions.blocked.extend([(ip, AZURE)]),
            Kind::BlockResponses => conditions.blocked.extend([(AZURE, ip)]),
            Kind::SlowRequests => conditions.delays.extend([((ip, AZURE), step.lasts / 2)]),
            Kind::SlowResponses => conditions.delays.extend([((AZURE, ip), step.lasts / 2)]),
            // The others act on a process.
            _ => {}
        }
    }

    fn apply_faults_of_azure(&self) {
        let find = |kind| self.faults.iter().find(|fault| fault.step.kind == kind);
        let ms = find(Kind::WriteLate).map_or(0, |fault| fault.step.lasts.as_millis() as u64);
        for operation in WRITES {
            self.tell_azure(Command::Latency { operation: operation.to_owned(), ms });
        }
        self.tell_azure(Command::Outage { service: DPS.to_owned(), out: find(Kind::DpsDown).is_some() });
        let factor = if find(Kind::Throttle).is_some() { 0.01 } else { QUOTA_FACTOR.into() };
        self.tell_azure(Command::Throttle { enabled: true, factor });
    }

    /// Makes the world match the active faults. This also starts each node that should run.
    pub fn apply_faults(&mut self) {
        self.apply_faults_of_azure();
        let mut conditions = Conditions::default();
        if self.has(Trait::Regions) {
            let links = (0..3).flat_map(|node| self.links_out_of_region(node));
            conditions.delays.extend(links.map(|link| (link, REGION_DELAY)));
        }
        let mut is_down = [false; 3];
        for fault in &self.faults {
            self.add_conditions(fault, &mut conditions);
            is_down[fault.node] |= matches!(fault.step.kind, Kind::Kill | Kind::FallBehind);
        }
        self.world.set_conditions(conditions);
        for (index, is_down) in is_down.into_iter().enumerate() {
            if is_down {
                self.world.kill(NODES[index]);
            } else if !self.world.is_running(NODES[index]) {
                self.start_node(index);
            }
        }
    }

    /// Without regions, a node's region has no other machine.
    fn links_out_of_region(&self, node: usize) -> Vec<Link> {
        let region = |node: usize| -> Vec<IpAddr> {
            [NODES[node]]
                .into_iter()
                .chain(APPS.get(node).copied().filter(|_| self.has(Trait::Regions)))
                .collect()
        };
        let others = [region((node + 1) % 3), region((node + 2) % 3)].concat();
        region(node).into_iter().flat_map(|from| others.iter().map(move |to| (from, *to))).collect()
    }
}
