//! Sends one message to its device's hub. It is sent again only after proof that it was not queued.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use berth_amqp::{Condition, Delivery, Refusal};
use berth_azure::id::DeviceId;
use berth_client::v1::DriftClass;
use berth_client::{
    DeviceError, HubFailure as _, HubFailureKind, NoHub, ResolveError, Resolved, with_problem,
};
use berth_edge::failure_log::FailedCall;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::failure::{AttemptError, Rejection, lookup_refusal, may_be_queued, not_queued};
use super::order::Ticket;
use super::share::{CreditShares, Destination, SHORT_TIMEOUT, Slot};
use crate::device::no_hub_error;
use crate::fault::Fault;
use crate::hubs::outcome_label;
use crate::locate::{Search, is_unmapped, misplaced_error, moving_error, refuse_write};
use crate::proxy::Proxy;
use crate::route::Operation;

/// An attempt ends this long before the deadline, so that it can report whether the message was sent. It also
/// needs this much time to start, because a late attempt would probably have an unknown outcome.
const DEADLINE_MARGIN: Duration = Duration::from_millis(100);
/// Extra rounds after the resolver gives up on an inconclusive report, as when a rollback ends during it. HTTPS
/// callers get `Retry-After` instead, but a rejected message would lose its place in the order.
const RECHECKS_MAX: u32 = 2;

pub(super) struct MessageSend<'a> {
    proxy: &'a Proxy,
    shares: &'a CreditShares,
    delivery: &'a Delivery,
    arrived: Instant,
    deadline: Instant,
    /// Set once a hub reports the device as not found, or the message is held.
    was_missing: AtomicBool,
    /// Set while a connection has the message. An attempt can also time out while it waits for a slot.
    is_sending: AtomicBool,
    /// Kept between attempts. It is dropped before the ticket, so the device's next message can take it.
    slot: Mutex<Option<Slot<'a>>>,
    ticket: Ticket,
}

impl<'a> MessageSend<'a> {
    pub(super) fn new(
        proxy: &'a Proxy,
        shares: &'a CreditShares,
        delivery: &'a Delivery,
        ticket: Ticket,
        (arrived, deadline): (Instant, Instant),
    ) -> Self {
        let (was_missing, is_sending, slot) = Default::default();
        Self { proxy, shares, delivery, arrived, deadline, was_missing, is_sending, slot, ticket }
    }

    pub(super) async fn run(&self) -> Result<(), Refusal> {
        let Err(Rejection { refusal, diagnosis }) = self.send().await else { return Ok(()) };
        // These conditions stand for the 5xx errors of HTTP.
        if matches!(refusal.condition, Condition::Timeout | Condition::Internal) {
            let line =
                FailedCall { device: Some(&self.delivery.to.device), ..diagnosis.line(&refusal.description) };
            line.log(&self.proxy.failures, "call failed");
        }
        Err(refusal)
    }

    async fn send(&self) -> Result<(), Rejection> {
        let device = DeviceId::new(&self.delivery.to.device)
            .map_err(|error| not_queued(Condition::InvalidField, error))?;
        // Earlier messages have earlier deadlines, which bounds this wait.
        tokio::select! {
            biased;
            () = self.ticket.turn() => {}
            refusal = self.reserve_while_queued() => return Err(refusal.into()),
        }
        let mut rechecks = 0;
        loop {
            let deadline = self.attempt_timeout()? + DEADLINE_MARGIN;
            let call = self.proxy.call(Operation::SendMessage, deadline);
            let mut drift = None;
            // A hub also queues for an identity that a device left behind, so a stale mapping would lose messages.
            // A recheck follows a failure, so it is no first step.
            let resolver =
                if rechecks == 0 { &self.proxy.write_resolver } else { &self.proxy.strict_resolver };
            // A rejected message would lose its place in the order.
            let resolver = resolver.with_late_retries();
            let sent = resolver.with_device_or_drift(
                device.as_str(),
                call,
                &mut drift,
                |_| self.admit_hold(),
                |at| self.attempt(at),
            );
            let (Err(error), problem) = with_problem(pin!(sent)).await else { return Ok(()) };
            let delay = Box::pin(self.recheck_delay(&error, drift)).await?;
            let is_in_time = |delay: &Duration| Instant::now() + *delay < self.deadline;
            match delay.filter(|delay| rechecks < RECHECKS_MAX && is_in_time(delay)) {
                Some(delay) => tokio::time::sleep(delay).await,
                None => return Box::pin(self.handle_failure(&device, error, problem)).await,
            }
            rechecks += 1;
        }
    }

