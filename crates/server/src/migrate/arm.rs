//! Azure Resource Manager, as far as endpoints of Traffic Manager need it.

use std::sync::Arc;
use std::time::Duration;

use berth_azure::id::{ArmName, HostName};
use berth_azure::traffic_manager::{
    EndpointChange, EndpointKind as Kind, EndpointProperties, EndpointStatus, ProfileName, Service,
};
use berth_azure::{
    AzureError, Client, Credential, CredentialLoader, EndpointError, Missing, System, Transport,
};
use berth_core::migration::{EndpointKind, EndpointSetting, TrafficStep};
use parking_lot::Mutex;

use crate::config::AzureConfig;
use crate::fence::{NoWrite, WriteLeave};
use crate::metrics::ReconcileMetrics;
use crate::raft::Clock;
use crate::reconcile::{Trouble, millis, trouble};

/// Calls of ARM a minute, over all profiles: far below what it allows one caller in one subscription (Azure Resource
/// Manager, request limits and throttling).
const CALLS_PER_MINUTE: u64 = 120;
/// Calls that may be made at once.
const CALLS_BURST: u64 = 10;
/// Calls that one look at an endpoint takes at most: it is read, written, and read again where it is not known what came of
/// that; or it is read, and then its profile.
const CALLS_OF_A_LOOK: u64 = 3;
/// What one call costs. A bucket gains its rate a minute in each of these parts of a minute, one a millisecond.
const CALL: u64 = 60_000;
/// How long a read may take.
const READ_WITHIN: Duration = Duration::from_secs(10);
/// How long ARM is left alone where it throttled without saying for how long.
const THROTTLED: Duration = Duration::from_secs(10);
/// Longest time that ARM is left alone, whatever it asked for.
const THROTTLED_MAX: Duration = Duration::from_secs(3_600);

const GET_ENDPOINT: &str = "get endpoint";
const GET_PROFILE: &str = "get profile";
const PATCH_ENDPOINT: &str = "patch endpoint";

/// Azure Resource Manager, within its budget.
pub struct Arm {
    client: Client,
    host: HostName,
    credential: Arc<Credential>,
    clock: Arc<dyn Clock>,
    metrics: Arc<ReconcileMetrics>,
    bucket: Mutex<Bucket>,
}

/// Why ARM gave no answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum NoAnswer {
    /// It may not be asked now, but after this time.
    NotNow(Duration),
    /// It has no such endpoint.
    Missing(String),
    /// It was not the time to write. Nothing was.
    Fenced(NoWrite),
    /// It cannot be told whether it did what it was asked.
    Unknown(Trouble),
    /// It failed, or refused.
    Failed(Trouble),
}

impl Arm {
    /// ARM where the configuration says that it is; none without a credential. Nothing is called or read yet.
    ///
    /// # Errors
    /// [`EndpointError`] where the certificate file is unreadable or addresses make no sense.
    pub fn new(
        config: &AzureConfig,
        clock: Arc<dyn Clock>,
        metrics: Arc<ReconcileMetrics>,
    ) -> Result<Option<Self>, EndpointError> {
        let Some(source) = &config.arm_credential else { return Ok(None) };
        let Ok(host) = HostName::new(config.cloud.arm_host()) else { return Ok(None) };
        let surroundings = Arc::new(System::new());
        let endpoints = config.endpoints()?;
        let transport = Transport::new(endpoints.clone())?;
        // Who asks decides about repeats, and what has not ended by then is looked at again.
        let client = Client::new(transport, surroundings.clone()).within(READ_WITHIN).attempts(1);
        let credential =
            CredentialLoader::new(config.cloud, endpoints, surroundings).resource_manager(source);
        Ok(Some(Self { client, host, credential, clock, metrics, bucket: Mutex::default() }))
    }

    /// Begins a term: what the leader before it was about to ask may still come.
    pub(super) fn begin(&self) {
        *self.bucket.lock() = Bucket { filled_ms: self.now_ms(), ..Bucket::default() };
    }

