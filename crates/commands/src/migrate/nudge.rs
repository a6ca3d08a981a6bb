//! The nudge flags, and `berth migrate nudge`.

use std::num::NonZeroU32;

use berth_client::v1;
use berth_core::migration::Nudge;
use berth_ops::action::{Action, NudgeInput};
use berth_ops::start::Disconnect;
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};

use super::actions::StepArgs;
use crate::parse;

const NUDGE: &str = "Nudges";
const DISCONNECT_HELP: &str = "Disable each identity for this time (10s to 30m), so that any firmware registers again; run \
                               `berth drill` first";

/// Flags that make devices register again.
#[derive(Debug, Args)]
#[group(multiple = false)]
pub(super) struct NudgeArgs {
    /// Direct method that asks each device to re-register after its enrollment update
    #[arg(long, value_name = "METHOD", help_heading = NUDGE)]
    pub(super) nudge: Option<String>,
    /// Nudge through this desired twin property instead; offline devices receive it when they reconnect
    #[arg(long, value_name = "PROPERTY", help_heading = NUDGE)]
    pub(super) nudge_property: Option<String>,
    #[arg(long, value_name = "TIME", value_parser = seconds, help = DISCONNECT_HELP, help_heading = NUDGE)]
    disconnect: Option<NonZeroU32>,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("kind").required(true).args(["method", "property", "disconnect", "off"])))]
pub(super) struct SetNudgeArgs {
    #[command(flatten)]
    step: StepArgs,
    /// Call this direct method
    #[arg(long, alias = "nudge", value_parser = NonEmptyStringValueParser::new())]
    method: Option<String>,
    /// Set this desired twin property; offline devices receive it when they reconnect
    #[arg(long, alias = "nudge-property", value_parser = NonEmptyStringValueParser::new())]
    property: Option<String>,
    #[arg(long, value_name = "TIME", value_parser = seconds, help = DISCONNECT_HELP)]
    disconnect: Option<NonZeroU32>,
    /// Stop nudging, and enable the devices that are disconnected
    #[arg(long)]
    off: bool,
}

fn seconds(text: &str) -> Result<NonZeroU32, String> {
    let seconds = u32::try_from(parse::duration(text)?.as_secs()).unwrap_or(u32::MAX);
    match (Nudge::Disconnect(seconds).problem(), NonZeroU32::new(seconds)) {
        (None, Some(seconds)) => Ok(seconds),
        (problem, _) => Err(problem.unwrap_or_default()),
    }
}

impl SetNudgeArgs {
    pub(super) fn into_action(self) -> (StepArgs, Action) {
        let Self { step, method, property, disconnect: disconnect_seconds, .. } = self;
        (step, Action::SetNudge(NudgeInput { method, property, disconnect_seconds }))
    }
}

impl NudgeArgs {
    pub(super) fn into_input(self) -> NudgeInput {
        NudgeInput { method: self.nudge, property: self.nudge_property, disconnect_seconds: self.disconnect }
    }

    pub(super) fn disconnect(&self) -> Option<Disconnect> {
        self.disconnect.map(Disconnect)
    }

    /// Returns true if the flags ask for a nudge that the migration does not have.
    pub(super) fn is_missing_from(&self, migration: &v1::Migration) -> bool {
        let ramp = migration.spec.as_ref().and_then(|spec| spec.ramp.clone()).unwrap_or_default();
        self.nudge.as_ref().is_some_and(|method| *method != ramp.nudge_method)
            || self.nudge_property.as_ref().is_some_and(|name| *name != ramp.nudge_property)
            || (self.disconnect.is_some() && migration.disconnect_seconds == 0)
    }
}
