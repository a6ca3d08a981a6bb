//! Session state. The server uses the same channel and handle numbers as its peer.

use fe2o3_amqp::types::definitions::Handle;
use fe2o3_amqp::types::performatives::{Begin, Flow, Transfer};

use super::error::Result;
use super::link::LINKS_MAX;
use super::transport::{AMQP_FRAME, Output};

/// Maximum number of sessions per connection.
pub(super) const SESSIONS_MAX: usize = 8;
/// Link credit limits the input, so the session window stays open. Each flow frame renews it.
const WINDOW: u32 = 1 << 30;
/// Upper bound for a frame header and a transfer performative.
const TRANSFER_OVERHEAD_BYTES: usize = 64;

pub(super) struct Session {
    pub channel: u16,
    /// Maximum payload of an outgoing transfer frame.
    pub payload_bytes: usize,
    next_incoming_id: u32,
    next_outgoing_id: u32,
    next_delivery_id: u32,
    peer_window: u32,
}

impl Session {
    pub fn accept(channel: u16, peer: &Begin, frame_bytes: usize, output: &mut Output) -> Result<Self> {
        let begin = Begin {
            remote_channel: Some(channel),
            next_outgoing_id: 0,
            incoming_window: WINDOW,
            outgoing_window: WINDOW,
            handle_max: Handle(LINKS_MAX as u32 - 1),
            offered_capabilities: None,
            desired_capabilities: None,
            properties: None,
        };
        output.send(channel, &begin)?;
        Ok(Self {
            channel,
            payload_bytes: frame_bytes - TRANSFER_OVERHEAD_BYTES,
            next_incoming_id: peer.next_outgoing_id,
            next_outgoing_id: 0,
            next_delivery_id: 0,
            peer_window: peer.incoming_window,
        })
    }

    pub fn on_transfer(&mut self) {
        self.next_incoming_id = self.next_incoming_id.wrapping_add(1);
    }

    pub fn on_flow(&mut self, flow: &Flow) {
        let in_transit = self.next_outgoing_id.wrapping_sub(flow.next_incoming_id.unwrap_or(0));
        self.peer_window = flow.incoming_window.saturating_sub(in_transit);
    }

    pub fn flow(&self) -> Flow {
        Flow {
            next_incoming_id: Some(self.next_incoming_id),
            incoming_window: WINDOW,
            next_outgoing_id: self.next_outgoing_id,
            outgoing_window: WINDOW,
            handle: None,
            delivery_count: None,
            link_credit: None,
            available: None,
            drain: false,
            echo: false,
            properties: None,
        }
    }

    pub fn link_flow(&self, handle: u32, delivery_count: u32, credit: u32) -> Flow {
        Flow {
            handle: Some(Handle(handle)),
            delivery_count: Some(delivery_count),
            link_credit: Some(credit),
            ..self.flow()
        }
    }

    pub fn can_transfer(&self) -> bool {
        self.peer_window > 0
    }

    pub fn next_delivery_id(&mut self) -> u32 {
        let id = self.next_delivery_id;
        self.next_delivery_id = id.wrapping_add(1);
        id
    }

    pub fn transfer(&mut self, transfer: &Transfer, payload: &[u8], output: &mut Output) -> Result {
        self.peer_window -= 1;
        self.next_outgoing_id = self.next_outgoing_id.wrapping_add(1);
        output.frame(AMQP_FRAME, self.channel, transfer, payload)
    }
}
