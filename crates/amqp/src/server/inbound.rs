//! Links that receive messages or tokens: credit and reassembly.

use fe2o3_amqp::types::definitions::Role;
use fe2o3_amqp::types::messaging::{Accepted, DeliveryState, Rejected};
use fe2o3_amqp::types::performatives::{Attach, Disposition, Transfer};

use super::Server;
use super::error::{ConnectionError, Result};
use super::link::LinkKey;
use super::session::Session;
use super::transport::Output;
use crate::{Condition, MESSAGE_BYTES_MAX, Message, Refusal, guard};

/// The server discards the content of a larger delivery and rejects it.
const ENCODED_BYTES_MAX: usize = MESSAGE_BYTES_MAX + 16 * 1024;
/// A larger token request ends the connection. Messages have no such limit, because SDKs would send them again on each
/// new connection. They come from authorized peers, and take no memory beyond [`ENCODED_BYTES_MAX`].
const REQUEST_BYTES_MAX: usize = 4 << 20;
const REQUEST_FRAMES_MAX: usize = 4096;
const CBS_CREDIT: u32 = 8;

/// Identifies a delivery for its settlement.
#[derive(Clone, Copy)]
pub(super) struct Receipt {
    pub key: LinkKey,
    /// Distinguishes links that reuse a handle.
    pub link_id: u64,
    delivery_id: u32,
    presettled: bool,
}

/// The frames of one delivery.
pub(super) struct Assembly {
    pub receipt: Receipt,
    pub has_credit: bool,
    content: Vec<u8>,
    bytes: usize,
    frames: usize,
}

impl Assembly {
    /// Returns the message and an estimate of its memory.
    pub fn decode(&self) -> Result<(Message, usize), Refusal> {
        let too_large = |size| {
            let text = format!("the message has {size} bytes; send at most {MESSAGE_BYTES_MAX}");
            Err(Refusal::new(Condition::TooLarge, text))
        };
        if self.bytes > ENCODED_BYTES_MAX {
            return too_large(self.bytes);
        }
        let invalid =
            |error| Refusal::new(Condition::InvalidField, format!("cannot decode the message: {error}"));
        let checked = guard::check(&self.content).map_err(invalid)?;
        let message = Message::decode(&checked).map_err(invalid)?;
        match message.size() {
            size if size > MESSAGE_BYTES_MAX => too_large(size),
            _ => Ok((message, checked.decoded_bytes())),
        }
    }

    fn append(&mut self, payload: &[u8]) {
        self.bytes = self.bytes.saturating_add(payload.len());
        self.frames = self.frames.saturating_add(1);
        if self.bytes <= ENCODED_BYTES_MAX {
            self.content.extend_from_slice(payload);
        }
    }
}

pub(super) struct Inbound {
    pub id: u64,
    pub is_cbs: bool,
    /// The next update must send a flow frame.
    pub flow_due: bool,
    delivery_count: u32,
    /// Unused credit. A withdrawal does not clear it, because transfers may be in transit.
    credit: u32,
    withdrawn: bool,
    unsettled: u32,
    partial: Option<Assembly>,
}

impl Inbound {
    pub fn new(id: u64, peer: &Attach, is_cbs: bool) -> Self {
        let delivery_count = peer.initial_delivery_count.unwrap_or(0);
        Self {
            id,
            is_cbs,
            flow_due: false,
            delivery_count,
            credit: 0,
            withdrawn: false,
            unsettled: 0,
            partial: None,
        }
    }

    pub fn has_partial_delivery(&self) -> bool {
        self.partial.is_some()
    }

    /// Adds a frame to the current delivery, and returns the delivery when it is complete.
    pub fn on_transfer(
        &mut self,
        key: LinkKey,
        transfer: &Transfer,
        payload: &[u8],
    ) -> Result<Option<Assembly>> {
        let mut assembly = self.partial.take().map_or_else(|| self.start(key, transfer), Ok)?;
        if transfer.delivery_id.is_some_and(|id| id != assembly.receipt.delivery_id) {
            return Err(ConnectionError::Protocol("a delivery started before the previous one ended"));
        }
        assembly.receipt.presettled |= transfer.settled == Some(true);
        assembly.append(payload);
        if self.is_cbs {
            ConnectionError::check(assembly.bytes, REQUEST_BYTES_MAX, "bytes per delivery")?;
            ConnectionError::check(assembly.frames, REQUEST_FRAMES_MAX, "frames per delivery")?;
        }
        if transfer.aborted {
            self.unsettled -= 1;
        } else if transfer.more {
            self.partial = Some(assembly);
        } else {
            return Ok(Some(assembly));
        }
        Ok(None)
    }

    fn start(&mut self, key: LinkKey, transfer: &Transfer) -> Result<Assembly> {
        let delivery_id = transfer.delivery_id.ok_or(ConnectionError::Protocol("a delivery has no ID"))?;
        let has_credit = self.credit > 0;
        self.credit = self.credit.saturating_sub(1);
        self.delivery_count = self.delivery_count.wrapping_add(1);
        self.unsettled += 1;
        let receipt = Receipt { key, link_id: self.id, delivery_id, presettled: false };
        Ok(Assembly { receipt, has_credit, content: Vec::new(), bytes: 0, frames: 0 })
    }

    pub fn settle(&mut self, receipt: Receipt, refusal: Option<Refusal>, output: &mut Output) -> Result {
        self.unsettled -= 1;
        if receipt.presettled {
            return Ok(());
        }
        let state = Some(match refusal {
            None => DeliveryState::Accepted(Accepted {}),
            Some(refusal) => DeliveryState::Rejected(Rejected { error: Some(refusal.into()) }),
        });
        let first = receipt.delivery_id;
        let disposition = Disposition {
            role: Role::Receiver,
            first,
            last: Some(first),
            settled: true,
            state,
            batchable: false,
        };
        output.send(receipt.key.channel, &disposition)
    }

    /// Renews the credit when half of it is used, or withdraws it if the server is stopping.
    pub fn update(
        &mut self,
        handle: u32,
        session: &Session,
        server: &Server,
        stopping: bool,
        output: &mut Output,
    ) -> Result {
        // Peers disagree on whether a partial delivery counts, so the flow waits for its last frame.
        if self.has_partial_delivery() {
            return Ok(());
        }
        let target = self.credit_target(server);
        if stopping && !self.is_cbs {
            self.flow_due |= !self.withdrawn;
            self.withdrawn = true;
        } else if target > 0 && self.credit <= target / 2 {
            self.credit = target;
            self.flow_due = true;
        }
        if std::mem::take(&mut self.flow_due) {
            let credit = if self.withdrawn { 0 } else { self.credit };
            output.send(session.channel, &session.link_flow(handle, self.delivery_count, credit))?;
        }
        Ok(())
    }

    fn credit_target(&self, server: &Server) -> u32 {
        if self.is_cbs {
            return CBS_CREDIT;
        }
        // An idle link always has credit. If the budget is exhausted, its sender gets a rejection instead of silence.
        let minimum = u32::from(self.unsettled == 0);
        server.limits.link_credit.saturating_sub(self.unsettled).min(server.spare_messages()).max(minimum)
    }
}
