//! The links of a connection.

use std::collections::{BTreeMap, BTreeSet};
use std::task::{Context, Poll};

use fe2o3_amqp::types::definitions::{ReceiverSettleMode, Role};
use fe2o3_amqp::types::messaging::{Source, Target, TargetArchetype};
use fe2o3_amqp::types::performatives::Attach;

use super::error::{ConnectionError, Result};
use super::inbound::Inbound;
use super::outbound::Outbound;
use super::{Grant, Handler};
use crate::address::has_path;
use crate::{CBS_PATH, Condition, FEEDBACK_PATH, Feedback, Refusal, SEND_PATH};

/// Maximum number of links per connection. The Node SDK attaches a link for each send that starts before its first
/// link is ready, and never detaches them.
pub(super) const LINKS_MAX: usize = 4096;
/// Maximum number of links before the first valid token.
const ANONYMOUS_LINKS_MAX: usize = 4;
const OUTBOUND_LINKS_MAX: usize = 16;
const PARTIAL_DELIVERIES_MAX: usize = 8;
/// This exceeds the real limit, so that SDKs send a large message and get an ordinary rejection.
const ADVERTISED_MESSAGE_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LinkKey {
    pub channel: u16,
    pub handle: u32,
}

#[derive(Default)]
pub(super) struct Links {
    pub inbound: BTreeMap<LinkKey, Inbound>,
    pub outbound: BTreeMap<LinkKey, Outbound>,
    /// Links that the server has detached, until the peer confirms.
    pub detached: BTreeSet<LinkKey>,
    /// Inbound links whose credit may need an update.
    pub changed: BTreeSet<LinkKey>,
}

impl Links {
    pub fn contains(&self, key: LinkKey) -> bool {
        self.inbound.contains_key(&key) || self.outbound.contains_key(&key) || self.detached.contains(&key)
    }

    /// Removes a link and releases its feedback batches. Returns true if the link was attached.
    pub fn remove(&mut self, key: LinkKey) -> bool {
        self.inbound.remove(&key).is_some() || self.outbound.remove(&key).is_some()
    }

    pub fn remove_session(&mut self, channel: u16) {
        self.inbound.retain(|key, _| key.channel != channel);
        self.outbound.retain(|key, _| key.channel != channel);
        self.detached.retain(|key| key.channel != channel);
    }

    pub fn mark_all_changed(&mut self) {
        self.changed.extend(self.inbound.keys());
    }

    pub fn check_counts(&self, authorized: bool) -> Result {
        let total = self.inbound.len() + self.outbound.len() + self.detached.len();
        ConnectionError::check(total, if authorized { LINKS_MAX } else { ANONYMOUS_LINKS_MAX }, "links")?;
        ConnectionError::check(self.outbound.len(), OUTBOUND_LINKS_MAX, "receiver links")
    }

    pub fn check_partial_deliveries(&self) -> Result {
        let partial = self.inbound.values().filter(|link| link.has_partial_delivery()).count();
        ConnectionError::check(partial, PARTIAL_DELIVERIES_MAX, "partial deliveries")
    }

    pub fn poll_feedback(&mut self, cx: &mut Context<'_>) -> Poll<(LinkKey, Option<Feedback>)> {
        let mut polls =
            self.outbound.iter_mut().map(|(key, link)| link.poll_feedback(cx).map(|batch| (*key, batch)));
        polls.find(Poll::is_ready).unwrap_or(Poll::Pending)
    }

    /// Adds the link that the peer requests.
    pub fn open(
        &mut self,
        key: LinkKey,
        id: u64,
        peer: &Attach,
        grant: Option<&Grant>,
        handler: &dyn Handler,
    ) -> Result<(), Refusal> {
        let (source, target) = addresses(peer);
        let address = if peer.role == Role::Sender { target } else { source }.unwrap_or_default();
        let is_cbs = has_path(&address, CBS_PATH);
        let path = if peer.role == Role::Sender { SEND_PATH } else { FEEDBACK_PATH };
        if !is_cbs && !has_path(&address, path) {
            let text = format!("link \"{address:.200}\" is not supported; use {path}");
            return Err(Refusal::new(Condition::NotImplemented, text));
        }
        let grant = if is_cbs { None } else { Some(Grant::require(grant)?) };
        if peer.role == Role::Sender {
            // Each message checks the grant instead, because the Python SDK does not recover from a refused link.
            self.inbound.insert(key, Inbound::new(id, peer, is_cbs));
            self.changed.insert(key);
        } else {
            grant.map_or(Ok(()), Grant::check)?;
            self.outbound.insert(key, Outbound::new(id, peer, (!is_cbs).then(|| handler.feedback())));
        }
        Ok(())
    }
}

/// Builds the response to an attach. The response for a refused link has no source or target.
pub(super) fn attach_response(peer: Attach, accepted: bool) -> Attach {
    let (source, target) = addresses(&peer);
    let inbound = peer.role == Role::Sender;
    Attach {
        role: if inbound { Role::Receiver } else { Role::Sender },
        // The Python SDK requests mode `second`, but hangs if it is granted.
        rcv_settle_mode: if inbound { ReceiverSettleMode::First } else { peer.rcv_settle_mode },
        source: accepted.then(|| Box::new(Source { address: source, ..Source::default() })),
        target: accepted.then(|| Box::new(Target { address: target, ..Target::default() }.into())),
        unsettled: None,
        incomplete_unsettled: false,
        initial_delivery_count: (!inbound).then_some(0),
        max_message_size: Some(ADVERTISED_MESSAGE_BYTES),
        offered_capabilities: None,
        desired_capabilities: None,
        properties: None,
        ..peer
    }
}

/// Returns the source and target addresses. The .NET and Java SDKs name only the server's end.
fn addresses(attach: &Attach) -> (Option<String>, Option<String>) {
    let source = attach.source.as_ref().and_then(|source| source.address.clone());
    (source, attach.target.as_deref().and_then(|TargetArchetype::Target(target)| target.address.clone()))
}
