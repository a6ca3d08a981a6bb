//! Gateway metrics, served as OpenMetrics text at `/metrics`. No label carries a device ID.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use berth_client::Resolver;
use berth_frontend::certificates::CertificateCollector;
use berth_frontend::resolution::ResolverCollector;
use http::StatusCode;
use parking_lot::Mutex;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use crate::fault::{Fault, HUB_WARNINGS};
use crate::hubs::HubError;
use crate::messages::MessageMetrics;
use crate::route::Operation;

/// Histogram buckets in seconds. They reach 100 s because direct methods can be slow.
const DURATION_BUCKETS: [f64; 14] =
    [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0, 100.0];

type Labels<const N: usize> = [(&'static str, &'static str); N];

pub(crate) struct Metrics {
    registry: Mutex<Registry>,
    pub(crate) calls: CallMetrics,
    pub(crate) messages: MessageMetrics,
}

berth_io::metrics_struct! {
    pub(crate) struct CallMetrics {
        durations: Family<Labels<2>, Histogram, fn() -> Histogram>
            = Family::new_with_constructor(|| Histogram::new(DURATION_BUCKETS))
            => "call_duration" in Seconds, "Duration of calls, from request headers to the end of the response";
        in_flight: Gauge => "calls_in_flight", "Number of calls in progress";
        pub(crate) connections: Gauge => "connections", "Number of open client connections";
        hub_requests: Family<Labels<2>, Counter>
            => "hub_requests", "Requests sent to hubs; one call to a moving device can send several";
        failures: Family<Labels<1>, Counter>
            => "failures", "Requests to hubs and the directory that failed because of a credential or an outage";
        followed: Family<Labels<1>, Counter>
            => "followed", "Calls that a hub answered on a retry, after the device was not found or was offline";
        shed: Family<Labels<1>, Counter> => "shed", "Calls rejected at a limit";
        key_reads: Family<Labels<1>, Counter>
            => "token_key_reads", "Attempts to load the Microsoft Entra ID token signing keys";
    }
}

/// Measures a call and holds its permit until the last byte of the response is sent.
#[derive(Debug)]
pub(crate) struct CallGuard {
    metrics: Arc<Metrics>,
    operation: &'static str,
    /// If still `None` on drop, the call counts as abandoned.
    status: Option<StatusCode>,
    started: Instant,
    permit: Option<OwnedSemaphorePermit>,
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

impl Metrics {
    pub(crate) fn new() -> Arc<Self> {
        let mut registry = Registry::default();
        let root = registry.sub_registry_with_prefix("berth");
        root.register("build", "Build information", Info::new([("version", env!("CARGO_PKG_VERSION"))]));
        let gateway = root.sub_registry_with_prefix("gateway");
        let calls = CallMetrics::register(gateway);
        // A series must exist before its first failure, or `rate` misses that one.
        for fault in Fault::ALL {
            calls.failures.get_or_create(&[("cause", fault.label())]).inc_by(0);
        }
        let messages = MessageMetrics::register(gateway);
        Arc::new(Self { registry: Mutex::new(registry), calls, messages })
    }

    /// Creates metrics with a sample in every family, for the reference page. The encoder omits empty families.
    fn example() -> Arc<Self> {
        let metrics = Self::new();
        drop(metrics.begin(None));
        metrics.record_hub_request(Operation::GetTwin, "example");
        metrics.record_followed(Operation::GetTwin);
        metrics.record_shed("example");
        metrics.register_certificates(CertificateCollector { is_example: true, ..Default::default() });
        metrics.record_key_refresh(true);
        metrics.registry.lock().register_collector(Box::new(ResolverCollector::new("gateway", None)));
        metrics
    }

    /// Starts measuring a call. `operation` is `None` if routing failed.
    pub(crate) fn begin(self: &Arc<Self>, operation: Option<Operation>) -> CallGuard {
        self.calls.in_flight.inc();
        let operation = operation.map_or("none", Operation::name);
        CallGuard {
            metrics: Arc::clone(self),
            operation,
            status: None,
            started: Instant::now(),
            permit: None,
        }
    }

