//! A lock-free histogram. The one in `prometheus_client` locks for each observation, which causes contention
//! under load.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::{MetricType, TypedMetric};

/// A histogram of integer values.
#[derive(Debug)]
pub struct Histogram {
    bounds: &'static [u64],
    /// Converts an observed value to the exported unit.
    scale: f64,
    /// One count per bound, plus one for `+Inf`.
    counts: Box<[AtomicU64]>,
    sum: AtomicU64,
}

impl Histogram {
    /// `bounds` are the inclusive upper bounds of the buckets, in ascending order.
    pub fn new(bounds: &'static [u64], scale: f64) -> Self {
        let counts = std::iter::repeat_with(AtomicU64::default).take(bounds.len() + 1).collect();
        Self { bounds, scale, counts, sum: AtomicU64::new(0) }
    }

    pub fn observe(&self, value: u64) {
        let bucket = self.bounds.partition_point(|bound| *bound < value);
        if let Some(count) = self.counts.get(bucket) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        self.sum.fetch_add(value, Ordering::Relaxed);
    }

    /// Returns the number of observations.
    pub fn count(&self) -> u64 {
        self.counts.iter().map(|count| count.load(Ordering::Relaxed)).sum()
    }
}

impl TypedMetric for Histogram {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for Histogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> Result<(), fmt::Error> {
        let bounds = self.bounds.iter().map(|bound| scaled(*bound, self.scale)).chain([f64::INFINITY]);
        let buckets: Vec<(f64, u64)> = bounds
            .zip(self.counts.iter())
            .map(|(bound, count)| (bound, count.load(Ordering::Relaxed)))
            .collect();
        let count = buckets.iter().map(|(_, count)| count).sum();
        let sum = scaled(self.sum.load(Ordering::Relaxed), self.scale);
        encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

/// Exact up to 2^53, which in nanoseconds is 104 days.
#[allow(clippy::cast_precision_loss)]
fn scaled(value: u64, scale: f64) -> f64 {
    value as f64 * scale
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;
    use prometheus_client::registry::Registry;
    use std::sync::Arc;

    use super::*;

    #[test]
    fn buckets_are_cumulative_and_include_their_bound() {
        #[derive(Debug)]
        struct SharedHistogram(Arc<Histogram>);
        impl EncodeMetric for SharedHistogram {
            fn encode(&self, encoder: MetricEncoder<'_>) -> Result<(), fmt::Error> {
                self.0.encode(encoder)
            }
            fn metric_type(&self) -> MetricType {
                MetricType::Histogram
            }
        }
        let histogram = Arc::new(Histogram::new(&[10, 100], 1.0));
        let mut registry = Registry::default();
        registry.register("sizes", "Sizes", SharedHistogram(Arc::clone(&histogram)));
        for value in [1, 10, 11, 100, 101] {
            histogram.observe(value);
        }
        assert_eq!(histogram.count(), 5);
        let mut text = String::new();
        encode(&mut text, &registry).unwrap();
        assert!(text.contains("sizes_bucket{le=\"10.0\"} 2"), "{text}");
        assert!(text.contains("sizes_bucket{le=\"100.0\"} 4"), "{text}");
        assert!(text.contains("sizes_bucket{le=\"+Inf\"} 5"), "{text}");
        assert!(text.contains("sizes_sum 223.0"), "{text}");
    }
}
