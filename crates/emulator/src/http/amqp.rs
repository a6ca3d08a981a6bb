//! A hub's AMQP endpoint for services: tokens, cloud-to-device messages and feedback.

use std::sync::Arc;
use std::time::Duration;

use berth_amqp::{Condition, Delivery, Feedback, Grant, Handler, Io, Message, Outcome, Refusal, Settlement};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};

use super::EmulatorService;
use super::access::{self, AccessDecision, AccessRequirement};
use crate::auth::{AccessRight, HUB_AUDIENCE, SasToken};
use crate::clock::Time;
use crate::faults::{FailNext, SendInterruption};
use crate::hosts::is_device_host;
use crate::world::{FeedbackBatch, HubQuota, QueuedMessage, World};

const SEND: &str = "hub.message.send";
const TOKEN: &str = "hub.message.token";

/// Interval, in real time, at which a connection checks for feedback and changed faults.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Faults and call counters name a condition by its HTTP status. Any other condition is 500.
const STATUSES: [(u16, Condition); 8] = [
    (400, Condition::InvalidField),
    (401, Condition::Unauthorized),
    (403, Condition::QueueFull),
    (404, Condition::NotFound),
    (405, Condition::NotAllowed),
    (413, Condition::TooLarge),
    (429, Condition::Throttled),
    (504, Condition::Timeout),
];

fn status(refusal: &Refusal) -> u16 {
    STATUSES.into_iter().find(|(_, condition)| *condition == refusal.condition).map_or(500, |pair| pair.0)
}

fn injected_refusal(fault: FailNext) -> Refusal {
    let pair = STATUSES.into_iter().find(|(status, _)| *status == fault.status);
    let description = fault.message.unwrap_or_else(|| "Injected failure.".to_owned());
    Refusal::new(pair.map_or(Condition::Internal, |pair| pair.1), description)
}

enum SendResponse {
    Delayed(Duration, Outcome),
    /// No outcome until the interruption is cleared.
    Withheld,
}

#[derive(Clone)]
pub(super) struct HubEndpoint {
    service: Arc<EmulatorService>,
    hub: usize,
    /// The host name that the client used.
    host: Arc<str>,
}

impl HubEndpoint {
    /// Returns `None` unless `host` is the service host of an available hub.
    pub(super) fn find(service: &Arc<EmulatorService>, host: &str) -> Option<Self> {
        let is_local = matches!(host, "localhost" | "127.0.0.1" | "::1");
        let hub = service.with_world(|world, _| {
            let index = world.hub_index(host).or(is_local.then_some(0))?;
            (!world.hubs.get(index)?.is_down && !is_device_host(host)).then_some(index)
        })?;
        Some(Self { service: Arc::clone(service), hub, host: host.into() })
    }

    /// Serves one connection until it ends or the hub goes down.
    pub(super) async fn serve(self, io: Box<dyn Io>) {
        tokio::select! {
            result = self.service.amqp.serve(io, Arc::new(self.clone())) => match result {
                Err(error) if error.is_refusal() => tracing::warn!(%error, "refused an AMQP connection"),
                Err(error) => tracing::debug!(%error, "an AMQP connection ended early"),
                Ok(()) => {}
            },
            () = self.poll(|world, _| world.hubs[self.hub].is_down.then_some(())) => {}
        }
    }

