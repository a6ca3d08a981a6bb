//! The event loop of one connection.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use fe2o3_amqp::types::definitions::Role;
use fe2o3_amqp::types::messaging::{Accepted, DeliveryState};
use fe2o3_amqp::types::performatives::{
    Attach, Begin, Close, Detach, Disposition, End, Flow, Performative, Transfer,
};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::{Instant, interval_at, sleep_until, timeout, timeout_at};

use super::cbs::{self, Verification};
use super::error::{ConnectionError, Result};
use super::handshake::{self, Negotiated};
use super::inbound::{Assembly, Receipt};
use super::link::{LinkKey, Links, attach_response};
use super::outbound;
use super::session::{SESSIONS_MAX, Session};
use super::transport::{AMQP_FRAME, Frame, Transport};
use super::{Delivery, Grant, Handler, Io, Outcome, Server};
use crate::{Condition, Feedback, Refusal, guard};

/// Time that a stopping connection waits for transfers and outcomes in transit.
const STOP_GRACE: Duration = Duration::from_millis(250);
/// Time that a stopping connection waits for the peer's close frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time that sends may continue after their connection has ended.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval for checking an exhausted budget, which other connections may free.
const BUDGET_POLL: Duration = Duration::from_millis(50);

const NO_SESSION: ConnectionError = ConnectionError::Protocol("a channel has no session");
const NO_LINK: ConnectionError = ConnectionError::Protocol("a handle has no link");

pub(super) async fn serve(
    server: Server,
    io: Box<dyn Io>,
    handler: Arc<dyn Handler>,
    mut stop: watch::Receiver<bool>,
) -> Result {
    let token_deadline = Instant::now() + server.limits.token_timeout;
    let mut transport = Transport::new(io, server.limits.write_timeout);
    let handshake = tokio::select! {
        biased;
        () = stop_signal(&mut stop) => return Ok(()),
        result = timeout_at(token_deadline, handshake::accept(&mut transport, &*handler)) => result,
    };
    let result = match handshake.unwrap_or(Err(ConnectionError::TokenTimeout)) {
        Ok((negotiated, grant)) => {
            let mut connection =
                Connection { grant, ..Connection::new(server, handler, transport, negotiated) };
            let result = connection.run(token_deadline, &mut stop).await;
            let denial = connection.denial.take().filter(|_| connection.grant.is_none());
            connection.close(result.as_ref().err().and_then(ConnectionError::refusal)).await;
            match (result, denial) {
                // A peer usually leaves by itself when its token is refused.
                (Ok(()) | Err(ConnectionError::TokenTimeout | ConnectionError::Io(_)), Some(denial)) => {
                    Err(ConnectionError::Unauthorized(denial))
                }
                (result, _) => result,
            }
        }
        Err(error) => {
            transport.close().await;
            Err(error)
        }
    };
    match result {
        // Applications often exit without a close frame.
        Err(ConnectionError::Io(error)) if error.kind() == ErrorKind::UnexpectedEof => Ok(()),
        result => result,
    }
}

