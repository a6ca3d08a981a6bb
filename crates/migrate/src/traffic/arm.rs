//! A rate-limited Azure Resource Manager (ARM) client for Traffic Manager endpoints.

use std::sync::Arc;
use std::time::Duration;

use berth_azure::id::{ArmName, HostName};
use berth_azure::traffic_manager::{
    EndpointChange, EndpointKind as ArmEndpointKind, EndpointProperties, EndpointStatus, ProfileName, Service,
};
use berth_azure::{
    AzureError, Client, Credential, CredentialLoader, EndpointError, Missing, System, Transport,
};
use berth_consensus::fence::{FenceError, WritePermit};
use berth_consensus::raft::Clock;
use berth_core::migration::{EndpointKind, EndpointSetting, TRAFFIC_STEPS_MAX, TrafficStep};
use berth_core::token_bucket::{RefillRate, TokenBucket};
use berth_reconcile::{AzureApiError, AzureConfig, ReconcileMetrics, classify_error, millis};
use parking_lot::Mutex;

/// Shared by all profiles, and far below ARM's limit per caller and subscription (ARM, request limits and
/// throttling).
const CALLS_PER_MINUTE: u64 = 120;
const CALLS_BURST: u64 = 10;
/// One command can read eight endpoints three times: in a dry run, in its plan and at the creation.
const PLAN_EXTRA_BURST: u64 = 40;
/// Maximum calls per attempt: a read, a write, and another read if the write's outcome is unknown.
const CALLS_PER_ATTEMPT: u64 = 3;
// The first write also reads the endpoints of all later steps.
const _: () = assert!(CALLS_PER_ATTEMPT + (TRAFFIC_STEPS_MAX as u64 - 1) <= CALLS_BURST);
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Back-off after throttling without `Retry-After`.
const THROTTLED_DEFAULT: Duration = Duration::from_secs(10);
/// Upper bound for `Retry-After`.
const THROTTLED_MAX: Duration = Duration::from_secs(3_600);

const GET_ENDPOINT: &str = "get endpoint";
const GET_PROFILE: &str = "get profile";
const PATCH_ENDPOINT: &str = "patch endpoint";

pub struct ArmClient {
    client: Client,
    host: HostName,
    credential: Arc<Credential>,
    clock: Arc<dyn Clock>,
    metrics: Arc<ReconcileMetrics>,
    bucket: Mutex<ArmBudget>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ArmError {
    /// The budget or a back-off forbids calls for this long.
    RateLimited(Duration),
    /// The endpoint, profile or resource group does not exist.
    Missing(String),
    /// The write may have been applied.
    OutcomeUnknown(AzureApiError),
    Failed(AzureApiError),
}

impl ArmClient {
    /// Returns `None` if no credential is configured. Makes no call. Fails on an invalid address or
    /// certificate file.
    pub fn new(
        config: &AzureConfig,
        clock: Arc<dyn Clock>,
        metrics: Arc<ReconcileMetrics>,
    ) -> Result<Option<Self>, EndpointError> {
        let Some(source) = &config.arm_credential else { return Ok(None) };
        let Ok(host) = HostName::new(config.cloud.arm_host()) else { return Ok(None) };
        let runtime = Arc::new(System::new());
        let endpoints = config.endpoints()?;
        let transport = Transport::new(endpoints.clone())?;
        // The caller retries.
        let client = Client::new(transport, runtime.clone()).within(READ_TIMEOUT).attempts(1);
        let credential = CredentialLoader::new(config.cloud, endpoints, runtime).resource_manager(source);
        Ok(Some(Self { client, host, credential, clock, metrics, bucket: Mutex::default() }))
    }

    /// Returns a client with a budget of its own, so that plans cannot delay a switch.
    #[must_use]
    pub fn for_plans(&self) -> Self {
        let mut budget = ArmBudget { extra_burst: PLAN_EXTRA_BURST, ..ArmBudget::default() };
        budget.tokens = TokenBucket::full(budget.rate(), self.now_ms());
        Self {
            client: self.client.clone(),
            host: self.host.clone(),
            credential: Arc::clone(&self.credential),
            clock: Arc::clone(&self.clock),
            metrics: Arc::clone(&self.metrics),
            bucket: Mutex::new(budget),
        }
    }