    async fn poll<T>(&self, probe: impl Fn(&mut World, Time) -> Option<T>) -> T {
        loop {
            if let Some(found) = self.service.with_world(&probe) {
                return found;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn check_token(&self, token: String, world: &mut World, now: Time) -> Result<Grant, Refusal> {
        let hub = &world.hubs[self.hub];
        if let Some(fault) = world.faults.take(TOKEN, &hub.host) {
            return Err(injected_refusal(fault));
        }
        let requirement = AccessRequirement {
            policies: &hub.policies,
            bearers: &self.service.bearers,
            audience: HUB_AUDIENCE,
            right: AccessRight::ServiceConnect,
            is_read: false,
            host: &hub.host,
            allow_scheme: world.switches.accept_scheme_in_resource,
            now,
        };
        let unauthorized = |text: &str| Refusal::new(Condition::Unauthorized, text);
        match access::check_token(&token, &self.host, &[], &requirement) {
            AccessDecision::Granted => {}
            AccessDecision::Forbidden => {
                return Ok(Grant::new(move || {
                    Err(unauthorized("The token lacks the ServiceConnect right."))
                }));
            }
            _ => return Err(unauthorized("The token is invalid or has expired.")),
        }
        let (service, signature) = (Arc::clone(&self.service), SasToken::parse(&token).ok());
        Ok(Grant::new(move || {
            let now = service.clock.now();
            let has_expired = match &signature {
                Some(signature) => signature.has_expired(now),
                None => service.bearers.read_only(&token, HUB_AUDIENCE, now).is_none(),
            };
            if has_expired { Err(unauthorized("The token has expired.")) } else { Ok(()) }
        }))
    }

    /// Handles a send on arrival. Latency and throttling delay only the outcome, so messages keep their order.
    fn handle_send(&self, delivery: Delivery, world: &mut World, now: Time) -> SendResponse {
        if world.hubs[self.hub].is_down {
            self.service.count(SEND, 503);
            return SendResponse::Delayed(Duration::ZERO, Outcome::Disconnected);
        }
        let interruption = world.faults.take_interruption(self.hub);
        if interruption == Some(SendInterruption::Silent) {
            self.service.count(SEND, 504);
            return SendResponse::Withheld;
        }
        let result = self.enqueue(delivery, world, now);
        self.service.count(SEND, result.as_ref().map_or_else(status, |_| 204));
        let delay = world.faults.latency(SEND) + result.as_ref().copied().unwrap_or_default();
        let outcome = match result {
            _ if interruption == Some(SendInterruption::Drop) => Outcome::Disconnected,
            Ok(_) => Outcome::Accepted,
            Err(refusal) if world.switches.detach_on_refusal => Outcome::Detached(refusal),
            Err(refusal) => Outcome::Rejected(refusal),
        };
        SendResponse::Delayed(delay, outcome)
    }

    /// Returns the throttling delay.
    fn enqueue(&self, delivery: Delivery, world: &mut World, now: Time) -> Result<Duration, Refusal> {
        let hub = &mut world.hubs[self.hub];
        if let Some(fault) = world.faults.take(SEND, &hub.host) {
            return Err(injected_refusal(fault));
        }
        let delay = hub.charge_quota(HubQuota::Sends, 1, &world.throttle, now).map_err(|_| {
            Refusal::new(Condition::Throttled, "Sends are throttled. Wait 10 seconds and try again.")
        })?;
        hub.enqueue(QueuedMessage::new(delivery.to, &delivery.message, now), &world.switches, now)?;
        Ok(delay)
    }

    async fn next_feedback(self) -> Feedback {
        let received = self.poll(|world, now| {
            let hub = &mut world.hubs[self.hub];
            let batch = hub.feedback.receive(&*world.random, now)?;
            let enqueued_ms = i64::try_from(batch.created.micros() / 1_000).unwrap_or(i64::MAX);
            Some((
                Message::new(batch.body()).with_user_id(hub.name()).with_enqueued_ms(enqueued_ms),
                batch.lock,
            ))
        });
        let (message, lock) = received.await;
        Feedback::new(message.with_content_type(FeedbackBatch::CONTENT_TYPE), move |settlement| {
            // AMQP cannot report a lost lock. The hub delivers that batch again.
            self.service.with_world(|world, now| match settlement {
                Settlement::Released => world.hubs[self.hub].feedback.abandon(&lock, now),
                Settlement::Accepted | Settlement::Rejected => {
                    world.hubs[self.hub].feedback.complete(&lock, now)
                }
            });
        })
    }
}

impl Handler for HubEndpoint {
    fn authorize(&self, token: String) -> BoxFuture<'static, Result<Grant, Refusal>> {
        let endpoint = self.clone();
        Box::pin(async move {
            let service = &endpoint.service;
            service.wait(service.with_world(|world, _| world.faults.latency(TOKEN))).await;
            let result = service.with_world(|world, now| endpoint.check_token(token, world, now));
            service.count(TOKEN, result.as_ref().map_or_else(status, |_| 200));
            result
        })
    }

    fn send(&self, delivery: Delivery) -> BoxFuture<'static, Outcome> {
        let (response, now) =
            self.service.with_world(|world, now| (self.handle_send(delivery, world, now), now));
        let endpoint = self.clone();
        Box::pin(async move {
            match response {
                SendResponse::Delayed(Duration::ZERO, outcome) => outcome,
                SendResponse::Delayed(delay, outcome) => {
                    endpoint.service.clock.wait_until(now.plus(delay)).await;
                    outcome
                }
                SendResponse::Withheld => {
                    endpoint.poll(|world, _| (!world.faults.is_silent(endpoint.hub)).then_some(())).await;
                    Outcome::Rejected(Refusal::new(Condition::Timeout, "The operation timed out."))
                }
            }
        })
    }

    fn feedback(&self) -> BoxStream<'static, Feedback> {
        Box::pin(stream::unfold(self.clone(), |endpoint| async move {
            Some((endpoint.clone().next_feedback().await, endpoint))
        }))
    }

    fn refused(&self, refusal: &Refusal) {
        self.service.count(SEND, status(refusal));
    }
}
