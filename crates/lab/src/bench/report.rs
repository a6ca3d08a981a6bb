//! Computes and prints benchmark results.

use std::time::Duration;

use berth_commands::failure::Failure;
use berth_commands::import;
use berth_commands::options::GlobalArgs;
use berth_commands::progress::{rate, round_rate};
use berth_commands::screen::Screen;
use serde_json::{Map, Value, json};

use super::round::{Round, latency, median};
use super::{prepare, round_to_thousandths};
use crate::demo::export_file;

#[derive(Default)]
pub(super) struct BenchReport {
    fields: Map<String, Value>,
    devices_per_call: u64,
    /// The median rate of the rounds, in devices per second.
    per_second: u64,
    /// The throughput relative to the baseline, or 0 if there is none.
    pub(super) ratio: f64,
}

impl BenchReport {
    pub(super) fn new(name: &str, rounds: &[Round], devices_per_call: u64) -> Self {
        let rates = device_rates(rounds, devices_per_call);
        let per_second = round_rate(median(&rates));
        let calls: u64 = rounds.iter().map(|round| round.calls).sum();
        let seconds: f64 = rounds.iter().map(|round| round.seconds).sum();
        Self { devices_per_call, per_second, ..Self::default() }
            .with("bench", name)
            .with("per_second", per_second)
            .with("p50_us", latency(rounds, 0.5))
            .with("p99_us", latency(rounds, 0.99))
            .with("p999_us", latency(rounds, 0.999))
            .with("max_us", latency(rounds, 1.0))
            .with("mean_per_second", round_rate(rate(calls * devices_per_call, seconds)))
            .with("calls_per_second", round_rate(rate(calls, seconds)))
            .with("calls", calls)
            .with("seconds", round_to_thousandths(seconds))
            .with("errors", rounds.iter().map(|round| round.errors).sum::<u64>())
            .with("rounds", Value::from_iter(rates.into_iter().map(round_rate)))
    }

    pub(super) fn with(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.fields.insert(key.to_owned(), value.into());
        self
    }

    /// Adds the results of a baseline under `prefix`, and the throughput ratio. Does nothing if `rounds` is
    /// empty.
    pub(super) fn with_baseline(self, prefix: &str, rounds: &[Round]) -> Self {
        if rounds.is_empty() {
            return self;
        }
        let rates = device_rates(rounds, self.devices_per_call);
        let baseline = median(&rates);
        let ratio =
            if baseline > 0.0 { round_to_thousandths(self.per_second as f64 / baseline) } else { 0.0 };
        Self { ratio, ..self }
            .with(&format!("{prefix}_per_second"), round_rate(baseline))
            .with("ratio", ratio)
            .with(&format!("{prefix}_p50_us"), latency(rounds, 0.5))
            .with(&format!("{prefix}_p99_us"), latency(rounds, 0.99))
            .with(&format!("{prefix}_rounds"), Value::from_iter(rates.into_iter().map(round_rate)))
    }

    pub(super) fn print(&self, screen: &mut Screen) -> Result<(), Failure> {
        screen.print_object(&Value::Object(self.fields.clone()))?;
        Ok(())
    }
}

fn device_rates(rounds: &[Round], devices_per_call: u64) -> Vec<f64> {
    rounds.iter().map(|round| rate(round.calls * devices_per_call, round.seconds)).collect()
}

/// Imports a generated export file and reports the rate and the intervals between acknowledgements.
pub(super) async fn import(
    common: &GlobalArgs,
    devices: u64,
    screen: &mut Screen,
) -> Result<BenchReport, Failure> {
    let dir = tempfile::tempdir()
        .map_err(|e| Failure::refused(format!("cannot create a temporary directory: {e}")))?;
    let file = dir.path().join("devices.txt");
    export_file::write(&file, devices, "import-").map_err(|e| Failure::file("write", &file, &e))?;
    let acks = import::AckIntervals::default();
    let args = import::ImportArgs::from_hub_export(file, prepare::hub(0));
    let summary = import::import_file(common, &args, &acks, screen).await?;
    let mut intervals = Round::default();
    for us in acks.take() {
        intervals.record_success(Duration::from_micros(us));
    }
    let fields = json!({
        "bench": "import",
        "per_second": summary.lines_per_second,
        "p50_us": intervals.latency_us(0.5),
        "p99_us": intervals.latency_us(0.99),
        "max_us": intervals.latency_us(1.0),
        "lines": summary.lines,
        "seconds": summary.seconds,
        "created": summary.created,
        "errors": summary.bad,
        "chunks": summary.chunks,
    });
    Ok(BenchReport { fields: fields.as_object().cloned().unwrap_or_default(), ..BenchReport::default() })
}