    pub(crate) fn record_hub_request(&self, operation: Operation, outcome: &'static str) {
        self.calls.hub_requests.get_or_create(&[("operation", operation.name()), ("outcome", outcome)]).inc();
    }

    pub(crate) fn record_hub_result(
        &self,
        operation: Operation,
        error: Option<&HubError>,
        method_timeout: Option<Duration>,
    ) {
        self.record_hub_request(operation, error.map_or("ok", HubError::outcome));
        let Some(error) = error else { return };
        let Some(fault) = Fault::of_hub(error, method_timeout) else { return };
        self.record_fault(fault);
        if HUB_WARNINGS.admit() {
            tracing::warn!(cause = fault.label(), %error, "hub request failed");
        }
    }

    pub(crate) fn record_fault(&self, fault: Fault) {
        self.calls.failures.get_or_create(&[("cause", fault.label())]).inc();
    }

    /// Counts a call that succeeded after the device was first not found or offline.
    pub(crate) fn record_followed(&self, operation: Operation) {
        self.calls.followed.get_or_create(&[("operation", operation.name())]).inc();
    }

    /// Exports the counters of a resolver and its clones.
    pub(crate) fn register_resolver(&self, resolver: Resolver) {
        self.registry.lock().register_collector(Box::new(ResolverCollector::new("gateway", Some(resolver))));
    }

    pub(crate) fn register_certificates(&self, certificates: CertificateCollector) {
        self.registry.lock().register_collector(Box::new(certificates));
    }

    /// Counts a call rejected at a concurrency limit.
    pub(crate) fn record_shed(&self, limit: &'static str) {
        self.calls.shed.get_or_create(&[("limit", limit)]).inc();
    }

    pub(crate) fn record_key_refresh(&self, succeeded: bool) {
        let outcome = if succeeded { "ok" } else { "failed" };
        self.calls.key_reads.get_or_create(&[("outcome", outcome)]).inc();
    }

    /// Encodes all metrics as OpenMetrics text.
    pub(crate) fn text(&self) -> Result<String, fmt::Error> {
        let mut text = String::new();
        encode(&mut text, &self.registry.lock())?;
        Ok(text)
    }
}

/// Returns OpenMetrics text with a sample of every gateway metric, for the reference page.
#[doc(hidden)]
pub fn example_metrics() -> Result<String, fmt::Error> {
    Metrics::example().text()
}

impl CallGuard {
    pub(crate) fn hold_permit(&mut self, permit: OwnedSemaphorePermit) {
        self.permit = Some(permit);
    }

    pub(crate) fn set_status(&mut self, status: StatusCode) {
        self.status = Some(status);
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        self.metrics.calls.in_flight.dec();
        let labels = [("operation", self.operation), ("status", status_label(self.status))];
        self.metrics.calls.durations.get_or_create(&labels).observe(self.started.elapsed().as_secs_f64());
    }
}

/// Maps uncommon statuses to `other`, to bound label cardinality.
fn status_label(status: Option<StatusCode>) -> &'static str {
    let Some(status) = status else { return "abandoned" };
    match status.as_u16() {
        200 => "200",
        204 => "204",
        400 => "400",
        401 => "401",
        403 => "403",
        404 => "404",
        409 => "409",
        412 => "412",
        413 => "413",
        429 => "429",
        500 => "500",
        502 => "502",
        503 => "503",
        504 => "504",
        _ => "other",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn example_includes_every_registered_metric() {
        let metrics = Metrics::example();
        let text = metrics.text().unwrap();
        // The registry has no iterator. Only its debug output lists empty families.
        let registry = format!("{:?}", metrics.registry.lock());
        let descriptors: Vec<_> = registry.split("help: \"").skip(1).collect();
        assert!(!descriptors.is_empty());
        for descriptor in descriptors {
            let (help, _) = descriptor.split_once('"').unwrap();
            assert!(text.contains(help), "add a sample to `Metrics::example` for: {help}");
        }
    }
}
