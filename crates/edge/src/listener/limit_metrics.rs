//! Exports the client listener's limits and their usage at scrape time.

use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use super::budget::Budget;
use super::limit::{ClassLimits, ConcurrencyLimit};
use super::method::CallClass;

#[derive(Debug)]
pub(super) struct LimitCollector {
    pub(super) class_limits: ClassLimits,
    pub(super) connections: Arc<ConcurrencyLimit>,
    pub(super) budget: Arc<Budget>,
}

impl LimitCollector {
    fn encode_by_class(
        &self,
        encoder: &mut DescriptorEncoder<'_>,
        (name, help): (&str, &str),
        kind: MetricType,
        value: impl Fn(&ConcurrencyLimit) -> u64,
    ) -> Result<(), fmt::Error> {
        let mut family = encoder.encode_descriptor(name, help, None, kind)?;
        for class in CallClass::ALL {
            let labels = [("class", class.as_str())];
            let encoder = family.encode_family(&labels)?;
            let value = value(self.class_limits.get(class));
            match kind {
                MetricType::Counter => ConstCounter::new(value).encode(encoder)?,
                _ => gauge(value).encode(encoder)?,
            }
        }
        Ok(())
    }
}

impl Collector for LimitCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let encoder = &mut encoder;
        let in_flight = ("berth_rpc_permits_in_use", "Concurrency permits in use; a batch uses several");
        self.encode_by_class(encoder, in_flight, MetricType::Gauge, ConcurrencyLimit::used)?;
        let limit = ("berth_rpc_permits_limit", "Maximum number of concurrency permits");
        self.encode_by_class(encoder, limit, MetricType::Gauge, ConcurrencyLimit::limit)?;
        let shed = ("berth_rpc_shed", "Calls rejected at the concurrency limit of their class");
        self.encode_by_class(encoder, shed, MetricType::Counter, ConcurrencyLimit::rejected)?;

        let help = "Bytes reserved for buffered requests and unsent responses";
        let buffered =
            encoder.encode_descriptor("berth_rpc_buffered_bytes", help, None, MetricType::Gauge)?;
        gauge(self.budget.used() as u64).encode(buffered)?;
        let help = "Number of open client connections";
        let open = encoder.encode_descriptor("berth_connections_open", help, None, MetricType::Gauge)?;
        gauge(self.connections.used()).encode(open)?;
        let help = "Client connections rejected at the connection limit";
        let refused =
            encoder.encode_descriptor("berth_connections_refused", help, None, MetricType::Counter)?;
        ConstCounter::new(self.connections.rejected()).encode(refused)
    }
}

fn gauge(value: u64) -> ConstGauge<i64> {
    ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX))
}
