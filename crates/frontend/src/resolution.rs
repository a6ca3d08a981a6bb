//! The start, stop and metrics of a service's resolver. The gateway and the agent share them.

use std::fmt;
use std::time::Duration;

use berth_client::{Resolver, v1};
use futures_util::future::BoxFuture;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

/// Delay between attempts to reach the directory at startup.
const DIRECTORY_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The same delay after a refusal. It is longer, because each refusal adds a line to the audit log.
const REFUSAL_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Waits for the directory's first response. During an outage, a cache file is enough.
///
/// A later outage does not clear readiness, because it would affect all other instances too.
pub fn wait_until_ready(resolver: &Resolver) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        // Before the first response, only a cache file can supply a token.
        let has_cache = resolver.client().token().is_some();
        while let Err(error) = resolver.client().status(v1::StatusRequest {}).await {
            if has_cache && error.is_unavailable() {
                return tracing::warn!(%error, "the directory is unavailable; serving from the cache file");
            }
            tracing::warn!(%error, "waiting for the directory");
            let delay =
                if error.is_access_denied() { REFUSAL_RETRY_INTERVAL } else { DIRECTORY_RETRY_INTERVAL };
            tokio::time::sleep(delay).await;
        }
    })
}

/// Saves the cache file before the process exits.
pub async fn save_cache(resolver: &Resolver) {
    if let Err(error) = resolver.save().await {
        tracing::warn!(%error, "cannot save the last-known cache");
    }
}

/// Reads the resolver's counters at scrape time. Without a resolver, all counters are zero.
#[derive(Debug)]
pub struct ResolverCollector {
    service: &'static str,
    resolver: Option<Resolver>,
}

impl ResolverCollector {
    /// The names of the metrics start with `berth_SERVICE_`.
    pub fn new(service: &'static str, resolver: Option<Resolver>) -> Self {
        Self { service, resolver }
    }
}

impl Collector for ResolverCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let stats = self.resolver.as_ref().map(Resolver::stats).unwrap_or_default();
        let help =
            "Device resolutions; the sources last_known and dps are fallbacks when no node is reachable";
        let name = format!("berth_{}_resolutions", self.service);
        let mut resolutions = encoder.encode_descriptor(&name, help, None, MetricType::Counter)?;
        let by_source = [
            ("linearizable", stats.linearizable),
            ("bounded", stats.bounded),
            ("last_known", stats.last_known),
            ("dps", stats.dps),
            ("no_hub", stats.no_hub),
            ("failed", stats.failed),
        ];
        for (source, count) in by_source {
            let labels = [("source", source)];
            ConstCounter::new(count).encode(resolutions.encode_family(&labels)?)?;
        }
        let client_counters = [
            ("repeats", "Retries of directory calls", stats.repeats),
            ("hedges", "Lookups also sent to a second node because the first was slow", stats.hedges),
        ];
        for (name, help, count) in client_counters {
            let name = format!("berth_{}_directory_{name}", self.service);
            ConstCounter::new(count).encode(encoder.encode_descriptor(
                &name,
                help,
                None,
                MetricType::Counter,
            )?)?;
        }
        let name = format!("berth_{}_dps_operations_left", self.service);
        let help = "DPS queries that the cluster has granted for an outage";
        let left = ConstGauge::new(i64::try_from(stats.dps_operations_left).unwrap_or(i64::MAX));
        left.encode(encoder.encode_descriptor(&name, help, None, MetricType::Gauge)?)
    }
}
