//! The registry of a node's metrics. Each crate defines its own metrics and adds them here.
//!
//! Names start with `berth_`, except for the conventional `rpc_server_*` and `process_*`. Values use base
//! units, and no label contains a device ID. Counters on the hot path are lock-free.

mod histogram;
mod process;

use std::fmt;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;

pub use histogram::Histogram;
pub use process::{cpu_seconds, resident_bytes};

/// Collects metrics and exports them as OpenMetrics text.
#[derive(Debug)]
pub struct MetricsRegistry(Mutex<Registry>);

impl MetricsRegistry {
    /// Creates a registry that holds the `process_*` metrics.
    pub fn new(started: SystemTime) -> Self {
        let registry = Self(Mutex::default());
        let started_unix_seconds =
            started.duration_since(UNIX_EPOCH).map_or(0.0, |since| since.as_secs_f64());
        registry.register_collector(process::ProcessCollector { started_unix_seconds });
        registry
    }

    /// Adds the metrics that `register` creates. Their names get the prefix `berth_`.
    pub fn register<T>(&self, register: impl FnOnce(&mut Registry) -> T) -> T {
        register(self.0.lock().sub_registry_with_prefix("berth"))
    }

    /// Adds a collector that chooses its own names.
    pub fn register_collector(&self, collector: impl Collector) {
        self.0.lock().register_collector(Box::new(collector));
    }

    /// Encodes all metrics. An error indicates a bug.
    pub fn text(&self) -> Result<String, fmt::Error> {
        let mut text = String::new();
        encode(&mut text, &self.0.lock())?;
        Ok(text)
    }
}

/// Converts a count to a gauge value, saturating on overflow.
pub fn gauge_value(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
