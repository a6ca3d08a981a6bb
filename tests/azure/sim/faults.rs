//! Starts and ends faults.

use std::net::IpAddr;
use std::time::Duration;

use berth_consensus::raft::timing::KEPT_ENTRIES;
use berth_sim::{Conditions, Link};

use super::case::{Kind, Step, Trait, name};
use super::cluster::{APPS, NODES, Sim};

/// The time that a segment takes between two regions.
const REGION_DELAY: Duration = Duration::from_millis(25);
/// Other faults can keep the leader from purging its log.
const FALL_BEHIND_MAX: Duration = Duration::from_secs(15);

pub struct Fault {
    step: Step,
    node: usize,
    until: Duration,
}

impl Sim {
    pub fn start_fault(&mut self, step: Step) {
        let leader = self.leader();
        let node = (leader.unwrap_or(0) + step.object) % 3;
        let role = if leader == Some(node) { "leader" } else { "follower" };
        let is_moving = self
            .node(leader.unwrap_or(node))
            .is_some_and(|node| node.directory().newest().migrations().open().next().is_some());
        let headline = format!("{} {role}{}", name(&step.kind), if is_moving { " in a move" } else { "" });
        self.record.log(format!("n{}: {headline}, for {:?}", node + 1, step.lasts));
        self.record.lock().headlines.push(headline);

        if step.kind == Kind::FallBehind {
            return self.fall_behind(Fault { step, node, until: Duration::MAX });
        }
        self.faults.push(Fault { step, node, until: self.world.now() + step.lasts });
        self.record.lock().effective.insert(step.kind);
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
                self.record.lock().headlines.push("snapshot".to_owned());
                break;
            }
            if status.last_index > Some(last + KEPT_ENTRIES) {
                self.world.spawn(NODES[leader], async move { node.raft().checkpoint().await.is_ok() });
            }
        }
        writers.abort();
        self.faults.last_mut().unwrap().until = self.world.now();
    }

    pub fn end_due_faults(&mut self) {
        let now = self.world.now();
        let ended = Vec::from_iter(self.faults.extract_if(.., |fault| fault.until <= now));
        for Fault { step, node, .. } in &ended {
            self.record.log(format!("n{}: {} ends", node + 1, name(&step.kind)));
        }
        if !ended.is_empty() {
            self.apply_faults();
        }
    }

    /// Makes the world match the active faults. This also starts each node that should run.
    pub fn apply_faults(&mut self) {
        let mut conditions = Conditions::default();
        if self.has(Trait::Regions) {
            let links = (0..3).flat_map(|node| self.links_out_of_region(node));
            conditions.delays.extend(links.map(|link| (link, REGION_DELAY)));
        }
        let mut is_down = [false; 3];
        for &Fault { step, node, .. } in &self.faults {
            let (ip, peers) = (NODES[node], [1, 2].map(|offset| NODES[(node + offset) % 3]));
            let both_ways = |(from, to): Link| [(from, to), (to, from)];
            match step.kind {
                Kind::Kill | Kind::FallBehind => is_down[node] = true,
                Kind::Pause => conditions.paused.extend([ip]),
                Kind::Isolate => {
                    conditions.blocked.extend(self.links_out_of_region(node).into_iter().flat_map(both_ways))
                }
                Kind::Mute => conditions.blocked.extend(peers.map(|peer| (ip, peer))),
                Kind::Cut => conditions.blocked.extend(both_ways((ip, peers[0]))),
                Kind::Slow => conditions.delays.extend(peers.map(|peer| ((peer, ip), step.lasts / 4))),
                Kind::SyncLate => conditions.late_syncs.extend([(ip, step.lasts / 4)]),
                kind => unreachable!("{kind:?} is a move"),
            }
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