    /// Returns whether the endpoint exists, or the reason why that is unknown.
    pub async fn exists(&self, step: &TrafficStep, within: Duration) -> Result<bool, String> {
        match tokio::time::timeout(within, self.endpoint(step)).await {
            Ok(Ok(_)) => Ok(true),
            Ok(Err(ArmError::Missing(_))) => Ok(false),
            Ok(Err(ArmError::RateLimited(_))) => Err("too many calls to Resource Manager".to_owned()),
            Ok(Err(ArmError::OutcomeUnknown(cause) | ArmError::Failed(cause))) => Err(cause.to_string()),
            Err(_) => Err("Resource Manager did not respond in time".to_owned()),
        }
    }

    /// Empties the budget for a new term, because the previous leader's calls may still be in flight.
    pub(crate) fn start_term(&self) {
        *self.bucket.lock() = ArmBudget { tokens: TokenBucket::empty(self.now_ms()), ..ArmBudget::default() };
    }

    /// Checks that the budget covers a whole attempt. Otherwise repeated first reads would starve the write.
    pub(crate) fn check_budget(&self, other_reads: usize) -> Result<(), ArmError> {
        let calls = CALLS_PER_ATTEMPT + other_reads as u64;
        self.bucket.lock().has(calls, self.now_ms()).map_err(ArmError::RateLimited)
    }

    pub(crate) async fn endpoint(&self, step: &TrafficStep) -> Result<EndpointSetting, ArmError> {
        let (service, name) = self.service(step)?;
        self.take(GET_ENDPOINT)?;
        let response = service.endpoint(&arm_kind(step.kind), &name).await;
        let endpoint = self.finish_call(GET_ENDPOINT, response, false)?;
        Ok(endpoint_setting(&endpoint.properties))
    }

    /// Returns the profile's DNS TTL in seconds.
    pub(crate) async fn ttl(&self, step: &TrafficStep) -> Result<u64, ArmError> {
        let (service, _) = self.service(step)?;
        self.take(GET_PROFILE)?;
        let response = service.profile().await;
        let profile = self.finish_call(GET_PROFILE, response, false)?;
        profile.properties.dns_config.and_then(|dns| dns.ttl).ok_or_else(|| {
            ArmError::Failed(AzureApiError::InvalidResponse("the profile has no DNS TTL".to_owned()))
        })
    }

    /// Changes an endpoint and returns its new setting. Calls `permit` immediately before the request.
    pub(crate) async fn change(
        &self,
        step: &TrafficStep,
        setting: &EndpointSetting,
        permit: impl FnOnce() -> Result<WritePermit, FenceError>,
    ) -> Result<EndpointSetting, ArmError> {
        let (service, name) = self.service(step)?;
        let status = setting.is_enabled.map(|is_enabled| match is_enabled {
            true => EndpointStatus::Enabled,
            false => EndpointStatus::Disabled,
        });
        let change =
            EndpointChange { status, weight: setting.weight.map(u32::from), ..EndpointChange::default() };
        self.take(PATCH_ENDPOINT)?;
        let within = permit().map_err(|error| ArmError::Failed(error.into()))?.timeout;
        let response = service.within(within).patch_endpoint(&arm_kind(step.kind), &name, &change).await;
        let endpoint = self.finish_call(PATCH_ENDPOINT, response, true)?;
        Ok(endpoint_setting(&endpoint.properties))
    }

    fn service(&self, step: &TrafficStep) -> Result<(Service, ArmName), ArmError> {
        let name = |name: &berth_core::ArmName| {
            ArmName::new(name.as_str())
                .map_err(|error| ArmError::Failed(AzureApiError::InvalidResponse(error.to_string())))
        };
        let profile = ProfileName {
            subscription: name(&step.profile.subscription)?,
            resource_group: name(&step.profile.resource_group)?,
            profile: name(&step.profile.profile)?,
        };
        let (client, host) = (self.client.clone(), self.host.clone());
        let service = Service::new(client, host, Arc::clone(&self.credential), profile);
        Ok((service, name(&step.endpoint)?))
    }

    fn take(&self, operation: &'static str) -> Result<(), ArmError> {
        self.bucket.lock().take(self.now_ms()).map_err(|wait| {
            self.metrics.record_azure_call(operation, "over_budget");
            ArmError::RateLimited(wait)
        })
    }

