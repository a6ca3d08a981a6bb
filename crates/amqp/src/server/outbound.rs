//! Links that send feedback or token responses.

use std::collections::VecDeque;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use fe2o3_amqp::types::definitions::{Handle, SenderSettleMode};
use fe2o3_amqp::types::messaging::DeliveryState;
use fe2o3_amqp::types::performatives::{Attach, Disposition, Flow, Transfer};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use tokio::time::Instant;

use super::error::{ConnectionError, Result};
use super::session::Session;
use super::transport::Output;
use crate::{Feedback, FeedbackLock, Message, Settlement};

/// Only token responses accumulate. A feedback link takes one batch at a time.
const QUEUED_BYTES_MAX: usize = 4096;
const UNSETTLED_MAX: usize = 256;
/// The longest feedback lock that IoT Hub allows.
const LOCK_DURATION: Duration = Duration::from_secs(300);

struct Queued {
    unsent: Bytes,
    lock: Option<FeedbackLock>,
    /// Assigned with the first frame.
    delivery_id: Option<u32>,
}

struct Unsettled {
    delivery_id: u32,
    lock: FeedbackLock,
    sent: Instant,
}

pub(super) struct Outbound {
    id: u64,
    /// `None` on a CBS link.
    feedback: Option<BoxStream<'static, Feedback>>,
    presettle: bool,
    delivery_count: u32,
    credit: u32,
    drain: bool,
    flow_due: bool,
    queue: VecDeque<Queued>,
    unsettled: Vec<Unsettled>,
}

impl Outbound {
    pub fn new(id: u64, peer: &Attach, feedback: Option<BoxStream<'static, Feedback>>) -> Self {
        let presettle = peer.snd_settle_mode == SenderSettleMode::Settled;
        let (queue, unsettled) = Default::default();
        Self {
            id,
            feedback,
            presettle,
            delivery_count: 0,
            credit: 0,
            drain: false,
            flow_due: false,
            queue,
            unsettled,
        }
    }

    pub fn is_cbs(&self) -> bool {
        self.feedback.is_none()
    }

    /// Polls for the next batch if the peer can take it.
    pub fn poll_feedback(&mut self, cx: &mut Context<'_>) -> Poll<Option<Feedback>> {
        let has_room = self.credit > 0 && self.queue.is_empty() && self.unsettled.len() < UNSETTLED_MAX;
        self.feedback.as_mut().filter(|_| has_room).map_or(Poll::Pending, |stream| stream.poll_next_unpin(cx))
    }

    pub fn push(&mut self, message: &Message, lock: Option<FeedbackLock>) -> Result {
        ConnectionError::check(
            self.queue.iter().map(|queued| queued.unsent.len()).sum::<usize>(),
            QUEUED_BYTES_MAX,
            "bytes of unread token responses",
        )?;
        self.queue.push_back(Queued { unsent: message.encode()?.into(), lock, delivery_id: None });
        Ok(())
    }

    pub fn on_flow(&mut self, flow: &Flow) {
        if let Some(credit) = flow.link_credit {
            let in_transit = self.delivery_count.wrapping_sub(flow.delivery_count.unwrap_or(0));
            self.credit = credit.saturating_sub(in_transit);
        }
        self.drain = flow.drain;
        self.flow_due |= flow.echo || flow.drain;
    }

    pub fn settle(&mut self, disposition: &Disposition, settlement: Settlement) {
        let first = disposition.first;
        let span = disposition.last.unwrap_or(first).wrapping_sub(first);
        for batch in self.unsettled.extract_if(.., |batch| batch.delivery_id.wrapping_sub(first) <= span) {
            batch.lock.settle(settlement);
        }
    }

    pub fn release_expired(&mut self) {
        self.unsettled.retain(|batch| batch.sent.elapsed() < LOCK_DURATION);
    }

    /// Sends the frames that the link credit and the session window allow.
    pub fn update(&mut self, handle: u32, session: &mut Session, output: &mut Output) -> Result {
        while session.can_transfer()
            && self.queue.front().is_some_and(|next| self.credit > 0 || next.delivery_id.is_some())
            && let Some(next) = self.queue.pop_front()
        {
            self.send_frame(next, handle, session, output)?;
        }
        if std::mem::take(&mut self.flow_due) {
            if self.drain {
                self.delivery_count = self.delivery_count.wrapping_add(std::mem::take(&mut self.credit));
            }
            let flow = session.link_flow(handle, self.delivery_count, self.credit);
            output.send(session.channel, &Flow { drain: self.drain, ..flow })?;
        }
        Ok(())
    }

    fn send_frame(
        &mut self,
        mut next: Queued,
        handle: u32,
        session: &mut Session,
        output: &mut Output,
    ) -> Result {
        let delivery_id = *next.delivery_id.get_or_insert_with(|| {
            self.credit -= 1;
            self.delivery_count = self.delivery_count.wrapping_add(1);
            session.next_delivery_id()
        });
        let payload = next.unsent.split_to(next.unsent.len().min(session.payload_bytes));
        // The .NET SDK reads the tag as a GUID, so it must have 16 bytes.
        let tag = [self.id.to_be_bytes(), u64::from(delivery_id).to_be_bytes()].concat();
        let transfer = Transfer {
            handle: Handle(handle),
            delivery_id: Some(delivery_id),
            delivery_tag: Some(tag.into()),
            message_format: Some(0),
            settled: Some(self.presettle),
            more: !next.unsent.is_empty(),
            rcv_settle_mode: None,
            state: None,
            resume: false,
            aborted: false,
            batchable: false,
        };
        match next.lock {
            _ if transfer.more => self.queue.push_front(next),
            Some(lock) if self.presettle => lock.settle(Settlement::Accepted),
            Some(lock) => self.unsettled.push(Unsettled { delivery_id, lock, sent: Instant::now() }),
            None => {}
        }
        session.transfer(&transfer, &payload, output)
    }
}

/// Returns the final decision in a receiver's disposition, if it has one.
pub(super) fn settlement(disposition: &Disposition) -> Option<Settlement> {
    match disposition.state {
        Some(DeliveryState::Accepted(_)) => Some(Settlement::Accepted),
        Some(DeliveryState::Rejected(_)) => Some(Settlement::Rejected),
        Some(DeliveryState::Released(_) | DeliveryState::Modified(_)) => Some(Settlement::Released),
        _ => disposition.settled.then_some(Settlement::Released),
    }
}
