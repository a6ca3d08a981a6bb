//! Computes and prints benchmark results.

use berth_commands::failure::Failure;
use berth_commands::import;
use berth_commands::options::GlobalArgs;
use berth_commands::progress::{rate, round_rate};
use berth_commands::screen::Screen;
use hdrhistogram::Histogram;
use serde_json::{Map, Value, json};

use super::load::Round;
use super::prepare;
use crate::demo::export_file;

pub(super) struct BenchReport {
    fields: Map<String, Value>,
}

impl BenchReport {
    /// Summarizes `rounds`. The `per_second` field is the median rate in devices per second.
    pub(super) fn new(name: &str, rounds: &[Round], devices_per_call: u64) -> Self {
        let per_round: Vec<f64> =
            rounds.iter().map(|round| rate(round.calls * devices_per_call, round.seconds)).collect();
        let calls: u64 = rounds.iter().map(|round| round.calls).sum();
        let seconds: f64 = rounds.iter().map(|round| round.seconds).sum();
        let mut fields = Map::new();
        let mut put = |key: &str, value: Value| fields.insert(key.to_owned(), value);
        put("bench", name.into());
        put("per_second", round_rate(median(&per_round)).into());
        put("p50_us", latency(rounds, 0.5).into());
        put("p99_us", latency(rounds, 0.99).into());
        put("p999_us", latency(rounds, 0.999).into());
        put("max_us", latency(rounds, 1.0).into());
        put("mean_per_second", round_rate(rate(calls * devices_per_call, seconds)).into());
        put("calls_per_second", round_rate(rate(calls, seconds)).into());
        put("calls", calls.into());
        put("seconds", json!((seconds * 1_000.0).round() / 1_000.0));
        put("errors", rounds.iter().map(|round| round.errors).sum::<u64>().into());
        put("rounds", per_round.iter().map(|rate| Value::from(round_rate(*rate))).collect());
        Self { fields }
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
        let devices_per_call = self.fields.get("batch").and_then(Value::as_u64).unwrap_or(1);
        let per_round: Vec<f64> =
            rounds.iter().map(|round| rate(round.calls * devices_per_call, round.seconds)).collect();
        let baseline_per_second = median(&per_round);
        let per_second = self.fields.get("per_second").and_then(Value::as_f64).unwrap_or(0.0);
        let ratio = if baseline_per_second > 0.0 { per_second / baseline_per_second } else { 0.0 };
        self.with(&format!("{prefix}_per_second"), round_rate(baseline_per_second))
            .with("ratio", (ratio * 1_000.0).round() / 1_000.0)
            .with(&format!("{prefix}_p50_us"), latency(rounds, 0.5))
            .with(&format!("{prefix}_p99_us"), latency(rounds, 0.99))
            .with(
                &format!("{prefix}_rounds"),
                per_round.iter().map(|rate| Value::from(round_rate(*rate))).collect::<Value>(),
            )
    }

    /// Returns the throughput relative to the baseline, or 0 if there is none.
    pub(super) fn ratio(&self) -> f64 {
        self.fields.get("ratio").and_then(Value::as_f64).unwrap_or(0.0)
    }

    pub(super) fn print(&self, screen: &mut Screen) -> Result<(), Failure> {
        screen.print_object(&Value::Object(self.fields.clone()))?;
        Ok(())
    }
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
    let mut latencies =
        Histogram::<u64>::new_with_max(60_000_000, 3).map_err(|e| Failure::refused(e.to_string()))?;
    for us in acks.take() {
        latencies.saturating_record(us);
    }
    let fields = json!({
        "bench": "import",
        "per_second": summary["lines_per_second"],
        "p50_us": latencies.value_at_quantile(0.5),
        "p99_us": latencies.value_at_quantile(0.99),
        "max_us": latencies.max(),
        "lines": summary["lines"],
        "seconds": summary["seconds"],
        "created": summary["created"],
        "errors": summary["bad"],
        "chunks": summary["chunks"],
    });
    Ok(BenchReport { fields: fields.as_object().cloned().unwrap_or_default() })
}

/// Returns a latency quantile over all rounds in microseconds, or 0 if there are none.
pub(super) fn latency(rounds: &[Round], quantile: f64) -> u64 {
    let mut merged: Option<Histogram<u64>> = None;
    for round in rounds {
        match &mut merged {
            None => merged = Some(round.latencies_us.clone()),
            // Adding cannot fail, because all histograms have the same bounds.
            Some(merged) => drop(merged.add(&round.latencies_us)),
        }
    }
    merged.map_or(0, |merged| merged.value_at_quantile(quantile))
}

pub(super) fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    match (sorted.len() % 2, sorted.get(middle.wrapping_sub(1)), sorted.get(middle)) {
        (0, Some(below), Some(above)) => f64::midpoint(*below, *above),
        (_, _, Some(middle)) => *middle,
        _ => 0.0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_handles_odd_even_and_empty_input() {
        assert!((median(&[3.0, 1.0, 2.0]) - 2.0).abs() < f64::EPSILON);
        assert!((median(&[4.0, 1.0, 2.0, 3.0]) - 2.5).abs() < f64::EPSILON);
        assert!(median(&[]).abs() < f64::EPSILON);
    }
}
