//! What the gateway tells of itself, in numbers: OpenMetrics text under `/metrics`. No label carries a device ID.

use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use berth_client::{Resolver, ResolverStats};
use http::StatusCode;
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Registry, Unit};
use tokio::sync::OwnedSemaphorePermit;

use crate::route::Operation;

/// Bounds of the buckets, in seconds: 1 ms to 100 s, as a method may take its time.
const BOUNDS: [f64; 14] =
    [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0, 100.0];

type Labels<const N: usize> = [(&'static str, &'static str); N];

/// All metrics of a gateway.
pub(crate) struct Metrics {
    registry: Mutex<Registry>,
    calls: Family<Labels<2>, Histogram, fn() -> Histogram>,
    in_flight: Gauge,
    runs: Family<Labels<2>, Counter>,
    followed: Family<Labels<1>, Counter>,
    shed: Family<Labels<1>, Counter>,
    key_reads: Family<Labels<1>, Counter>,
    pub(crate) connections: Gauge,
}

/// One call, from its head to the last byte of its answer. It holds the call's place among those in flight.
#[derive(Debug)]
pub(crate) struct CallGuard {
    metrics: Arc<Metrics>,
    operation: &'static str,
    /// None until there is an answer: a caller that leaves before is counted as such.
    status: Option<StatusCode>,
    begun: Instant,
    place: Option<OwnedSemaphorePermit>,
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
        let berth = root.sub_registry_with_prefix("gateway");
        let calls: Family<_, _, fn() -> Histogram> = Family::new_with_constructor(|| Histogram::new(BOUNDS));
        let help = "Duration of calls, from request headers to the end of the response";
        berth.register_with_unit("call_duration", help, Unit::Seconds, calls.clone());
        let (in_flight, connections) = (Gauge::default(), Gauge::default());
        berth.register("calls_in_flight", "Number of calls in progress", in_flight.clone());
        berth.register("connections", "Number of open client connections", connections.clone());
        let (runs, followed, shed) = (Family::default(), Family::default(), Family::default());
        let key_reads = Family::default();
        let help = "Requests sent to hubs; one call to a moving device can send several";
        berth.register("hub_requests", help, Family::clone(&runs));
        let help = "Calls that a hub answered on a retry, after the device was not found or was offline";
        berth.register("followed", help, Family::clone(&followed));
        berth.register("shed", "Calls rejected at a limit", Family::clone(&shed));
        let help = "Attempts to load the Microsoft Entra ID token signing keys";
        berth.register("token_key_reads", help, Family::clone(&key_reads));
        let registry = Mutex::new(registry);
        Arc::new(Self { registry, calls, in_flight, runs, followed, shed, key_reads, connections })
    }

    /// Creates metrics with a sample in every family, for the reference page. The encoder omits empty families.
    fn example() -> Arc<Self> {
        let metrics = Self::new();
        drop(metrics.begin(None));
        metrics.asked(Operation::GetTwin, "example");
        metrics.followed(Operation::GetTwin);
        metrics.shed("example");
        metrics.read_keys(true);
        metrics.registry.lock().register_collector(Box::new(Resolving(None)));
        metrics
    }

    /// Begins a call; one that nothing is known of yet has no operation.
    pub(crate) fn begin(self: &Arc<Self>, operation: Option<Operation>) -> CallGuard {
        self.in_flight.inc();
        let operation = operation.map_or("none", Operation::name);
        CallGuard { metrics: Arc::clone(self), operation, status: None, begun: Instant::now(), place: None }
    }

    /// Counts a request to a hub.
    pub(crate) fn asked(&self, operation: Operation, outcome: &'static str) {
        self.runs.get_or_create(&[("operation", operation.name()), ("outcome", outcome)]).inc();
    }

    /// Counts a call that was answered although the device was not found, or not connected, at first.
    pub(crate) fn followed(&self, operation: Operation) {
        self.followed.get_or_create(&[("operation", operation.name())]).inc();
    }

    /// Tells from now on what this resolver has counted, and all that share its memory.
    pub(crate) fn watch(&self, resolver: Resolver) {
        self.registry.lock().register_collector(Box::new(Resolving(Some(resolver))));
    }

    /// Counts a call that was refused for their number.
    pub(crate) fn shed(&self, limit: &'static str) {
        self.shed.get_or_create(&[("limit", limit)]).inc();
    }

    /// Counts a read of the keys of access tokens.
    pub(crate) fn read_keys(&self, went_well: bool) {
        let outcome = if went_well { "ok" } else { "failed" };
        self.key_reads.get_or_create(&[("outcome", outcome)]).inc();
    }

    /// Everything, as OpenMetrics text.
    ///
    /// # Errors
    /// Only if a metric cannot be written, which is a bug.
    pub(crate) fn text(&self) -> Result<String, fmt::Error> {
        let mut text = String::new();
        encode(&mut text, &self.registry.lock())?;
        Ok(text)
    }
}

/// Returns OpenMetrics text with a sample of every gateway metric, for the reference page.
///
/// # Errors
/// Fails if a metric cannot be encoded.
#[doc(hidden)]
pub fn example_metrics() -> Result<String, fmt::Error> {
    Metrics::example().text()
}

impl CallGuard {
    /// Keeps the call's place until its end.
    pub(crate) fn hold(&mut self, place: OwnedSemaphorePermit) {
        self.place = Some(place);
    }

    /// Notes the answer.
    pub(crate) fn answered(&mut self, status: StatusCode) {
        self.status = Some(status);
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        self.metrics.in_flight.dec();
        let labels = [("operation", self.operation), ("status", told(self.status))];
        self.metrics.calls.get_or_create(&labels).observe(self.begun.elapsed().as_secs_f64());
    }
}

/// Reads the resolver's counters at scrape time. Without a resolver, all counters are zero.
#[derive(Debug)]
struct Resolving(Option<Resolver>);

impl Collector for Resolving {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let stats = self.0.as_ref().map(Resolver::stats).unwrap_or_default();
        let help =
            "Device resolutions; the sources last_known and dps are fallbacks when no node is reachable";
        let name = "berth_gateway_resolutions";
        let mut answers = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
        for (source, count) in by_source(&stats) {
            let labels = [("source", source)];
            ConstCounter::new(count).encode(answers.encode_family(&labels)?)?;
        }
        let of_client = [
            ("berth_gateway_directory_repeats", "Retries of directory calls", stats.repeats),
            (
                "berth_gateway_directory_hedges",
                "Lookups also sent to a second node because the first was slow",
                stats.hedges,
            ),
        ];
        for (name, help, count) in of_client {
            let told = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            ConstCounter::new(count).encode(told)?;
        }
        Ok(())
    }
}

fn by_source(stats: &ResolverStats) -> [(&'static str, u64); 6] {
    [
        ("linearizable", stats.linearizable),
        ("bounded", stats.bounded),
        ("last_known", stats.last_known),
        ("dps", stats.dps),
        ("no_hub", stats.no_hub),
        ("failed", stats.failed),
    ]
}

/// A status as a label: those that hubs and the gateway use, and `other`, so that there are not many.
fn told(status: Option<StatusCode>) -> &'static str {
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
