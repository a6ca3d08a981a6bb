//! Observes the calls that the nodes send to Azure. ETags hide overlapping writes in the end state, so the fence is
//! checked by the times of sending.

use std::time::Duration;

use berth_consensus::fence::WRITE_TIMEOUT;

use super::case::{Call, name};
use super::cluster::{AZURE, NODES, Sim};
use super::coverage::State;
use super::record::Invariant;

#[derive(Default)]
pub struct Wire {
    calls: Vec<Call>,
    pub last_write: Option<Write>,
    /// The last term that each node has led.
    led_terms: [u64; 3],
    /// The last term whose leader was broken within a second after its write.
    interrupted_term: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
pub struct Write {
    pub at: Duration,
    node: usize,
    term: u64,
}

impl Wire {
    pub fn count(&self, call: Call) -> usize {
        self.calls.iter().filter(|sent| **sent == call).count()
    }
}

impl Sim {
    /// Must run after each turn.
    pub fn observe_wire(&mut self) {
        self.observe_terms();
        for sent in self.world.tap(AZURE) {
            let Some(node) = NODES.iter().position(|ip| *ip == sent.from) else { continue };
            let Some(call) = classify(&sent.data) else { continue };
            self.wire.calls.push(call);
            if call.is_write() {
                self.observe_write(call, Write { at: sent.at, node, term: self.wire.led_terms[node] });
            }
        }
        let Some(write) = self.wire.last_write else { return };
        let age = self.world.now() - write.at;
        if age < WRITE_TIMEOUT && !self.faults.is_empty() && self.has_unsettled_members(write.node) {
            self.record.reach(State::FaultMeetsWrite);
        }
        let is_broken =
            self.faults.iter().any(|fault| fault.node == write.node && fault.step.kind.breaks_one_node());
        if age < Duration::from_secs(1) && is_broken {
            self.wire.interrupted_term = Some(write.term);
        }
    }

    fn observe_terms(&mut self) {
        for node in 0..3 {
            let Some(term) = self.leading_term(node) else { continue };
            let previous = self.wire.led_terms.into_iter().max().unwrap();
            self.wire.led_terms[node] = term;
            if term <= previous {
                continue;
            }
            self.record.log(format!("n{} leads term {term}", node + 1));
            self.record.lock().leader = node;
            if previous > 0 {
                self.record.reach(State::LeaderChange);
            }
            if self.wire.last_write.is_some() && self.has_unsettled_members(node) {
                self.record.reach(State::LeaderChangeBeforeSettling);
            }
            if self.wire.interrupted_term == Some(previous) {
                self.record.reach(State::LeaderChangeAtWrite);
            }
        }
    }

    /// Each write is compared with the one before it, so the terms must also keep their order.
    fn observe_write(&mut self, call: Call, write: Write) {
        let before = self.wire.last_write.replace(write);
        if before.is_none_or(|before| before.term != write.term || write.at > before.at + WRITE_TIMEOUT) {
            self.record.log(format!("n{} sends {}", write.node + 1, name(&call)));
        }
        let Some(before) = before else { return };
        if write.term < before.term || (write.term > before.term && write.at < before.at + WRITE_TIMEOUT) {
            self.record.violate(Invariant::TermsDoNotOverlap, format!("{write:?} follows {before:?}"));
        }
    }

    /// Asks another node if this one is down.
    fn has_unsettled_members(&self, node: usize) -> bool {
        let Some(node) = (0..3).find_map(|offset| self.node((node + offset) % 3)) else { return false };
        node.directory().newest().migrations().open().any(|migration| {
            let tally = migration.released_tally();
            tally.settled() < tally.total()
        })
    }
}

/// Reads the start of an HTTP request.
fn classify(data: &[u8]) -> Option<Call> {
    let mut words = data.split(|byte| matches!(byte, b' ' | b'?')).map(str::from_utf8);
    let method = words.next()?.ok()?;
    let path = Vec::from_iter(words.next()?.ok()?.split('/').skip(1));
    match (method, &path[..]) {
        ("GET", ["enrollments", _]) => Some(Call::ReadEnrollment),
        ("POST", ["twins", _, "methods"]) => Some(Call::Method),
        ("POST", ["enrollments"]) | ("PUT", ["enrollments", _]) => Some(Call::WriteEnrollment),
        ("DELETE", ["registrations", _]) => Some(Call::DeleteRegistration),
        ("PUT", ["devices", _]) => Some(Call::WriteIdentity),
        ("PATCH", ["twins", _]) => Some(Call::WriteTwin),
        ("PATCH", ["subscriptions", ..]) => Some(Call::WriteEndpoint),
        ("PUT" | "PATCH" | "DELETE", _) => panic!("the simulation does not know the write {method} {path:?}"),
        _ => None,
    }
}
