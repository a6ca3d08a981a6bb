//! Flags that control a migration's rate, wave readiness, abort rules and nudges.

use std::time::Duration;

use berth_client::v1;
use berth_json::{format, parse};
use berth_ops::spec::RampInput;
use clap::Args;

use super::nudge::NudgeArgs;
use super::spec::checked;
use crate::failure::Failure;

pub(super) const PACE: &str = "Pace";
const ABORT: &str = "Abort rules";

/// Flags for pacing, abort thresholds and nudges.
#[derive(Debug, Args)]
pub(super) struct RampArgs {
    /// Maximum number of device moves to start per minute (handover only)
    #[arg(long, value_name = "DEVICES", value_parser = clap::value_parser!(u32).range(1..), help_heading = PACE)]
    rate: Option<u32>,
    /// With --automatic, start the next wave when this share of earlier waves has arrived [default: 95%]
    #[arg(long, value_name = "PERCENT", value_parser = checked(parse::share), help_heading = PACE)]
    ready: Option<String>,
    /// Pause if more than this share of members moved to a third hub or was changed outside the migration
    #[arg(long, value_name = "PERCENT", value_parser = checked(parse::share), help_heading = ABORT)]
    abort_failed: Option<String>,
    /// Pause if more than this share of members with updated enrollments is late; requires --late-after
    #[arg(long, value_name = "PERCENT", value_parser = checked(parse::share), requires = "late_after", help_heading = ABORT)]
    abort_late: Option<String>,
    /// Time after its enrollment update at which a pending device is late, such as 30m
    #[arg(long, value_name = "TIME", value_parser = parse::duration, requires = "abort_late", help_heading = ABORT)]
    late_after: Option<Duration>,
    /// Roll back instead of pausing at an abort threshold; only a rollback can stop a cut-over after its last
    /// wave
    #[arg(long, help_heading = ABORT)]
    abort_rolls_back: bool,
    #[command(flatten)]
    pub(super) nudge: NudgeArgs,
}

impl RampArgs {
    pub(super) fn into_input(self) -> Result<Option<RampInput>, Failure> {
        if self.abort_rolls_back && self.abort_failed.is_none() && self.abort_late.is_none() {
            let problem = "--abort-rolls-back needs a threshold; add --abort-failed or --abort-late";
            return Err(Failure::usage(problem));
        }
        let late_after = self.late_after.map(|after| u32::try_from(after.as_secs())).transpose();
        let ramp = RampInput {
            rate: self.rate,
            ready: self.ready,
            abort_failed: self.abort_failed,
            abort_late: self.abort_late,
            late_after_seconds: late_after
                .map_err(|_| Failure::usage("--late-after is too long; use a time such as 30m"))?,
            abort_rolls_back: self.abort_rolls_back,
            nudge: self.nudge.nudge,
            nudge_property: self.nudge.nudge_property,
        };
        Ok((ramp != RampInput::default()).then_some(ramp))
    }

    pub(super) fn into_message(self) -> Result<Option<v1::MigrationRamp>, Failure> {
        Ok(self.into_input()?.map(RampInput::into_message).transpose()?)
    }
}

/// Returns the flags that reproduce a ramp. Unset flags have an empty value.
pub(super) fn flags(ramp: &v1::MigrationRamp) -> Vec<(&'static str, String)> {
    let rule = ramp.abort.unwrap_or_default();
    let percent = |basis_points: Option<u32>| basis_points.map_or_else(String::new, format::percent);
    let rate = if ramp.devices_per_minute == 0 { String::new() } else { ramp.devices_per_minute.to_string() };
    let late_after = rule.late_after.map_or_else(String::new, |after| format!("{}s", after.seconds));
    vec![
        ("--rate", rate),
        ("--ready", percent(ramp.ready_basis_points)),
        ("--abort-failed", percent(rule.failed_basis_points)),
        ("--abort-late", percent(rule.late_basis_points)),
        ("--late-after", late_after),
        ("--nudge", ramp.nudge_method.clone()),
        ("--nudge-property", ramp.nudge_property.clone()),
    ]
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct TestArgs {
        #[command(flatten)]
        ramp: RampArgs,
    }

    #[test]
    fn ramp_round_trips_through_flags() {
        let read = |words: &[String]| TestArgs::parse_from(words).ramp.into_message().unwrap().unwrap();
        for nudge in ["--nudge reboot", "--nudge-property berth"] {
            let line =
                format!("x --rate 9 --ready 0% --abort-failed 5% --abort-late 0.5% --late-after 30m {nudge}");
            let ramp = read(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
            let rebuilt = flags(&ramp).into_iter().filter(|(_, value)| !value.is_empty());
            let rebuilt = rebuilt.flat_map(|(name, value)| [name.to_owned(), value]);
            assert_eq!(read(&std::iter::once("x".to_owned()).chain(rebuilt).collect::<Vec<_>>()), ramp);
        }
    }
}
