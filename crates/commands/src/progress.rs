//! Shows the count, total, rate and time left of a long command on stderr.
//!
//! A terminal gets a bar. Any other stderr gets a plain line at most every five seconds, in table mode only.

use std::collections::VecDeque;
use std::time::Duration;

use berth_io::terminal::escape;
use indicatif::{ProgressBar, ProgressStyle};
use tokio::time::Instant;

use crate::screen::{Format, Screen, stderr_is_terminal};

const LINE_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum time between two rate samples, and between two redraws of the bar.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
const SAMPLES_MAX: usize = 15;

/// The progress display of one operation.
pub struct Progress {
    meter: ProgressMeter,
    bar: Option<ProgressBar>,
    throttle: LineThrottle,
    started: Instant,
}

impl Progress {
    /// `label` follows the count, as in "5 of 9 devices removed". An operation under five seconds prints no line.
    pub fn new(label: &'static str, total: Option<u64>) -> Self {
        let started = Instant::now();
        Self {
            meter: ProgressMeter::new(label, total),
            bar: stderr_is_terminal().then(ProgressBar::no_length),
            throttle: LineThrottle { last_line: Some(started) },
            started,
        }
    }

    /// Sets a total that is shown as approximate.
    pub(crate) fn estimate_total(&mut self, total: Option<u64>) {
        (self.meter.total, self.meter.is_estimate) = (total, true);
    }

    /// Overrides the time left that the rate implies.
    pub(crate) fn set_time_left(&mut self, time_left: Option<Duration>) {
        self.meter.reported_time_left = time_left;
    }

    /// Reports the count so far. This is cheap enough to call for every item.
    pub fn update(&mut self, done: u64, screen: &mut Screen) {
        self.update_with_suffix(done, "", screen);
    }

    pub(crate) fn update_with_suffix(&mut self, done: u64, suffix: &str, screen: &mut Screen) {
        let now = Instant::now();
        if self.meter.samples.back().is_some_and(|(time, _)| now - *time < SAMPLE_INTERVAL) {
            return;
        }
        self.meter.record(now, done);
        let line = self.meter.describe() + suffix;
        if let Some(bar) = &self.bar {
            let template = if self.meter.total.is_some() { "{bar:20} {msg}" } else { "{spinner} {msg}" };
            bar.set_style(bar_style(template));
            bar.update(|state| {
                state.set_len(self.meter.total.unwrap_or(0));
                state.set_pos(done);
            });
            bar.set_message(escape(&line).into_owned());
        } else if self.throttle.allow(now, screen.format) {
            screen.print_note(&line);
        }
    }

    /// Hides the bar while `print` writes its lines.
    pub(crate) fn suspend<T>(&self, print: impl FnOnce() -> T) -> T {
        match &self.bar {
            Some(bar) if !self.meter.samples.is_empty() => bar.suspend(print),
            _ => print(),
        }
    }

    /// Removes the bar.
    pub fn finish(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }

    /// Seconds since the operation started.
    pub fn seconds(&self) -> f64 {
        self.started.elapsed().as_secs_f64()
    }
}

/// Computes the rate and the time left from the latest samples of a counter.
#[derive(Default)]
pub(crate) struct ProgressMeter {
    label: &'static str,
    total: Option<u64>,
    is_estimate: bool,
    reported_time_left: Option<Duration>,
    samples: VecDeque<(Instant, u64)>,
}

impl ProgressMeter {
    pub(crate) fn new(label: &'static str, total: Option<u64>) -> Self {
        Self { label, total, ..Self::default() }
    }

    pub(crate) fn record(&mut self, time: Instant, done: u64) {
        // A lower count means that the counter was reset.
        if done < self.done() {
            self.samples.clear();
        }
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back((time, done));
    }

    fn done(&self) -> u64 {
        self.samples.back().map_or(0, |(_, done)| *done)
    }

    /// Returns `None` before the second sample.
    pub(crate) fn per_second(&self) -> Option<f64> {
        let ((start, first), (end, last)) = (self.samples.front()?, self.samples.back()?);
        (end > start).then(|| rate(last - first, (*end - *start).as_secs_f64()))
    }

    /// Returns `None` if the total is unknown or the counter has stalled.
    #[allow(clippy::cast_precision_loss)]
    fn time_left(&self) -> Option<Duration> {
        let remaining = self.total?.saturating_sub(self.done());
        Duration::try_from_secs_f64(remaining as f64 / self.per_second()?).ok()
    }

