//! `berth device revoke`: bars devices from DPS and their hubs.

mod output;
mod pace;
mod rounds;
mod selection;

use std::time::Duration;

use berth_client::{Client, Options, v1};
use berth_core::counted;
use berth_io::shell;
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};

use self::output::Output;
use self::pace::Pace;
use self::rounds::Rounds;
use self::selection::Target;
use super::target::has_dps;
use crate::failure::{EXIT_REFUSED, EXIT_USAGE, Failure};
use crate::migrate::ids::IdArgs;
use crate::migrate::ids::IdList;
use crate::options::GlobalArgs;
use crate::prompt;
use crate::screen::Screen;
use crate::signals::Signals;

/// A wrong file could lock a fleet out, and nothing reverses that in bulk.
const UNCONFIRMED_MAX: usize = 100;
/// Number of IDs in the question.
const SAMPLE_SIZE: usize = 3;
/// Even a healthy revocation outlasts the default attempt. Its repeat would report that all was already disabled.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// A revocation waits for DPS's lag, for budgets, and for the timeouts of each hub that is down.
const TIMEOUT_MIN: Duration = Duration::from_secs(120);

#[derive(Debug, Args)]
#[command(
    group(ArgGroup::new("devices").required(true).args(["ids", "ids_file"])),
    after_help = "\
The leader disables each enrollment, the identity at each hub that the device uses or has left, each copy with the same
keys, and the mapping. It deletes nothing. You can repeat the command.
Exit codes: 0 if no known way in is left, 1 if a device may still connect somewhere, 3 for an unknown ID, which revokes
nothing."
)]
pub(super) struct RevokeArgs {
    #[command(flatten)]
    listed: IdArgs,
    /// Reason to record in the history and at the hubs
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    reason: String,
    /// List the writes without making them, and test the right to make them
    #[arg(long)]
    dry_run: bool,
    /// Confirm a list of more than 100 devices
    #[arg(long, short)]
    yes: bool,
}

pub(super) async fn run(common: &GlobalArgs, args: RevokeArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let client = common.client_with(Options { attempt_timeout: ATTEMPT_TIMEOUT, ..Options::default() })?;
    let invalid_code = if args.listed.has_file() { EXIT_REFUSED } else { EXIT_USAGE };
    let ids =
        args.listed.into_list(screen)?.ok_or_else(|| Failure::usage("name a device, or add --ids-file"))?;
    let targets = selection::select(&client, &ids, invalid_code, screen).await?;
    if targets.len() > UNCONFIRMED_MAX && !args.yes && !args.dry_run {
        confirm(&targets, &ids, screen).await?;
    }
    let rounds = Rounds {
        client: client.with_deadline(common.timeout.max(TIMEOUT_MIN)),
        request: v1::RevokeDeviceRequest {
            device_id: String::new(),
            reason: args.reason,
            validate_only: args.dry_run,
            batch_id: client.new_request_id(),
        },
        pace: Pace::read(&client, &targets).await?,
    };
    let mut signals = Signals::new()?;
    let mut output = Output::new(&targets, args.dry_run, screen);
    let signal = tokio::select! {
        () = rounds.run(targets, &mut output) => None,
        signal = signals.next() => Some(signal),
    };
    output.finish(signal)
}

async fn confirm(targets: &[Target], ids: &IdList, screen: &mut Screen) -> Result<(), Failure> {
    let sample = Vec::from_iter(targets.iter().take(SAMPLE_SIZE).map(|target| target.id.as_str()));
    let devices = format!("{} ({}, ...)", counted(targets.len() as u64, "device"), sample.join(", "));
    if !prompt::should_ask(false, Some(ids), screen) {
        return Err(Failure::usage(format!("{devices} would be revoked; add --yes to confirm")));
    }
    prompt::confirm(&format!("Revoke {devices}? No command undoes that."), "revocation", &[], screen).await
}

/// Refuses to disable only the mapping of a device whose scope Berth reads. Its next lookup would undo that.
pub(super) async fn refuse_in_dps(
    client: &Client,
    assignment: &v1::DeviceAssignment,
    current: &v1::Mapping,
) -> Result<(), Failure> {
    let id = &assignment.device_id;
    if current.status() == v1::MappingStatus::Disabled || !has_dps(client, assignment, current).await? {
        return Ok(());
    }
    Err(Failure::refused(format!(
        "--status disabled would not bar `{id}` from DPS or its hub, so nothing has changed; run `berth device revoke \
         --reason TEXT {}`, or add --mapping-only",
        shell::operand(id)
    )))
}