    /// Whether there is room for all calls of one look. Else one of them would be spent on what the next one needs too.
    pub(super) fn is_ready(&self) -> Result<(), NoAnswer> {
        self.bucket.lock().has(CALLS_OF_A_LOOK, self.now_ms()).map_err(NoAnswer::NotNow)
    }

    /// What an endpoint is.
    pub(super) async fn endpoint(&self, step: &TrafficStep) -> Result<EndpointSetting, NoAnswer> {
        let (service, name) = self.service(step)?;
        self.take(GET_ENDPOINT)?;
        let answer = service.endpoint(&kind_of(step.kind), &name).await;
        let endpoint = self.heard(GET_ENDPOINT, answer, false)?;
        Ok(setting_of(&endpoint.properties))
    }

    /// For how long answers of the profile are remembered, in seconds.
    pub(super) async fn ttl(&self, step: &TrafficStep) -> Result<u64, NoAnswer> {
        let (service, _) = self.service(step)?;
        self.take(GET_PROFILE)?;
        let answer = service.profile().await;
        let profile = self.heard(GET_PROFILE, answer, false)?;
        profile.properties.dns_config.and_then(|dns| dns.ttl).ok_or_else(|| {
            NoAnswer::Failed(Trouble::Nonsense("the profile tells no time to live".to_owned()))
        })
    }

    /// Changes an endpoint, with leave that is asked for right before it; what it is then.
    pub(super) async fn change(
        &self,
        step: &TrafficStep,
        setting: &EndpointSetting,
        leave: impl FnOnce() -> Result<WriteLeave, NoWrite>,
    ) -> Result<EndpointSetting, NoAnswer> {
        let (service, name) = self.service(step)?;
        let status = setting.is_enabled.map(|is_enabled| match is_enabled {
            true => EndpointStatus::Enabled,
            false => EndpointStatus::Disabled,
        });
        let change =
            EndpointChange { status, weight: setting.weight.map(u32::from), ..EndpointChange::default() };
        self.take(PATCH_ENDPOINT)?;
        let within = leave().map_err(NoAnswer::Fenced)?.within;
        let answer = service.within(within).patch_endpoint(&kind_of(step.kind), &name, &change).await;
        let endpoint = self.heard(PATCH_ENDPOINT, answer, true)?;
        Ok(setting_of(&endpoint.properties))
    }

