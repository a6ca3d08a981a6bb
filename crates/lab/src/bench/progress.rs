//! Shows the total, rate and remaining time of a benchmark phase.

use berth_commands::progress::{rate, round_rate};
use indicatif::{HumanCount, ProgressBar, ProgressStyle};

use super::round::Round;

/// A progress bar on stderr. It is hidden unless stderr is a terminal, and cleared on drop.
pub(super) struct PhaseProgress(ProgressBar);

impl PhaseProgress {
    /// `unit` follows the count, as in "3/8 rounds".
    pub(super) fn new(unit: &'static str, total: u64) -> Self {
        let style = ProgressStyle::with_template("{bar:20} {human_pos}/{human_len} {prefix} {msg}");
        let style = style.unwrap_or_else(|_| ProgressStyle::default_bar());
        let bar = ProgressBar::new(total).with_style(style).with_prefix(unit);
        bar.tick();
        Self(bar)
    }

    /// Sets the number of completed units and shows their average rate.
    pub(super) fn set(&self, done: u64) {
        let per_second = rate(done, self.0.elapsed().as_secs_f64());
        if per_second < 1.0 {
            self.draw(done, &format!("{:.1}/min", per_second * 60.0));
        } else {
            self.draw(done, &format!("{}/s", HumanCount(round_rate(per_second))));
        }
    }

    /// Sets the completed rounds and shows the call rate of the last one.
    pub(super) fn set_rounds(&self, rounds: &[Round]) {
        let per_second = rounds.last().map_or(0.0, Round::rate);
        self.draw(rounds.len() as u64, &format!("{} calls/s", HumanCount(round_rate(per_second))));
    }

    fn draw(&self, done: u64, rate: &str) {
        if done > 0 {
            let remaining = self.0.length().unwrap_or(0).saturating_sub(done);
            let seconds = self.0.elapsed().as_secs_f64() * remaining as f64 / done as f64;
            self.0.set_position(done);
            self.0.set_message(format!("({rate}, {seconds:.0} s left)"));
        }
    }
}
