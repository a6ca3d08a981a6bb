//! The standard Prometheus `process_*` metrics.

use std::fmt;
use std::fs;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Unit;

/// Linux's `USER_HZ` on all supported architectures.
const TICKS_PER_SECOND: f64 = 100.0;

/// Reads `/proc/self` and omits the metrics that are unavailable.
#[derive(Debug)]
pub(super) struct ProcessCollector {
    pub(super) started_unix_seconds: f64,
}

impl Collector for ProcessCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let help = "Process start time in seconds since the Unix epoch";
        let start =
            encoder.encode_descriptor("process_start_time", help, Some(&Unit::Seconds), MetricType::Gauge)?;
        ConstGauge::new(self.started_unix_seconds).encode(start)?;
        if let Some(bytes) = resident_bytes() {
            let help = "Resident memory size";
            let memory = encoder.encode_descriptor(
                "process_resident_memory",
                help,
                Some(&Unit::Bytes),
                MetricType::Gauge,
            )?;
            ConstGauge::new(i64::try_from(bytes).unwrap_or(i64::MAX)).encode(memory)?;
        }
        if let Some(open) = open_fds() {
            let help = "Number of open file descriptors";
            let fds = encoder.encode_descriptor("process_open_fds", help, None, MetricType::Gauge)?;
            ConstGauge::new(open).encode(fds)?;
        }
        if let Some(seconds) = cpu_seconds("self") {
            let help = "Total user and system CPU time";
            let cpu =
                encoder.encode_descriptor("process_cpu", help, Some(&Unit::Seconds), MetricType::Counter)?;
            ConstCounter::new(seconds).encode(cpu)?;
        }
        Ok(())
    }
}

/// Returns the resident memory of this process, if available.
pub fn resident_bytes() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kibibytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kibibytes * 1_024)
}

fn open_fds() -> Option<i64> {
    let count = fs::read_dir("/proc/self/fd").ok()?.count();
    // Exclude the descriptor that reads the directory.
    i64::try_from(count).ok().map(|count| count - 1)
}

/// Returns the user and system CPU time, if available. `process` is a PID or `self`.
pub fn cpu_seconds(process: &str) -> Option<f64> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // The second field is the program name in parentheses, which can contain any character.
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_whitespace().skip(11).map(str::parse::<u32>);
    let (user, system) = (fields.next()?.ok()?, fields.next()?.ok()?);
    Some((f64::from(user) + f64::from(system)) / TICKS_PER_SECOND)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_metrics_are_available() {
        assert!(resident_bytes().is_some_and(|bytes| bytes > 100_000));
        assert!(open_fds().is_some_and(|open| open >= 3));
        assert!(cpu_seconds("self").is_some_and(|seconds| seconds >= 0.0));
    }
}