    /// Returns a delay if a hub's "not found" may be out of date. Fails if only another hub has the device.
    async fn recheck_delay(
        &self,
        error: &DeviceError<AttemptError>,
        drift: Option<DriftClass>,
    ) -> Result<Option<Duration>, Rejection> {
        let DeviceError::Failed { failure, at, again_after } = error else { return Ok(None) };
        if failure.seen() != HubFailureKind::NotFound {
            return Ok(None);
        }
        if again_after.is_some() && drift.is_none() {
            return Ok(*again_after);
        }
        let found = self.proxy.search_for_call(&at.device_id, self.search()).await.map_err(lookup_refusal)?;
        match found.first() {
            None => Ok(None),
            // The device arrived after the send, or is disabled.
            Some(_) if found.contains(&at.hub) => Ok(Some(Duration::ZERO)),
            Some(actual) => Err(lookup_refusal(refuse_write(at, actual, drift))),
        }
    }

    async fn handle_failure(
        &self,
        device: &DeviceId,
        error: DeviceError<AttemptError>,
        problem: Option<String>,
    ) -> Result<(), Rejection> {
        match error {
            // The device may still exist. "Not found" could make the app forget it.
            DeviceError::Failed { failure, at, again_after: Some(_) }
                if failure.seen() == HubFailureKind::NotFound =>
            {
                Err(lookup_refusal(moving_error(&at.hub).explained_by(problem)))
            }
            DeviceError::Failed { failure, at, .. } => Err(failure.into_rejection(&at.hub)),
            DeviceError::TimedOut { at } if !self.is_sending.load(Ordering::Relaxed) => {
                let refusal = not_queued(Condition::Timeout, "timed out behind other messages");
                Err(Rejection::from(refusal).at_hub(&at.hub))
            }
            DeviceError::TimedOut { at } => {
                Err(Rejection::from(may_be_queued(&at.hub, "timed out")).at_hub(&at.hub))
            }
            DeviceError::Unresolved(ResolveError::NoHub(no_hub)) => {
                self.send_unresolved(device, &no_hub).await
            }
            DeviceError::Unresolved(ResolveError::Failed(error)) => {
                Err(lookup_refusal(self.proxy.lookup_error(self.is_guarded(), &error)))
            }
        }
    }

    /// Counts a message that is stuck in its device's queue against the destination that delays it. Returns
    /// only if that share is full.
    async fn reserve_while_queued(&self) -> Refusal {
        let is_stalled = |destination| self.shares.is_stalled(self.delivery.link, destination);
        let destination = || self.ticket.destination().map(Destination::behind);
        if !destination().is_some_and(is_stalled) {
            tokio::time::sleep(SHORT_TIMEOUT).await;
        }
        loop {
            if let Some(destination) = destination()
                && let Err(refusal) = self.reserve(destination).await
            {
                return refusal;
            }
            tokio::time::sleep(SHORT_TIMEOUT).await;
        }
    }

    /// Takes a slot of `destination` and frees any other slot.
    async fn reserve(&self, destination: Destination) -> Result<(), Refusal> {
        let held = self.slot.lock().take().filter(|slot| *slot.destination() == destination);
        // A busy hub then needs about as long again. A later send would time out there, with an unknown outcome.
        let patience = self.arrived + (self.deadline - self.arrived) / 2;
        let slot = match held {
            Some(slot) => slot,
            None => self.shares.acquire(self.delivery.link, destination.clone(), patience).await.ok_or_else(
                || {
                    self.proxy.metrics.record_shed("messages");
                    let problem =
                        format!("too many messages are waiting for {destination} (limits.messages)");
                    not_queued(Condition::Throttled, problem)
                },
            )?,
        };
        *self.slot.lock() = Some(slot);
        Ok(())
    }

    /// Reserves a slot for the first message of a device's queue.
    async fn switch_destination(&self, destination: Destination) -> Result<(), Refusal> {
        self.ticket.set_destination(destination.clone());
        self.reserve(destination).await
    }

