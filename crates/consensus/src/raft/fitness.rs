//! The rule that says whether a node may lead.
//!
//! The rule reads the facts in a `Hello` response, so a node judges itself and its peers alike. A fact that an older
//! release does not send counts in that node's favor. Only availability depends on the rule, never safety.

use std::sync::atomic::Ordering;

use berth_proto::internal::HelloResponse;

use super::network::PeerLinks;

/// The reason why a node may not lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unfit {
    #[error("it is stopping")]
    Stopping,
    #[error("its history has forked")]
    Forked,
    #[error("it cannot reach a majority of the voters")]
    Isolated,
    #[error("its disk or its threads that serve clients are blocked")]
    Stalled,
    #[error("too few voters have a working disk to elect it")]
    Unelectable,
    #[error("its disk is nearly full")]
    DiskFull,
    #[error("it cannot serve until an outdated member is upgraded")]
    BelowFloor,
}

/// Fails if the node that reported these facts may not lead.
pub(super) fn may_lead(node: &HelloResponse) -> Result<(), Unfit> {
    if node.stopping {
        Err(Unfit::Stopping)
    } else if node.forked {
        Err(Unfit::Forked)
    } else if node.isolated {
        Err(Unfit::Isolated)
    } else if node.stalled {
        Err(Unfit::Stalled)
    } else if node.below_floor {
        Err(Unfit::BelowFloor)
    } else if node.free_bytes < node.needed_bytes {
        Err(Unfit::DiskFull)
    } else {
        Ok(())
    }
}

impl PeerLinks {
    pub fn is_stalled(&self) -> bool {
        self.has_blocked_clients.load(Ordering::Relaxed) || self.has_hung_sync.load(Ordering::Relaxed)
    }
}

/// Returns the part of this node's `Hello` response that [`may_lead`] reads.
pub(super) fn local_facts(links: &PeerLinks) -> HelloResponse {
    let (free_bytes, needed_bytes) = links.disk_space.get();
    HelloResponse {
        stopping: links.is_stopping.load(Ordering::Relaxed),
        forked: links.detector().is_forked(),
        isolated: links.health().is_isolated(),
        stalled: links.is_stalled(),
        below_floor: links.outdated_member.lock().is_some(),
        free_bytes,
        needed_bytes,
        ..HelloResponse::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_fault_keeps_a_node_from_leading() {
        let healthy = || HelloResponse { free_bytes: 10, needed_bytes: 10, ..HelloResponse::default() };
        assert_eq!(may_lead(&healthy()), Ok(()));
        for (node, reason) in [
            (HelloResponse { stopping: true, ..healthy() }, Unfit::Stopping),
            (HelloResponse { forked: true, ..healthy() }, Unfit::Forked),
            (HelloResponse { isolated: true, ..healthy() }, Unfit::Isolated),
            (HelloResponse { stalled: true, ..healthy() }, Unfit::Stalled),
            (HelloResponse { below_floor: true, ..healthy() }, Unfit::BelowFloor),
            (HelloResponse { free_bytes: 9, ..healthy() }, Unfit::DiskFull),
        ] {
            assert_eq!(may_lead(&node), Err(reason));
        }
    }

    #[test]
    fn node_that_reports_nothing_may_lead() {
        assert_eq!(may_lead(&HelloResponse::default()), Ok(()));
    }
}
