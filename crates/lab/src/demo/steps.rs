//! Prints one line per demo step: `✓` with a measurement, or `✗` with the cause below it.

use std::time::{Duration, Instant};

use berth_commands::failure::Failure;
use berth_commands::screen::{Format, Screen};
use indicatif::HumanCount;

/// Leaves 25 columns for the measurement in a line of 89.
const TITLE_WIDTH: usize = 60;

pub(super) fn check(condition: bool, message: impl FnOnce() -> String) -> Result<(), Failure> {
    if condition { Ok(()) } else { Err(Failure::refused(message())) }
}

pub(super) struct Steps<'a> {
    pub(super) screen: &'a mut Screen,
    /// Title of the step in progress.
    title: Option<String>,
    started: Instant,
}

impl<'a> Steps<'a> {
    pub(super) fn new(screen: &'a mut Screen) -> Self {
        Self { screen, title: None, started: Instant::now() }
    }

    /// Starts a step. Its line is printed when it passes or fails.
    pub(super) fn begin(&mut self, title: impl Into<String>) {
        let title = title.into();
        debug_assert!(title.len() <= TITLE_WIDTH, "step title is too long: {title}");
        (self.title, self.started) = (Some(title), Instant::now());
    }

    pub(super) fn pass(&mut self, count: u64, unit: &str) -> Result<(), Failure> {
        self.print_pass(&format!("{} {unit}", HumanCount(count)))
    }

    /// Passes the step and shows the time since it began.
    pub(super) fn pass_timed(&mut self) -> Result<(), Failure> {
        self.pass_duration(self.started.elapsed(), "")
    }

    pub(super) fn pass_duration(&mut self, duration: Duration, suffix: &str) -> Result<(), Failure> {
        self.print_pass(&match duration.as_secs() {
            0 => format!("{} ms {suffix}", duration.as_millis()),
            _ => format!("{:.1} s {suffix}", duration.as_secs_f64()),
        })
    }

    fn print_pass(&mut self, measurement: &str) -> Result<(), Failure> {
        let title = self.title.take().unwrap_or_default();
        self.print(format!("✓ {title:TITLE_WIDTH$}  {measurement}").trim_end())
    }

    /// Marks the step in progress as failed, and returns the command's error.
    pub(super) fn fail(&mut self, failure: Failure) -> Failure {
        // A closed stdout, as in `berth demo | head`, is not a failed check.
        if failure.is_silent() {
            return failure;
        }
        if let Some(title) = self.title.take() {
            // A write error must not hide the original failure.
            let _ = self.print(&format!("✗ {title}\n  {}", failure.message));
        }
        Failure { message: format!("the demo failed: {}", failure.message), ..failure }
    }

    /// Prints lines immediately. With JSON output, they go to stderr.
    pub(super) fn print(&mut self, text: &str) -> Result<(), Failure> {
        for line in text.split('\n') {
            match self.screen.format {
                Format::Table => self.screen.print_text(line)?,
                Format::Json | Format::Jsonl => self.screen.print_note(line),
            }
        }
        Ok(self.screen.flush()?)
    }
}

#[cfg(test)]
mod tests {
    use berth_commands::screen::StderrHandle;

    use super::*;

    #[test]
    fn steps_show_measurement_or_cause() {
        let stdout = tempfile::NamedTempFile::new().unwrap();
        let mut screen =
            Screen::new(Format::Table, Box::new(stdout.reopen().unwrap()), StderrHandle::default());
        let mut steps = Steps::new(&mut screen);
        steps.begin("Import");
        steps.pass(39_846, "devices/s").unwrap();
        steps.begin("Move");
        let failure = steps.fail(Failure::refused("the hub is full"));

        let expected = format!("✓ {:TITLE_WIDTH$}  39,846 devices/s\n✗ Move\n  the hub is full\n", "Import");
        assert_eq!(std::fs::read_to_string(stdout.path()).unwrap(), expected);
        assert_eq!((failure.code, failure.message.as_str()), (1, "the demo failed: the hub is full"));
    }
}
