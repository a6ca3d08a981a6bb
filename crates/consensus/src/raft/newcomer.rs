//! The first start of a restored or recovered node, a *newcomer*. It serves only if it finds its cluster serving nowhere.
//!
//! Its restore epoch would stop every older node, so it shows that epoch to nobody until it has decided. It listens
//! before it probes, so of two newcomers at least one sees the other.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_proto::internal::HelloResponse;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::bootstrap::{StartMode, StartupWait};
use super::identity::{Identity, IdentityError, read_uuid, uuid_bytes};
use super::network::PeerLinks;

/// A cluster that has moved is in no list, but it keeps calling the address of the member that the newcomer replaces.
/// This time also covers a lost probe.
const LISTEN_TIME: Duration = Duration::from_secs(2);
/// A node that has just started or lost its peers needs a moment to notice that it has no quorum.
const CLAIM_TIME: Duration = Duration::from_secs(3);

/// What the node at another address means for a newcomer. The strongest rival decides.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rival {
    /// Another newcomer that decides first.
    Undecided,
    /// An old node that reaches a quorum, as far as it knows.
    ClaimsQuorum,
    /// A node of another restore, which has served.
    Restored,
}

/// Answers `Hello` before the decision.
pub(super) fn hello(identity: Identity) -> HelloResponse {
    HelloResponse {
        name: identity.name,
        incarnation: uuid_bytes(Some(identity.incarnation)),
        cluster: uuid_bytes(identity.cluster),
        newcomer_epoch: identity.restore_epoch,
        ..HelloResponse::default()
    }
}

/// Returns when this node may serve. It stores the decision, so that a loser never wins during the winner's restart.
pub(super) async fn decide(links: &PeerLinks, start: &StartMode) -> Result<(), IdentityError> {
    let store = links.identity_store();
    let identity = store.identity();
    if identity.newcomer_from.is_none() {
        return Ok(());
    }
    let known = &identity.former_peers | &BTreeSet::from_iter(start.addresses());
    let (started, mut wait) = (Instant::now(), StartupWait::new(links));
    let mut claimed_since = None;
    loop {
        let is_last_round = started.elapsed() >= LISTEN_TIME;
        let addrs = &known | &BTreeSet::from_iter(links.addresses().announced());
        let hellos = join_all(addrs.iter().map(|addr| links.probe(addr))).await;
        let rivals =
            addrs.iter().zip(hellos).filter_map(|(addr, hello)| Some((rival(&identity, &hello?)?, addr)));
        let Some((rival, addr)) = rivals.max() else {
            if is_last_round && claimed_since.take().is_none() {
                return store.update(|identity| identity.newcomer_from = None);
            }
            wait.pause("looking for a running cluster before the first start after the restore").await;
            continue;
        };
        let has_lasted = |since: &mut Instant| since.elapsed() >= CLAIM_TIME;
        if rival == Rival::Restored
            || (rival == Rival::ClaimsQuorum && has_lasted(claimed_since.get_or_insert_with(Instant::now)))
        {
            store.update(|identity| identity.yielded_to = Some(addr.clone()))?;
            return Err(IdentityError::Yielded { addr: addr.clone() });
        }
        wait.pause(&format!("waiting to see whether the node at {addr} serves this cluster")).await;
    }
}

fn rival(own: &Identity, hello: &HelloResponse) -> Option<Rival> {
    let incarnation = read_uuid(&hello.incarnation)?;
    if read_uuid(&hello.cluster) != own.cluster || incarnation == own.incarnation {
        return None;
    }
    if hello.newcomer_epoch > 0 {
        return ((hello.newcomer_epoch, incarnation) > (own.restore_epoch, own.incarnation))
            .then_some(Rival::Undecided);
    }
    if Some(hello.restore_epoch) > own.newcomer_from {
        return Some(Rival::Restored);
    }
    // An old minority is superseded.
    (!hello.isolated).then_some(Rival::ClaimsQuorum)
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    fn newcomer(incarnation: u128, restore_epoch: u64) -> Identity {
        let (incarnation, cluster) = (Uuid::from_u128(incarnation), Some(Uuid::from_u128(9)));
        Identity { incarnation, cluster, restore_epoch, newcomer_from: Some(5), ..Identity::default() }
    }

    #[test]
    fn exactly_one_of_two_newcomers_waits() {
        for epochs in [[7, 7], [7, 8], [8, 7]] {
            let [first, second] = [newcomer(1, epochs[0]), newcomer(2, epochs[1])];
            let waits = |own: &Identity, other: &Identity| rival(own, &hello(other.clone())).is_some();
            assert_ne!(waits(&first, &second), waits(&second, &first), "{epochs:?}");
        }
    }

    #[test]
    fn only_an_old_minority_is_no_rival() {
        let member = |restore_epoch, isolated| HelloResponse {
            restore_epoch,
            isolated,
            newcomer_epoch: 0,
            ..hello(newcomer(2, 0))
        };
        let rivals = [(5, true), (5, false), (6, true)]
            .map(|(epoch, is_isolated)| rival(&newcomer(1, 7), &member(epoch, is_isolated)));
        assert_eq!(rivals, [None, Some(Rival::ClaimsQuorum), Some(Rival::Restored)]);
    }
}