async fn stop_signal(stop: &mut watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

struct Connection {
    server: Server,
    handler: Arc<dyn Handler>,
    transport: Transport,
    negotiated: Negotiated,
    sessions: BTreeMap<u16, Session>,
    links: Links,
    grant: Option<Grant>,
    /// Why the peer has no grant, if it has asked for access.
    denial: Option<Refusal>,
    /// Holds at most one future. Input waits for it, so that later frames see the new grant.
    verification: FuturesUnordered<BoxFuture<'static, Verification>>,
    sends: FuturesUnordered<BoxFuture<'static, (Receipt, Outcome)>>,
    /// Earliest end of a graceful stop.
    stop_at: Option<Instant>,
    ended: bool,
}

impl Connection {
    fn new(server: Server, handler: Arc<dyn Handler>, transport: Transport, negotiated: Negotiated) -> Self {
        let (sessions, links, verification, sends) = Default::default();
        Self {
            server,
            handler,
            transport,
            negotiated,
            sessions,
            links,
            grant: None,
            denial: None,
            verification,
            sends,
            stop_at: None,
            ended: false,
        }
    }

    async fn run(&mut self, token_deadline: Instant, stop: &mut watch::Receiver<bool>) -> Result {
        let mut heartbeat =
            interval_at(Instant::now() + self.negotiated.heartbeat, self.negotiated.heartbeat);
        let mut stop = std::pin::pin!(stop_signal(stop));
        let mut budget_check = None;
        while !self.ended {
            self.update_links()?;
            let (stopping, idle, read) =
                (self.stop_at.is_some(), self.sends.is_empty(), self.verification.is_empty());
            let feedback = !stopping && !self.transport.output.is_full();
            if !idle && self.server.spare_messages() == 0 {
                budget_check.get_or_insert_with(|| Instant::now() + BUDGET_POLL);
            }
            tokio::select! {
                biased;
                () = &mut stop, if !stopping => {
                    self.stop_at = Some(Instant::now() + STOP_GRACE);
                    self.links.mark_all_changed();
                }
                () = wait_until(budget_check) => {
                    budget_check = None;
                    self.links.mark_all_changed();
                }
                () = wait_until(self.stop_at.filter(|_| idle)) => return self.end_sessions().await,
                () = wait_until(self.grant.is_none().then_some(token_deadline)) => return Err(ConnectionError::TokenTimeout),
                _ = heartbeat.tick() => self.on_tick(),
                Some((receipt, outcome)) = self.sends.next() => {
                    // The Node SDK repeats a send if it reads the outcome together with the session's end.
                    self.stop_at = self.stop_at.map(|_| Instant::now() + STOP_GRACE);
                    self.on_outcome(receipt, outcome)?;
                }
                Some(verification) = self.verification.next() => self.on_verification(verification)?,
                (key, batch) = poll_fn(|cx| self.links.poll_feedback(cx)), if feedback => self.on_feedback(key, batch)?,
                frame = self.transport.exchange(read) => frame?.map_or(Ok(()), |frame| self.on_frame(&frame))?,
            }
        }
        Ok(())
    }

    /// Completes a graceful stop.
    ///
    /// The Node SDK retries its unsent messages after a session error. It crashes if the socket ends first.
    async fn end_sessions(&mut self) -> Result {
        let refusal = Refusal::new("amqp:link:detach-forced".into(), "the server is stopping; connect again");
        for channel in self.sessions.keys() {
            self.transport.output.send(*channel, &End { error: Some(refusal.clone().into()) })?;
        }
        self.transport.flush().await?;
        let is_close =
            |frame: Frame| matches!(guard::decode_first(&frame.body), Ok((Performative::Close(_), _)));
        let confirm_close = async {
            while !self.transport.exchange(true).await?.is_some_and(is_close) {}
            self.transport.output.send(0, &Close::new(None))
        };
        timeout(CLOSE_TIMEOUT, confirm_close).await.unwrap_or(Ok(()))
    }

    async fn close(mut self, refusal: Option<Refusal>) {
        self.links = Links::default();
        if let Some(refusal) = refusal {
            let _ = self.transport.output.send(0, &Close::new(Some(refusal.into())));
        }
        let Self { transport, mut sends, .. } = self;
        let finish_sends = async move { while sends.next().await.is_some() {} };
        let _ = tokio::join!(transport.close(), timeout(ORPHAN_TIMEOUT, finish_sends));
    }

    /// Sends pending credit and transfers.
    fn update_links(&mut self) -> Result {
        let (output, stopping) = (&mut self.transport.output, self.stop_at.is_some());
        while let Some(key) = self.links.changed.pop_first() {
            if let Some((link, session)) =
                self.links.inbound.get_mut(&key).zip(self.sessions.get(&key.channel))
            {
                link.update(key.handle, session, &self.server, stopping, output)?;
            }
        }
        for (key, link) in &mut self.links.outbound {
            link.update(key.handle, self.sessions.get_mut(&key.channel).ok_or(NO_SESSION)?, output)?;
        }
        Ok(())
    }

    fn check_grant(&self) -> Result<(), Refusal> {
        Grant::require(self.grant.as_ref())?.check()
    }

    fn on_tick(&mut self) {
        self.transport.output.heartbeat();
        self.links.outbound.values_mut().for_each(outbound::Outbound::release_expired);
    }

    fn on_frame(&mut self, frame: &Frame) -> Result {
        if frame.kind != AMQP_FRAME {
            return Err(ConnectionError::Protocol("a frame has the wrong type"));
        }
        if frame.body.is_empty() {
            return Ok(());
        }
        let channel = frame.channel;
        let (performative, payload) = guard::decode_first(&frame.body)?;
        match performative {
            Performative::Open(_) => Err(ConnectionError::Protocol("the connection is already open")),
            Performative::Begin(begin) => self.on_begin(channel, &begin),
            Performative::Attach(attach) => self.on_attach(channel, attach),
            Performative::Flow(flow) => self.on_flow(channel, &flow),
            Performative::Transfer(transfer) => self.on_transfer(channel, &transfer, payload),
            Performative::Disposition(disposition) => self.on_disposition(channel, disposition),
            Performative::Detach(detach) => self.on_detach(channel, detach),
            Performative::End(_) => {
                self.sessions.remove(&channel).ok_or(NO_SESSION)?;
                self.links.remove_session(channel);
                self.transport.output.send(channel, &End { error: None })
            }
            Performative::Close(_) => {
                self.ended = true;
                self.transport.output.send(0, &Close::new(None))
            }
        }
    }

    fn on_begin(&mut self, channel: u16, begin: &Begin) -> Result {
        if self.sessions.contains_key(&channel) {
            return Err(ConnectionError::Protocol("a channel is already in use"));
        }
        ConnectionError::check(self.sessions.len() + 1, SESSIONS_MAX, "sessions")?;
        let session =
            Session::accept(channel, begin, self.negotiated.frame_bytes, &mut self.transport.output)?;
        self.sessions.insert(channel, session);
        Ok(())
    }

    fn on_attach(&mut self, channel: u16, attach: Attach) -> Result {
        self.sessions.get(&channel).ok_or(NO_SESSION)?;
        let key = LinkKey { channel, handle: attach.handle.0 };
        if self.links.contains(key) {
            return Err(ConnectionError::Protocol("a handle is already in use"));
        }
        let opened =
            self.links.open(key, self.server.next_link_id(), &attach, self.grant.as_ref(), &*self.handler);
        self.transport.output.send(channel, &attach_response(attach, opened.is_ok()))?;
        if let Err(refusal) = opened {
            // The refusal can quote the link's address, and an address can contain a password.
            self.denial = self.denial.take().or_else(|| Grant::require(self.grant.as_ref()).err());
            self.detach(key, refusal)?;
        }
        self.links.check_counts(self.grant.is_some())
    }

    fn detach(&mut self, key: LinkKey, refusal: Refusal) -> Result {
        self.links.remove(key);
        self.links.detached.insert(key);
        let detach = Detach { handle: key.handle.into(), closed: true, error: Some(refusal.into()) };
        self.transport.output.send(key.channel, &detach)
    }

    fn on_detach(&mut self, channel: u16, detach: Detach) -> Result {
        let key = LinkKey { channel, handle: detach.handle.0 };
        if self.links.remove(key) {
            return self.transport.output.send(channel, &Detach { error: None, ..detach });
        }
        self.links.detached.remove(&key).then_some(()).ok_or(NO_LINK)
    }

    fn on_flow(&mut self, channel: u16, flow: &Flow) -> Result {
        let session = self.sessions.get_mut(&channel).ok_or(NO_SESSION)?;
        session.on_flow(flow);
        let Some(handle) = &flow.handle else {
            return if flow.echo { self.transport.output.send(channel, &session.flow()) } else { Ok(()) };
        };
        let key = LinkKey { channel, handle: handle.0 };
        if let Some(link) = self.links.inbound.get_mut(&key) {
            link.flow_due |= flow.echo;
            self.links.changed.insert(key);
        } else if let Some(link) = self.links.outbound.get_mut(&key) {
            link.on_flow(flow);
        } else if !self.links.detached.contains(&key) {
            return Err(NO_LINK);
        }
        Ok(())
    }

    fn on_transfer(&mut self, channel: u16, transfer: &Transfer, payload: &[u8]) -> Result {
        self.sessions.get_mut(&channel).ok_or(NO_SESSION)?.on_transfer();
        let key = LinkKey { channel, handle: transfer.handle.0 };
        let Some(link) = self.links.inbound.get_mut(&key) else {
            return self.links.detached.contains(&key).then_some(()).ok_or(NO_LINK);
        };
        self.links.changed.insert(key);
        let Some(assembly) = link.on_transfer(key, transfer, payload)? else {
            return self.links.check_partial_deliveries();
        };
        if link.is_cbs {
            let (request, _) = assembly
                .decode()
                .map_err(|_| ConnectionError::Protocol("a token request is malformed or too large"))?;
            self.verification.push(cbs::verify(
                &*self.handler,
                channel,
                &request,
                self.server.limits.token_timeout,
            ));
            return self.on_outcome(assembly.receipt, Outcome::Accepted);
        }
        self.start_send(&assembly).or_else(|refusal| {
            self.handler.refused(&refusal);
            self.on_outcome(assembly.receipt, Outcome::Rejected(refusal))
        })
    }

    fn start_send(&mut self, assembly: &Assembly) -> Result<(), Refusal> {
        self.check_grant()?;
        // Python's SDK grants itself credit when it has none. Closing the connection for that would fail all of its
        // unsettled messages, including those that a hub has queued.
        if !assembly.has_credit {
            let text = "the message was not queued: its link has too many unsettled messages; retry later";
            return Err(Refusal::new(Condition::Throttled, text));
        }
        let (message, bytes) = assembly.decode()?;
        let to = message.to()?;
        let reservation = self.server.reserve(bytes)?;
        let receipt = assembly.receipt;
        let send = self.handler.send(Delivery { message: message.with_to(&to), to, link: receipt.link_id });
        self.sends.push(Box::pin(async move {
            let _reservation = reservation;
            (receipt, send.await)
        }));
        Ok(())
    }

    fn on_outcome(&mut self, receipt: Receipt, outcome: Outcome) -> Result {
        let Some(link) = self.links.inbound.get_mut(&receipt.key).filter(|link| link.id == receipt.link_id)
        else {
            return Ok(());
        };
        self.links.changed.insert(receipt.key);
        match outcome {
            Outcome::Accepted => link.settle(receipt, None, &mut self.transport.output)?,
            Outcome::Rejected(refusal) => link.settle(receipt, Some(refusal), &mut self.transport.output)?,
            Outcome::Detached(refusal) => self.detach(receipt.key, refusal)?,
            Outcome::Disconnected => self.ended = true,
        }
        Ok(())
    }

    fn on_verification(&mut self, verification: Verification) -> Result {
        match verification.result {
            Ok(grant) => self.grant = Some(grant),
            Err(refusal) => self.denial = Some(refusal),
        }
        let links = self.links.outbound.iter_mut().filter(|(_, link)| link.is_cbs());
        let preferred = links.max_by_key(|(key, _)| key.channel == verification.channel);
        preferred.map_or(Ok(()), |(_, link)| link.push(&verification.response, None))
    }

    fn on_feedback(&mut self, key: LinkKey, batch: Option<Feedback>) -> Result {
        let batch = batch
            .ok_or_else(|| Refusal::new(Condition::Internal, "the feedback source closed; attach again"));
        match self.check_grant().and(batch) {
            Ok(batch) => {
                self.links.outbound.get_mut(&key).ok_or(NO_LINK)?.push(&batch.message, Some(batch.lock))
            }
            Err(refusal) => self.detach(key, refusal),
        }
    }

    fn on_disposition(&mut self, channel: u16, disposition: Disposition) -> Result {
        self.sessions.get(&channel).ok_or(NO_SESSION)?;
        let (Role::Receiver, Some(settlement)) = (&disposition.role, outbound::settlement(&disposition))
        else {
            return Ok(());
        };
        for (_, link) in self.links.outbound.iter_mut().filter(|(key, _)| key.channel == channel) {
            link.settle(&disposition, settlement);
        }
        if disposition.settled {
            return Ok(());
        }
        // The .NET SDK takes any other confirmation as a failure, even for a release.
        let state = Some(DeliveryState::Accepted(Accepted {}));
        self.transport
            .output
            .send(channel, &Disposition { role: Role::Sender, settled: true, state, ..disposition })
    }
}

async fn wait_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) if deadline <= Instant::now() => {}
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