    /// Returns true if a held message may wait. It counts as a message to a moving device.
    async fn admit_hold(&self) -> bool {
        self.was_missing.store(true, Ordering::Relaxed);
        let slot = tokio::time::timeout_at(self.deadline, self.switch_destination(Destination::Moving));
        matches!(slot.await, Ok(Ok(())))
    }

    async fn attempt(&self, at: Resolved) -> Result<(), AttemptError> {
        let result = self.send_to(&at.hub).await;
        match &result {
            Ok(()) => {
                if self.was_missing.load(Ordering::Relaxed) {
                    self.proxy.metrics.record_followed(Operation::SendMessage);
                }
                if at.moving.is_some() {
                    self.proxy.metrics.messages.to_moving_devices.inc();
                }
            }
            Err(failure) if failure.seen() == HubFailureKind::NotFound => {
                self.was_missing.store(true, Ordering::Relaxed);
                self.switch_destination(Destination::Moving).await?;
            }
            Err(_) => {}
        }
        result
    }

    async fn send_to(&self, hub: &str) -> Result<(), AttemptError> {
        berth_edge::call_log::item(&self.delivery.to.device, Some(hub));
        let connection = self.proxy.hubs.connection(hub).map_err(|error| {
            self.proxy.metrics.record_fault(Fault::HubCredential);
            not_queued(Condition::Internal, error)
        })?;
        // Retries for a moving device keep their slot, so that newer messages cannot displace them.
        if !self.was_missing.load(Ordering::Relaxed) {
            self.switch_destination(Destination::Hub(hub.into())).await?;
        }
        let timeout = self.attempt_timeout()?;
        self.is_sending.store(true, Ordering::Relaxed);
        let sent = connection.send(self.delivery.message.clone(), timeout, &self.proxy.metrics).await;
        self.is_sending.store(false, Ordering::Relaxed);
        if let Some(slot) = self.slot.lock().as_ref().filter(|_| sent.is_ok()) {
            slot.note_accepted();
        }
        let result = sent.map_err(|(error, diagnosis)| AttemptError::Hub(error, diagnosis));
        let outcome = result.as_ref().map_or_else(|failure| outcome_label(failure.seen()), |()| "ok");
        self.proxy.metrics.record_hub_request(Operation::SendMessage, outcome);
        result
    }

    /// Sends to a device that is disabled or not in the directory, if a hub has it.
    async fn send_unresolved(&self, device: &DeviceId, no_hub: &NoHub) -> Result<(), Rejection> {
        // The search may wait for an unresponsive hub.
        self.switch_destination(Destination::Moving).await?;
        let hub = match is_unmapped(no_hub) {
            true => self.proxy.find_unmapped(device, no_hub, self.search()).await,
            false => self.proxy.disabled_hub(no_hub, self.is_guarded(), self.deadline).await,
        };
        let hub =
            hub.and_then(|hub| hub.ok_or_else(|| no_hub_error(no_hub, false))).map_err(lookup_refusal)?;
        let Err(failure) = self.send_to(&hub).await else { return Ok(()) };
        // A disabled device's identity stays at the source of a cut-over.
        if failure.seen() == HubFailureKind::NotFound {
            let found =
                self.proxy.search_for_call(device.as_str(), self.search()).await.map_err(lookup_refusal)?;
            if let Some(actual) = found.first().filter(|_| !found.contains(&hub)) {
                return Err(lookup_refusal(misplaced_error(device.as_str(), &hub, actual)));
            }
        }
        Err(failure.into_rejection(&hub))
    }

    fn is_guarded(&self) -> bool {
        self.proxy.is_guarded(Operation::SendMessage)
    }

    fn search(&self) -> Search {
        Search {
            operation: Operation::SendMessage,
            creates: false,
            is_guarded: self.is_guarded(),
            arrived: self.arrived,
            deadline: self.deadline,
        }
    }

    fn attempt_timeout(&self) -> Result<Duration, Refusal> {
        let timeout = self.deadline.saturating_duration_since(Instant::now() + DEADLINE_MARGIN);
        if timeout < DEADLINE_MARGIN {
            return Err(not_queued(
                Condition::Timeout,
                "timed out waiting for the device or its earlier messages",
            ));
        }
        Ok(timeout)
    }
}
