//! Polls the other members, including learners, for their reachability, clock, disk space and security settings.

use std::collections::BTreeMap;

use berth_consensus::raft::{Clock, MemberStatus, NodeStatus, RaftNode};
use berth_proto::internal::RevokedCount;
use berth_proto::kinds::ConditionKind;
use berth_proto::v1::{Condition, NodeSecurity, RetiredDevices};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::metrics::NodeHealth;

/// Consecutive failed polls after which a peer is unreachable. A timer would blame the peers when this node stalls.
const FAILURES_MAX: u32 = 3;
/// Slower responses do not update the clock offset, whose error is half of the round trip.
const ROUND_TRIP_MAX_MS: u64 = 1_000;

#[derive(Default)]
pub(super) struct Peers(Mutex<BTreeMap<u64, Contact>>);

#[derive(Clone)]
struct Contact {
    /// Time of the last response, or else of the first poll.
    at: Instant,
    failures: u32,
    /// Consecutive responses which say that the peer reaches no quorum.
    isolated: u32,
    is_forked: bool,
    is_stalled: bool,
    clock_offset_ms: Option<i64>,
    space: Option<(u64, u64)>,
    security: Option<NodeSecurity>,
    conditions: Vec<Condition>,
    retired_devices: Vec<RetiredDevices>,
    revoked_unreachable: Vec<RevokedCount>,
}

impl Peers {
    pub(super) async fn poll(&self, raft: &RaftNode, clock: &dyn Clock) {
        let members = raft.status().members;
        let polls = members.iter().filter(|member| member.id != raft.id()).map(|member| async move {
            let sent_ms = clock.now_ms();
            let hello = raft.links().hello_member(member.id, &member.node.peer_addr).await;
            let new = Contact {
                at: Instant::now(),
                failures: 0,
                isolated: 0,
                is_forked: false,
                is_stalled: false,
                clock_offset_ms: None,
                space: None,
                security: None,
                conditions: Vec::new(),
                retired_devices: Vec::new(),
                revoked_unreachable: Vec::new(),
            };
            let last = self.0.lock().get(&member.id).unwrap_or(&new).clone();
            let contact = match hello {
                Some(hello) => Contact {
                    clock_offset_ms: clock_offset(sent_ms, hello.clock_ms, clock.now_ms())
                        .or(last.clock_offset_ms),
                    space: (hello.needed_bytes > 0).then_some((hello.free_bytes, hello.needed_bytes)),
                    security: hello.security,
                    conditions: hello.conditions,
                    retired_devices: hello.retired_devices,
                    revoked_unreachable: hello.revoked_unreachable,
                    isolated: if hello.isolated { last.isolated.saturating_add(1) } else { 0 },
                    is_forked: hello.forked,
                    is_stalled: hello.stalled,
                    ..new
                },
                None => Contact { failures: last.failures.saturating_add(1), ..last },
            };
            (member.id, contact)
        });
        let contacts = join_all(polls).await;
        *self.0.lock() = contacts.into_iter().collect();
    }

    /// Returns the conditions that only the leader knows, if that is a peer, and the panics of each reachable peer.
    pub(super) fn conditions(&self, leader: Option<u64>) -> Vec<Condition> {
        let mut found = Vec::new();
        for (id, contact) in self.0.lock().iter() {
            let applies = |condition: &&Condition| {
                if condition.kind == ConditionKind::TaskPanicked {
                    contact.failures < FAILURES_MAX
                } else {
                    Some(*id) == leader
                }
            };
            found.extend(contact.conditions.iter().filter(applies).cloned());
        }
        found
    }

    /// Returns the leader's counts, if that is a peer.
    pub(super) fn retired_devices(&self, leader: Option<u64>) -> Vec<RetiredDevices> {
        leader.and_then(|id| Some(self.0.lock().get(&id)?.retired_devices.clone())).unwrap_or_default()
    }

    /// Returns the leader's counts, if that is a peer.
    pub(super) fn revoked_unreachable(&self, leader: Option<u64>) -> Vec<RevokedCount> {
        leader.and_then(|id| Some(self.0.lock().get(&id)?.revoked_unreachable.clone())).unwrap_or_default()
    }

    pub(super) fn health(
        &self,
        status: &NodeStatus,
        local_space: Option<(u64, u64)>,
        local_security: &NodeSecurity,
        is_local_stalled: bool,
    ) -> Vec<NodeHealth> {
        let contacts = self.0.lock();
        let health = |member: &MemberStatus| {
            let (is_local, contact) = (member.id == status.id, contacts.get(&member.id));
            let lost = contact.filter(|contact| contact.failures >= FAILURES_MAX);
            let current = contact.filter(|_| lost.is_none());
            NodeHealth {
                id: member.id,
                name: member.node.name.clone(),
                peer_addr: member.node.peer_addr.clone(),
                is_local,
                is_voter: member.voter,
                security: if is_local {
                    Some(local_security.clone())
                } else {
                    current.and_then(|contact| contact.security.clone())
                },
                is_stalled: if is_local {
                    is_local_stalled
                } else {
                    current.is_some_and(|contact| contact.is_stalled)
                },
                unreachable_for: lost.map(|contact| contact.at.elapsed()),
                is_isolated: current.is_some_and(|contact| contact.isolated >= FAILURES_MAX),
                is_forked: current.is_some_and(|contact| contact.is_forked),
                clock_offset_ms: current.and_then(|contact| contact.clock_offset_ms),
                space: if is_local { local_space } else { current.and_then(|contact| contact.space) },
            }
        };
        status.members.iter().map(health).collect()
    }
}

/// Assumes that the peer read its clock in the middle of the call.
fn clock_offset(sent_ms: u64, peer_ms: u64, received_ms: u64) -> Option<i64> {
    let round_trip = received_ms.checked_sub(sent_ms).filter(|ms| *ms <= ROUND_TRIP_MAX_MS)?;
    i64::try_from(i128::from(peer_ms) - i128::from(sent_ms + round_trip / 2)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offset_excludes_latency_and_unreliable_samples() {
        assert_eq!(clock_offset(10_000, 10_100, 10_200), Some(0));
        assert_eq!(clock_offset(10_000, 5_100, 10_200), Some(-5_000));
        assert_eq!(clock_offset(10_000, 10_001, 20_000), None, "this node stalled");
        assert_eq!(clock_offset(10_000, 10_001, 9_000), None, "the local clock went back");
    }
}
