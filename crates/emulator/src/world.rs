//! The emulated world: DPS instances, hubs and Traffic Manager profiles as state machines.
//!
//! This module is synchronous and uses no sockets or system clock. Callers pass in the time and a
//! [`Randomness`] source. They must call `World::run_due_events` before each operation.

mod allocation;
mod bulk;
mod dps;
mod enrollment;
mod error;
pub(crate) mod etag;
mod feedback;
mod fields;
mod hub;
mod id;
mod identity;
mod message_log;
mod page;
mod query;
mod register;
mod registration;
pub(crate) mod resources;
mod seed;
mod stale;
mod state_file;
mod traffic;
mod twin;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use dps::{Dps, DpsContext, check_id};
pub(crate) use enrollment::EnrollmentKind;
pub(crate) use error::{DpsApiError, Envelope, HubApiError, HubCode};
pub(crate) use feedback::FeedbackBatch;
pub(crate) use fields::Object;
pub(crate) use hub::{
    ConnectError, Hub, HubQuota, IdentityRef, LIST_MAX, QUEUED_MAX, QueuedMessage, Throttle, TwinWrite,
};
pub use hub::{Deliveries, DeviceAtHub};
pub(crate) use id::{DpsKey, is_device_id, is_registration_id};
pub use message_log::{MessageEvent, MessageFilter, MessageRecord};
pub(crate) use page::{Page, PageRequest};
pub(crate) use register::{RegisterOutcome, WebhookRequest, WebhookResponse};
pub(crate) use registration::{RegistrationFailure, operation_id};
pub(crate) use seed::SEED_MAX;
pub use state_file::LoadError;
pub(crate) use state_file::write as write_state;
pub(crate) use traffic::{ArmApiError, Profile};
pub(crate) use twin::Twin;

use crate::auth::{AccessPolicy, AccessRight, Policies};
use crate::clock::{Randomness, Time};
use crate::config::{Config, DpsConfig, PolicyConfig, Switches};
use crate::faults::Faults;
use crate::hosts::same_hub;
use crate::throttle::{Rate, ThrottleDecision};
use allocation::HubLink;
use message_log::MessageLog;

/// Per-instance limit for service operations, and separately for registrations (DPS, limits).
const DPS_PER_MINUTE: f64 = 1_000.0;

/// Per-device polling limit (DPS, limits).
const POLL_LIMIT: (f64, Duration) = (5.0, Duration::from_secs(10));

#[derive(Debug, Clone)]
pub(crate) enum ScheduledEvent {
    /// Completes a pending assignment.
    Finish { dps: usize, key: DpsKey, operation: u64 },
    /// Removes a moved device from its old hub after the overlap period.
    Remove { host: Arc<str>, device_id: Box<str>, generation: u64 },
}

/// The state of all emulated services.
pub(crate) struct World {
    pub(crate) dps: Vec<Dps>,
    pub(crate) hubs: Vec<Hub>,
    pub(crate) profiles: Vec<Profile>,
    pub(crate) resources: Vec<resources::Resource>,
    pub(crate) throttle: Throttle,
    pub(crate) faults: Faults,
    pub(crate) message_log: MessageLog,
    pub(crate) switches: Arc<Switches>,
    pub(crate) random: Arc<dyn Randomness>,
    due: BTreeMap<(Time, u64), ScheduledEvent>,
    event_sequence: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DpsQuota {
    /// A call of the service API that costs this many operations.
    Service(u64),
    /// A device registration.
    Register,
}

impl World {
    /// `config` must have passed `Config::check`.
    pub(crate) fn new(config: &Config, random: Arc<dyn Randomness>) -> Self {
        let message_log = MessageLog::default();
        let hubs: Vec<Hub> = config
            .hubs
            .iter()
            .map(|hub| {
                let (host, lag) = (hub.host.to_ascii_lowercase(), Duration::from_millis(hub.query_lag_ms));
                Hub::new(&host, hub.tier, hub.units, lag, policies(&hub.policies, hub.disable_local_auth))
                    .with_message_log(message_log.clone())
                    .with_presence(&config.switches)
                    .with_configurations(&hub.configurations)
            })
            .collect();
        let dps = config.dps.iter().map(new_dps).collect();
        let profiles = config
            .profiles
            .iter()
            .map(|settings| {
                let (group, method) = (&settings.resource_group, &settings.routing_method);
                let mut profile = Profile::new(&settings.subscription, group, &settings.name, method, settings.ttl);
                for endpoint in &settings.endpoints {
                    let status = if endpoint.enabled { "Enabled" } else { "Disabled" };
                    let body = serde_json::json!({ "properties": {
                        "target": endpoint.target, "weight": endpoint.weight, "endpointStatus": status,
                    }});
                    let body = body.as_object().cloned().unwrap_or_default();
                    // Validation does not cover every rule, such as the endpoint limit.
                    if profile.write_endpoint("externalEndpoints", &endpoint.name, &body, true).is_err() {
                        tracing::warn!(endpoint = %endpoint.name, "skipped a configured endpoint that the profile rejected");
                    }
                }
                profile
            })
            .collect();
        let settings = &config.throttle;
        let throttle = Throttle {
            enabled: settings.enabled,
            factor: settings.factor,
            service_retry_after: settings.service_retry_after,
            device_retry_after: settings.device_retry_after,
        };
        Self {
            dps,
            hubs,
            profiles,
            resources: resources::Resource::all(config),
            throttle,
            faults: Faults::default(),
            message_log,
            switches: Arc::new(config.switches.clone()),
            random,
            due: BTreeMap::new(),
            event_sequence: 0,
        }
    }

    /// Finds a hub by any of its host names, in lower case.
    pub(crate) fn hub_index(&self, host: &str) -> Option<usize> {
        self.hubs.iter().position(|hub| same_hub(&hub.host, host))
    }