    /// Formats a line such as "50 of 300 devices staged, 50/s, 6 s left". Omits the unknown parts.
    pub(crate) fn describe(&self) -> String {
        let done = self.done();
        // A label starts with a plural noun.
        let is_one = self.total.unwrap_or(0).max(done) == 1;
        let label = if is_one { self.label.replacen("s ", " ", 1) } else { self.label.to_owned() };
        let mut line = match self.total {
            Some(total) if self.is_estimate => format!("{done} of about {} {label}", total.max(done)),
            Some(total) => format!("{done} of {total} {label}"),
            None => format!("{done} {label}"),
        };
        match self.per_second() {
            // Azure's quotas can allow less than one item per second.
            Some(rate) if rate > 0.0 && rate < 1.0 => line += &format!(", {}/min", round_rate(rate * 60.0)),
            Some(rate) => line += &format!(", {}/s", round_rate(rate)),
            None => {}
        }
        if let Some(left) = self.reported_time_left.or(self.time_left()).filter(|left| !left.is_zero()) {
            line += &format!(", {} left", format_seconds(left.as_secs() + 1));
        }
        line
    }
}

/// Limits plain progress lines. The default value allows the first line immediately.
#[derive(Default)]
pub(crate) struct LineThrottle {
    last_line: Option<Instant>,
}

impl LineThrottle {
    /// Returns true if a line is due, and then starts the next interval.
    pub(crate) fn allow(&mut self, now: Instant, format: Format) -> bool {
        let is_due = format == Format::Table && self.last_line.is_none_or(|last| now - last >= LINE_INTERVAL);
        if is_due {
            self.last_line = Some(now);
        }
        is_due
    }
}

pub(crate) fn bar_style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
}

/// Formats a duration in its two largest units.
pub(crate) fn format_seconds(seconds: u64) -> String {
    let (days, hours, minutes) = (seconds / 86_400, seconds / 3_600 % 24, seconds / 60 % 60);
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds} s"),
        (0, 0, minutes) => format!("{minutes} min {} s", seconds % 60),
        (0, hours, minutes) => format!("{hours} h {minutes} min"),
        (days, hours, _) => format!("{days} d {hours} h"),
    }
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
pub fn round_rate(rate: f64) -> u64 {
    // A rate is never negative, and `as` saturates.
    rate.round() as u64
}

/// Returns the count per second, or 0 if no time has passed.
#[allow(clippy::cast_precision_loss)]
pub fn rate(count: u64, seconds: f64) -> f64 {
    if seconds > 0.0 { count as f64 / seconds } else { 0.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(seconds: u64) -> Instant {
        static START: std::sync::OnceLock<Instant> = std::sync::OnceLock::new();
        *START.get_or_init(Instant::now) + Duration::from_secs(seconds)
    }

    #[test]
    fn rate_uses_the_latest_samples() {
        let mut meter = ProgressMeter::new("rows", Some(1_300));
        assert_eq!((meter.per_second(), meter.time_left()), (None, None));
        meter.record(time(0), 100);
        assert_eq!(meter.per_second(), None, "one sample has no rate");
        meter.record(time(2), 300);
        assert_eq!((meter.per_second(), meter.time_left()), (Some(100.0), Some(Duration::from_secs(10))));
        for second in 3..=40 {
            meter.record(time(second), 300);
        }
        assert_eq!((meter.per_second(), meter.time_left()), (Some(0.0), None), "the counter has stalled");
        assert_eq!(meter.samples.len(), SAMPLES_MAX);
        meter.record(time(41), 5);
        assert_eq!(meter.per_second(), None, "a lower count resets the rate");
    }

    #[test]
    fn line_shows_only_known_parts() {
        let mut meter = ProgressMeter::new("pages", None);
        meter.record(time(0), 0);
        meter.record(time(10), 5);
        assert_eq!(meter.describe(), "5 pages, 30/min");
        meter.total = Some(65);
        assert_eq!(meter.describe(), "5 of 65 pages, 30/min, 2 min 1 s left");
        (meter.total, meter.is_estimate) = (Some(4), true);
        assert_eq!(meter.describe(), "5 of about 5 pages, 30/min");
        meter.reported_time_left = Some(Duration::from_millis(8_500));
        assert_eq!(meter.describe(), "5 of about 5 pages, 30/min, 9 s left");
    }

    #[test]
    fn plain_lines_are_throttled_and_table_only() {
        for (format, expected) in [(Format::Table, vec![0, 5, 10]), (Format::Json, vec![])] {
            let mut throttle = LineThrottle::default();
            let printed: Vec<u64> = (0..12).filter(|second| throttle.allow(time(*second), format)).collect();
            assert_eq!(printed, expected);
        }
    }
}
