//! `berth device revoke`: bars devices from DPS and their hubs.

use std::time::Duration;

use berth_client::{Client, Error, Options, v1};
use berth_core::DeviceId;
use berth_io::shell;
use berth_json::format::text;
use berth_json::names::{Name, words};
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use futures_util::{StreamExt, stream};
use serde::Serialize;
use v1::RevocationState as State;
use v1::revoked_place::Place;

use super::target::has_dps;
use crate::failure::{EXIT_DONE, EXIT_REFUSED, Failure};
use crate::options::GlobalArgs;
use crate::screen::{Format, Screen};
use crate::table::{Column, cell};

const IDS_MAX: usize = 100;
/// Even a healthy revocation outlasts the default attempt. Its repeat would report that all was already disabled.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// A revocation waits for DPS's lag, for budgets, and for the timeouts of each hub that is down.
const TIMEOUT_MIN: Duration = Duration::from_secs(120);
/// More would only wait for the registry's small quota, until their waits time out.
const CONCURRENCY_MAX: usize = 4;

#[derive(Debug, Args)]
#[command(after_help = "\
The leader disables the enrollment, the identity at each hub that the device uses or has left, each copy with the same
keys, and the mapping. It deletes nothing. You can repeat the command.
Exit codes: 0 if DPS and those hubs are confirmed closed, 1 if the device may still connect somewhere, 3 for an unknown
ID, which changes nothing.")]
pub(super) struct RevokeArgs {
    /// Device IDs, at most 100
    #[arg(value_name = "ID", required = true, num_args = 1..=IDS_MAX, value_parser = DeviceId::parse)]
    ids: Vec<DeviceId>,
    /// Reason to record in the history and at the hubs
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    reason: String,
    /// List the writes without making them
    #[arg(long)]
    dry_run: bool,
}

/// One DPS instance or hub of one device.
#[derive(Serialize)]
struct Row {
    device_id: String,
    /// `None` for DPS.
    hub: Option<String>,
    scope: Option<String>,
    state: Name<State>,
    detail: String,
    command: Option<String>,
    dry_run: bool,
}

const COLUMNS: [Column<Row>; 4] = [
    Column::new("DEVICE", |row| cell(&row.device_id)),
    Column::new("PLACE", |row| cell(row.place())),
    Column::new("STATE", |row| {
        Some(if row.dry_run && row.is(State::Disabled) { "To disable".to_owned() } else { words(row.state) })
    }),
    Column::new("DETAIL", |row| cell(&row.detail)),
];

impl Row {
    fn new(device: &DeviceId, place: v1::RevokedPlace, dry_run: bool) -> Self {
        let (hub, scope) = match &place.place {
            Some(Place::Hub(hub)) => (text(hub), None),
            Some(Place::Scope(scope)) => (None, text(scope)),
            None => (None, None),
        };
        let command = text(&place.command);
        Self {
            device_id: device.to_string(),
            hub,
            scope,
            state: Name::new(place.state),
            detail: place.detail,
            command,
            dry_run,
        }
    }

    fn is(&self, state: State) -> bool {
        self.state.number() == i32::from(state)
    }

    fn place(&self) -> &str {
        self.hub.as_deref().unwrap_or("DPS")
    }
}

pub(super) async fn run(
    common: &GlobalArgs,
    mut args: RevokeArgs,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let client = common.client_with(Options { attempt_timeout: ATTEMPT_TIMEOUT, ..Options::default() })?;
    args.ids.sort();
    args.ids.dedup();
    for id in &args.ids {
        super::read(&client, id.as_str()).await?;
    }
    let client = client.with_deadline(common.timeout.max(TIMEOUT_MIN));
    let revoke = async |device: &DeviceId| {
        let request = v1::RevokeDeviceRequest {
            device_id: device.to_string(),
            reason: args.reason.clone(),
            validate_only: args.dry_run,
        };
        client.revoke_device(request).await
    };
    let results: Vec<_> = stream::iter(&args.ids).map(revoke).buffered(CONCURRENCY_MAX).collect().await;
    let (mut rows, mut failures) = (Vec::new(), Vec::new());
    for (device, result) in args.ids.iter().zip(results) {
        match result {
            Ok(response) => {
                rows.extend(response.places.into_iter().map(|place| Row::new(device, place, args.dry_run)))
            }
            Err(error) => failures.push(failure_of(device, error)),
        }
    }
    if !rows.is_empty() {
        screen.print_list(&COLUMNS, &rows)?;
        screen.flush()?;
    }
    for row in &rows {
        explain(row, screen);
    }
    let last = failures.pop();
    failures.iter().for_each(|failure| screen.print_diagnostic(&failure.message));
    let code = if rows.iter().any(|row| row.is(State::Open)) { EXIT_REFUSED } else { EXIT_DONE };
    last.map_or(Ok(code), Err)
}

fn failure_of(device: &DeviceId, error: Error) -> Failure {
    let failure = Failure::from(error);
    Failure { message: format!("`{device}` may not be revoked: {}", failure.message), ..failure }
}

fn explain(row: &Row, screen: &mut Screen) {
    let (device, place) = (&row.device_id, row.place());
    let next_step = if row.command.is_some() { "run this command" } else { "repeat the command to check it" };
    if row.is(State::Open) {
        screen.print_diagnostic(&format!("`{device}` may still connect through {place}; {next_step}"));
    } else if row.is(State::Unknown) {
        screen.print_diagnostic(&format!("warning: Berth cannot rule out a copy of `{device}` at {place}"));
    }
    if let Some(command) = row.command.as_ref().filter(|_| screen.format == Format::Table) {
        let stderr = screen.stderr();
        stderr.data(&format!("  {}", stderr.command(command)));
    }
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
