//! The state of scheduled backups, for the status call and the metrics.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use berth_proto::kinds::ConditionKind;
use berth_proto::v1;
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use tokio::time::Instant;

use crate::monitor::conditions::warning;

/// Time to finish a backup, and for followers to see it, before it counts as overdue.
const GRACE: Duration = Duration::from_secs(900);

#[derive(Debug, Clone)]
pub struct ScheduleState {
    target: String,
    interval: Duration,
    started: Instant,
    observed: Arc<Mutex<Observed>>,
}

#[derive(Debug, Default)]
struct Observed {
    /// The age of the newest backup, and when it was measured.
    newest: Option<(Duration, Instant)>,
    error: Option<String>,
    failures: u64,
    skip: Option<Skip>,
    /// The last time at which backups were skipped.
    skipped_at: Option<Instant>,
}

/// Why the schedule writes no backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Skip {
    NoTopology,
    SharedTarget,
}

impl Skip {
    pub(super) fn reason(self) -> &'static str {
        match self {
            Self::NoTopology => "the cluster has no topology yet",
            Self::SharedTarget => {
                "this cluster is a copy, and the target has the backups of another; to keep the copy, give it its own target"
            }
        }
    }
}

impl ScheduleState {
    pub(crate) fn new(target: String, interval: Duration) -> Self {
        Self { target, interval, started: Instant::now(), observed: Arc::default() }
    }

    pub(super) fn set_age(&self, age: Option<Duration>) {
        self.observed.lock().newest = age.map(|age| (age, Instant::now()));
    }

    pub(super) fn skip(&self) -> Option<Skip> {
        self.observed.lock().skip
    }

    /// Returns true if the reason has changed.
    pub(super) fn set_skip(&self, skip: Option<Skip>) -> bool {
        let mut observed = self.observed.lock();
        if observed.skip.or(skip).is_some() {
            observed.skipped_at = Some(Instant::now());
        }
        std::mem::replace(&mut observed.skip, skip) != skip
    }

    pub(super) fn record(&self, result: &std::io::Result<()>) {
        let mut observed = self.observed.lock();
        observed.error = result.as_ref().err().map(ToString::to_string);
        observed.failures += u64::from(result.is_err());
    }

    fn age(&self) -> Option<Duration> {
        self.observed.lock().newest.map(|(age, measured)| age + measured.elapsed())
    }

    pub(super) fn until_due(&self) -> Duration {
        self.age().map_or(Duration::ZERO, |age| self.interval.saturating_sub(age))
    }

    pub(crate) fn status(&self) -> v1::BackupStatus {
        v1::BackupStatus {
            target: self.target.clone(),
            interval_seconds: self.interval.as_secs(),
            age_seconds: self.age().map(|age| age.as_secs()),
        }
    }

    pub(crate) fn condition(&self) -> Option<v1::Condition> {
        let expected_since = self.observed.lock().skipped_at.unwrap_or(self.started);
        let age = self.age().filter(|_| self.skip().is_none());
        let overdue_for = age.map_or(expected_since.elapsed(), |age| age.saturating_sub(self.interval));
        let (kind, problem, fix) = match &self.observed.lock().error {
            Some(error) => (
                ConditionKind::BackupFailing,
                format!("Scheduled backups to {} fail: {error}.", self.target),
                "Check the target and the [backup] settings. The node retries automatically.",
            ),
            None if overdue_for > GRACE => (
                ConditionKind::BackupOverdue,
                format!("The scheduled backup to {} is overdue.", self.target),
                "Read the leader's status and log. All nodes must use the same target.",
            ),
            None => return None,
        };
        Some(warning(kind, "", problem, fix))
    }
}

impl Collector for ScheduleState {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Age of the newest complete scheduled backup; infinite if none is known, and NaN while backups are skipped";
        let metric = encoder.encode_descriptor("berth_backup_age_seconds", help, None, MetricType::Gauge)?;
        let is_failing = self.observed.lock().error.is_some();
        match self.age() {
            _ if self.skip().is_some() && !is_failing => ConstGauge::new(f64::NAN).encode(metric)?,
            Some(age) => ConstGauge::new(age.as_secs().cast_signed()).encode(metric)?,
            None => ConstGauge::new(f64::INFINITY).encode(metric)?,
        }
        let help = "Interval of scheduled backups";
        let metric =
            encoder.encode_descriptor("berth_backup_interval_seconds", help, None, MetricType::Gauge)?;
        ConstGauge::new(self.interval.as_secs().cast_signed()).encode(metric)?;
        let help = "Failed attempts to list the backup target or to write a scheduled backup";
        let metric = encoder.encode_descriptor("berth_backup_failures", help, None, MetricType::Counter)?;
        ConstCounter::new(self.observed.lock().failures).encode(metric)
    }
}