    fn hub_mut(&mut self, host: &str) -> Option<&mut Hub> {
        self.hubs.iter_mut().find(|hub| same_hub(&hub.host, host))
    }

    fn schedule(&mut self, at: Time, due: ScheduledEvent) {
        self.event_sequence += 1;
        self.due.insert((at, self.event_sequence), due);
    }

    /// Returns the time of the next scheduled event.
    pub(crate) fn next_due(&self) -> Option<Time> {
        self.due.keys().next().map(|(at, _)| *at)
    }

    /// Expires messages and shows late connections, then runs all events due by `now`, in order. Each event sees its own scheduled time.
    pub(crate) fn run_due_events(&mut self, now: Time) {
        for hub in &mut self.hubs {
            hub.expire_messages(now);
            hub.show_connections(now);
        }
        while let Some(entry) = self.due.first_entry() {
            let (at, _) = *entry.key();
            if at > now {
                return;
            }
            match entry.remove() {
                ScheduledEvent::Finish { dps, key, operation } => {
                    self.finish_assignment(dps, &key, operation, at)
                }
                ScheduledEvent::Remove { host, device_id, generation } => {
                    let Some(hub) = self.hub_mut(&host) else { continue };
                    // Keep a device that has since moved back. It has a new generation.
                    if hub.peek(&device_id).is_some_and(|identity| identity.generation == generation) {
                        hub.remove(&device_id, at);
                    }
                }
            }
        }
    }

    /// Calls `action` with a DPS instance and its context.
    pub(crate) fn with_dps<T>(
        &mut self,
        dps: usize,
        now: Time,
        action: impl FnOnce(&mut Dps, &DpsContext<'_>) -> T,
    ) -> T {
        let (random, switches) = (Arc::clone(&self.random), Arc::clone(&self.switches));
        action(&mut self.dps[dps], &DpsContext { now, random: &*random, switches: &switches })
    }

    /// Charges a request to the instance's quotas.
    pub(crate) fn charge_dps_quota(
        &mut self,
        dps: usize,
        quota: DpsQuota,
        now: Time,
    ) -> Result<(), DpsApiError> {
        if !self.throttle.enabled {
            return Ok(());
        }
        let rate = Rate::per(DPS_PER_MINUTE, Duration::from_secs(60), self.throttle.factor);
        let send_retry_after = match quota {
            DpsQuota::Service(_) => self.throttle.service_retry_after,
            DpsQuota::Register => self.throttle.device_retry_after,
        };
        let dps = &mut self.dps[dps];
        let mut decision = match quota {
            DpsQuota::Service(operations) => dps.operations.take(rate, operations, now),
            DpsQuota::Register if self.switches.registrations_count_as_operations => {
                dps.operations.take(rate, 1, now)
            }
            DpsQuota::Register => ThrottleDecision::Admitted,
        };
        if quota == DpsQuota::Register && decision == ThrottleDecision::Admitted {
            decision = dps.registration_quota.take(rate, 1, now);
        }
        match decision {
            ThrottleDecision::Admitted => Ok(()),
            ThrottleDecision::Wait(wait) => Err(DpsApiError::throttled(send_retry_after.then_some(wait))),
        }
    }

    /// Charges a poll to the device's quota.
    pub(crate) fn charge_poll_quota(
        &mut self,
        dps: usize,
        key: &DpsKey,
        now: Time,
    ) -> Result<(), DpsApiError> {
        if !self.throttle.enabled {
            return Ok(());
        }
        let rate = Rate::per(POLL_LIMIT.0, POLL_LIMIT.1, self.throttle.factor);
        let send_retry_after = self.throttle.device_retry_after;
        let Some(registration) = self.dps[dps].registrations.get_mut(key) else { return Ok(()) };
        match registration.polls.take(rate, 1, now) {
            ThrottleDecision::Admitted => Ok(()),
            ThrottleDecision::Wait(wait) => Err(DpsApiError::throttled(send_retry_after.then_some(wait))),
        }
    }
}

fn policies(settings: &[PolicyConfig], disable_local_auth: bool) -> Policies {
    if disable_local_auth {
        return Policies::default();
    }
    let all = [
        AccessRight::ServiceConfig,
        AccessRight::EnrollmentRead,
        AccessRight::EnrollmentWrite,
        AccessRight::RegistrationStatusRead,
        AccessRight::RegistrationStatusWrite,
        AccessRight::RegistryRead,
        AccessRight::RegistryWrite,
        AccessRight::ServiceConnect,
        AccessRight::DeviceConnect,
    ];
    let entries = settings.iter().filter_map(|policy| {
        let keys = std::iter::once(&policy.primary_key).chain(&policy.secondary_key);
        let rights = policy.rights.clone().unwrap_or_else(|| all.to_vec());
        // `Config::check` guarantees that every key decodes.
        Some((policy.name.clone(), AccessPolicy::new(keys, rights).ok()?))
    });
    Policies::new(entries.collect())
}

fn new_dps(settings: &DpsConfig) -> Dps {
    let linked: Vec<HubLink> = settings
        .hubs
        .iter()
        .map(|link| HubLink {
            host: link.host.to_ascii_lowercase().into(),
            weight: link.weight,
            latency_ms: link.latency_ms,
        })
        .collect();
    Dps::new(dps::DpsSettings {
        id_scope: settings.id_scope.clone(),
        host: settings.host.to_ascii_lowercase(),
        policies: policies(&settings.policies, settings.disable_local_auth),
        allocation: settings.allocation,
        linked,
        assigning: Duration::from_millis(settings.assigning_ms),
        retry_after_s: settings.retry_after_s,
        moving: settings.moving,
        overlap: Duration::from_millis(settings.overlap_ms),
    })
}