    /// Counts the call, backs off after throttling and classifies the error.
    fn finish_call<T>(
        &self,
        operation: &'static str,
        response: Result<T, AzureError>,
        is_write: bool,
    ) -> Result<T, ArmError> {
        let error = match response {
            Ok(response) => {
                self.metrics.record_azure_call(operation, "ok");
                return Ok(response);
            }
            Err(error) => error,
        };
        let kinds = [Missing::Endpoint, Missing::Profile, Missing::ResourceGroup];
        let is_missing = kinds.into_iter().any(|kind| error.is_missing(kind));
        let is_unknown = is_write && error.outcome_unknown();
        let error = classify_error(error);
        self.metrics.record_azure_call(operation, if is_missing { "missing" } else { error.metric_label() });
        if let AzureApiError::Throttled { retry_after, .. } = &error {
            let wait = retry_after.unwrap_or(THROTTLED_DEFAULT).min(THROTTLED_MAX);
            self.bucket.lock().back_off(self.now_ms(), wait);
        }
        Err(match (is_missing, is_unknown) {
            (true, _) => ArmError::Missing(error.to_string()),
            (false, true) => ArmError::OutcomeUnknown(error),
            (false, false) => ArmError::Failed(error),
        })
    }

    fn now_ms(&self) -> u64 {
        millis(self.clock.monotonic())
    }
}

fn arm_kind(kind: EndpointKind) -> ArmEndpointKind {
    match kind {
        EndpointKind::Azure => ArmEndpointKind::Azure,
        EndpointKind::External => ArmEndpointKind::External,
        EndpointKind::Nested => ArmEndpointKind::Nested,
    }
}

/// Extracts the settings that a migration can change. Unrecognized values become `None`.
fn endpoint_setting(properties: &EndpointProperties) -> EndpointSetting {
    EndpointSetting {
        weight: properties.weight.and_then(|weight| u16::try_from(weight).ok()),
        is_enabled: match &properties.endpoint_status {
            Some(EndpointStatus::Enabled) => Some(true),
            Some(EndpointStatus::Disabled) => Some(false),
            _ => None,
        },
    }
}

/// A token bucket on the monotonic clock. It starts empty.
#[derive(Debug, Default)]
struct ArmBudget {
    tokens: TokenBucket,
    extra_burst: u64,
    throttled_until_ms: u64,
}

impl ArmBudget {
    fn rate(&self) -> RefillRate {
        RefillRate::new(CALLS_PER_MINUTE, 0, CALLS_BURST + self.extra_burst)
    }

    /// Charges one call, or returns the time to wait.
    fn take(&mut self, now_ms: u64) -> Result<(), Duration> {
        self.has(1, now_ms)?;
        self.tokens.take(1);
        Ok(())
    }

    /// Checks that `calls` are available, or returns the time to wait.
    fn has(&mut self, calls: u64, now_ms: u64) -> Result<(), Duration> {
        let rate = self.rate();
        self.tokens.refill(rate, now_ms);
        let throttled_ms = self.throttled_until_ms.saturating_sub(now_ms);
        let refill_ms = self.tokens.wait(rate, calls).map_or(0, millis);
        match throttled_ms.max(refill_ms) {
            0 => Ok(()),
            wait_ms => Err(Duration::from_millis(wait_ms)),
        }
    }

    fn back_off(&mut self, now_ms: u64, wait: Duration) {
        self.throttled_until_ms = self.throttled_until_ms.max(now_ms.saturating_add(millis(wait)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_starts_empty_and_limits_the_rate() {
        let mut bucket = ArmBudget { tokens: TokenBucket::empty(1_000_000), ..ArmBudget::default() };
        assert_eq!(bucket.take(1_000_000), Err(Duration::from_millis(500)), "a term starts with no budget");
        assert_eq!(bucket.take(1_000_200), Err(Duration::from_millis(300)));
        assert_eq!(bucket.take(1_000_500), Ok(()));
        assert_eq!(
            bucket.has(CALLS_PER_ATTEMPT, 1_001_000),
            Err(Duration::from_secs(1)),
            "an attempt needs all of its calls"
        );
        let hour_ms = 3_600_000;
        let mut taken = 0;
        for now_ms in (1_001_000 + hour_ms..1_001_000 + 2 * hour_ms).step_by(100) {
            taken += u64::from(bucket.take(now_ms).is_ok());
        }
        assert!((60 * CALLS_PER_MINUTE..=60 * CALLS_PER_MINUTE + CALLS_BURST).contains(&taken), "{taken}");
    }

    #[test]
    fn throttling_blocks_calls_until_retry_time() {
        let mut bucket = ArmBudget::default();
        assert_eq!(bucket.take(60_000), Ok(()));
        bucket.back_off(60_000, Duration::from_secs(30));
        // A concurrent call returns a shorter delay.
        bucket.back_off(61_000, Duration::from_secs(2));
        assert_eq!(bucket.take(61_000), Err(Duration::from_secs(29)));
        assert_eq!(bucket.take(90_000), Ok(()));
    }
}