    fn service(&self, step: &TrafficStep) -> Result<(Service, ArmName), NoAnswer> {
        let name = |name: &berth_core::ArmName| {
            ArmName::new(name.as_str())
                .map_err(|error| NoAnswer::Failed(Trouble::Nonsense(error.to_string())))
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

    fn take(&self, operation: &'static str) -> Result<(), NoAnswer> {
        self.bucket.lock().take(self.now_ms()).map_err(|wait| {
            self.metrics.called(operation, "over_budget");
            NoAnswer::NotNow(wait)
        })
    }

    /// Counts an answer, and minds what it asks for.
    fn heard<T>(
        &self,
        operation: &'static str,
        answer: Result<T, AzureError>,
        is_write: bool,
    ) -> Result<T, NoAnswer> {
        let error = match answer {
            Ok(answer) => {
                self.metrics.called(operation, "ok");
                return Ok(answer);
            }
            Err(error) => error,
        };
        let kinds = [Missing::Endpoint, Missing::Profile, Missing::ResourceGroup];
        let is_missing = kinds.into_iter().any(|kind| error.is_missing(kind));
        let is_unknown = is_write && error.outcome_unknown();
        let trouble = trouble(error);
        self.metrics.called(operation, if is_missing { "missing" } else { trouble.outcome() });
        if let Trouble::Throttled { retry_after, .. } = &trouble {
            let wait = retry_after.unwrap_or(THROTTLED).min(THROTTLED_MAX);
            self.bucket.lock().close(self.now_ms(), wait);
        }
        Err(match (is_missing, is_unknown) {
            (true, _) => NoAnswer::Missing(trouble.to_string()),
            (false, true) => NoAnswer::Unknown(trouble),
            (false, false) => NoAnswer::Failed(trouble),
        })
    }

    fn now_ms(&self) -> u64 {
        millis(self.clock.monotonic())
    }
}

fn kind_of(kind: EndpointKind) -> Kind {
    match kind {
        EndpointKind::Azure => Kind::Azure,
        EndpointKind::External => Kind::External,
        EndpointKind::Nested => Kind::Nested,
    }
}

/// What of an endpoint may turn; what Azure tells in a way that is not known is not told.
fn setting_of(properties: &EndpointProperties) -> EndpointSetting {
    EndpointSetting {
        weight: properties.weight.and_then(|weight| u16::try_from(weight).ok()),
        is_enabled: match &properties.endpoint_status {
            Some(EndpointStatus::Enabled) => Some(true),
            Some(EndpointStatus::Disabled) => Some(false),
            _ => None,
        },
    }
}

/// How many calls may be made, by a time that is never set back. A term begins with none.
#[derive(Debug, Default)]
struct Bucket {
    /// In parts of [`CALL`].
    content: u64,
    filled_ms: u64,
    closed_until_ms: u64,
}

impl Bucket {
    /// Takes leave for one call, or tells when there may be leave.
    fn take(&mut self, now_ms: u64) -> Result<(), Duration> {
        self.has(1, now_ms)?;
        self.content = self.content.saturating_sub(CALL);
        Ok(())
    }

    /// Tells when there may be leave for so many calls, where there is none now.
    fn has(&mut self, calls: u64, now_ms: u64) -> Result<(), Duration> {
        let passed_ms = now_ms.saturating_sub(self.filled_ms);
        self.filled_ms = now_ms;
        let gained = passed_ms.saturating_mul(CALLS_PER_MINUTE);
        self.content = self.content.saturating_add(gained).min(CALLS_BURST * CALL);
        let closed_ms = self.closed_until_ms.saturating_sub(now_ms);
        let lacking_ms = (calls * CALL).saturating_sub(self.content).div_ceil(CALLS_PER_MINUTE);
        match closed_ms.max(lacking_ms) {
            0 => Ok(()),
            wait_ms => Err(Duration::from_millis(wait_ms)),
        }
    }

    /// Leaves ARM alone for so long.
    fn close(&mut self, now_ms: u64, wait: Duration) {
        self.closed_until_ms = self.closed_until_ms.max(now_ms.saturating_add(millis(wait)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_bounded_from_the_beginning_of_a_term_on() {
        let mut bucket = Bucket { filled_ms: 1_000_000, ..Bucket::default() };
        assert_eq!(bucket.take(1_000_000), Err(Duration::from_millis(500)), "a term begins with none");
        assert_eq!(bucket.take(1_000_200), Err(Duration::from_millis(300)));
        assert_eq!(bucket.take(1_000_500), Ok(()));
        assert_eq!(
            bucket.has(CALLS_OF_A_LOOK, 1_001_000),
            Err(Duration::from_secs(1)),
            "for all, or for none"
        );
        let hour_ms = 3_600_000;
        let mut taken = 0;
        for now_ms in (1_001_000 + hour_ms..1_001_000 + 2 * hour_ms).step_by(100) {
            taken += u64::from(bucket.take(now_ms).is_ok());
        }
        assert!((60 * CALLS_PER_MINUTE..=60 * CALLS_PER_MINUTE + CALLS_BURST).contains(&taken), "{taken}");
    }

    #[test]
    fn who_asks_to_be_left_alone_is() {
        let mut bucket = Bucket::default();
        assert_eq!(bucket.take(60_000), Ok(()));
        bucket.close(60_000, Duration::from_secs(30));
        // Another call was on its way, and came back with less.
        bucket.close(61_000, Duration::from_secs(2));
        assert_eq!(bucket.take(61_000), Err(Duration::from_secs(29)));
        assert_eq!(bucket.take(90_000), Ok(()));
    }
}
