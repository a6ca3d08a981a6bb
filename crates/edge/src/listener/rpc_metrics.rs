//! Call duration histograms, named by OpenTelemetry's conventions.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Unit;
use tonic::Code;

use super::method::Method;
use crate::metrics::{Histogram, MetricsRegistry};

/// Number of gRPC status codes.
const CODES: usize = 17;
/// Bucket bounds from 100 µs to 10 s.
const BOUNDS_NS: [u64; 16] = [
    100_000,
    250_000,
    500_000,
    1_000_000,
    2_500_000,
    5_000_000,
    10_000_000,
    25_000_000,
    50_000_000,
    100_000_000,
    250_000_000,
    500_000_000,
    1_000_000_000,
    2_500_000_000,
    5_000_000_000,
    10_000_000_000,
];

/// `rpc_server_call_duration_seconds` by `rpc_method` and `rpc_response_status_code`.
#[derive(Debug)]
pub struct RpcMetrics {
    /// Indexed by method, then by status code. Each histogram is allocated on first use.
    rows: Box<[[OnceLock<Histogram>; CODES]]>,
}

#[derive(Debug)]
struct RpcCollector(Arc<RpcMetrics>);

impl RpcMetrics {
    pub(super) fn register(metrics: &MetricsRegistry) -> Arc<Self> {
        let rows = Method::all().map(|_| [const { OnceLock::new() }; CODES]).collect();
        let rpc = Arc::new(Self { rows });
        metrics.register_collector(RpcCollector(Arc::clone(&rpc)));
        rpc
    }

    pub fn record(&self, method: Method, code: Code, duration: Duration) {
        let cell = usize::try_from(i32::from(code))
            .ok()
            .and_then(|code| self.rows.get(method.index).and_then(|row| row.get(code)));
        if let Some(cell) = cell {
            let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
            cell.get_or_init(|| Histogram::new(&BOUNDS_NS, 1e-9)).observe(nanos);
        }
    }
}

impl Collector for RpcCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let mut family = encoder.encode_descriptor(
            "rpc_server_call_duration",
            "Duration of gRPC calls, from request headers to response status",
            Some(&Unit::Seconds),
            MetricType::Histogram,
        )?;
        for (row, method) in self.0.rows.iter().zip(Method::all().map(Method::name)) {
            for (code, cell) in row.iter().enumerate() {
                let Some(histogram) = cell.get() else { continue };
                let labels = [("rpc_method", method), ("rpc_response_status_code", code_name(code))];
                histogram.encode(family.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}

/// Returns the name from the gRPC specification.
fn code_name(code: usize) -> &'static str {
    const NAMES: [&str; CODES] = [
        "OK",
        "CANCELLED",
        "UNKNOWN",
        "INVALID_ARGUMENT",
        "DEADLINE_EXCEEDED",
        "NOT_FOUND",
        "ALREADY_EXISTS",
        "PERMISSION_DENIED",
        "RESOURCE_EXHAUSTED",
        "FAILED_PRECONDITION",
        "ABORTED",
        "OUT_OF_RANGE",
        "UNIMPLEMENTED",
        "INTERNAL",
        "UNAVAILABLE",
        "DATA_LOSS",
        "UNAUTHENTICATED",
    ];
    NAMES.get(code).copied().unwrap_or("UNKNOWN")
}
