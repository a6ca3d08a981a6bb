//! `berth lookup`: shows the current hub of devices.

mod past;
pub(crate) mod row;

use std::collections::BTreeMap;

use berth_client::v1::lookup_request::Device;
use berth_client::{Client, Error, v1, with_problem};
use berth_json::lookup::{Lookup, batch_rows};
use berth_json::topology::Endpoints;
use clap::Args;
use tokio::sync::mpsc;

use crate::device_list::{DeviceList, IdListArgs, Options, Purpose, Warnings};
use crate::failure::{EXIT_DONE, EXIT_NOT_FOUND, EXIT_REFUSED, Failure};
use crate::listing::Listing;
use crate::options::{GlobalArgs, ReadArgs};
use crate::screen::{Format, Screen};
use crate::table::Column;
use row::{Row, columns};

/// The server's limit of IDs per batch.
const BATCH_MAX: usize = 10_000;
/// Maximum number of batches read ahead from stdin, so that reads and lookups overlap.
const BATCHES_AHEAD: usize = 2;
/// Maximum number of concurrent lookups by registration ID, which have no batch API.
const REGISTRATIONS_IN_FLIGHT: usize = 32;

/// Flags of `berth lookup`.
#[derive(Debug, Args)]
#[command(after_help = "Exit codes: 1 if a device has no usable hub, 3 if a device is unknown.")]
pub struct LookupArgs {
    /// Device IDs
    #[arg(value_name = "ID", required_unless_present = "stdin")]
    ids: Vec<String>,
    /// Treat the IDs as registration IDs
    #[arg(long)]
    registration_id: bool,
    /// Provisioning scope of the registration IDs
    #[arg(long, requires = "registration_id")]
    scope: Option<String>,
    /// Also show the routing endpoints of each device's hub
    #[arg(long)]
    routing: bool,
    /// Show the hub in the past: at a revision, a local time such as `2026-12-01 08:00`, RFC 3339, or an age such as 2h
    #[arg(long, value_name = "POSITION", allow_hyphen_values = true, conflicts_with_all = ["registration_id", "scope", "routing", "consistency"])]
    at: Option<String>,
    #[command(flatten)]
    read: ReadArgs,
    /// Also read IDs from stdin: one per line, CSV, a hub export or JSON from `az`
    #[arg(long)]
    stdin: bool,
    #[command(flatten)]
    list: IdListArgs,
}

pub async fn run(common: &GlobalArgs, args: LookupArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let client = common.client()?;
    if let Some(at) = &args.at {
        return past::run(&client, &args, at, screen).await;
    }
    let columns = columns(args.routing);
    if let ([id], false) = (args.ids.as_slice(), args.stdin) {
        let (row, doubt) = with_problem(lookup_one(&client, &args, id, screen.format)).await;
        let doubt =
            doubt.map(|doubt| format!("; this stored status is unverified, so the device may work: {doubt}"));
        let doubt = doubt.unwrap_or_default();
        let row = row.map_err(|failure| Failure { message: failure.message + &doubt, ..failure })?;
        return print_one(&columns, &row, &doubt, screen);
    }
    if args.registration_id {
        return lookup_all(&args, &columns, screen, async |ids| {
            lookup_registrations(&client, &args, &ids).await
        })
        .await;
    }
    lookup_all(&args, &columns, screen, async |ids| lookup_batch(&client, &args, ids).await).await
}

fn print_one(columns: &[Column<Row>], row: &Row, doubt: &str, screen: &mut Screen) -> Result<u8, Failure> {
    screen.print_row(columns, row)?;
    let summary = row.summary();
    // A pipeline hides the exit code, and `jq -r .hub` would silently print `null`.
    if summary.hub.is_none() && screen.format != Format::Table {
        let (id, status) = (summary.device_id, summary.status);
        screen.print_diagnostic(&format!("no hub for device `{id}`: its status is {status}{doubt}"));
    }
    Ok(summary.exit_code())
}

/// Looks up the arguments and then stdin in batches, and prints the results incrementally.
async fn lookup_all(
    args: &LookupArgs,
    columns: &[Column<Row>],
    screen: &mut Screen,
    look_up: impl AsyncFn(Vec<String>) -> Result<Vec<Row>, Failure>,
) -> Result<u8, Failure> {
    let mut code = EXIT_DONE;
    let stderr = screen.stderr();
    let mut listing = Listing::new(columns, 0, screen);
    for ids in args.ids.chunks(BATCH_MAX) {
        let rows = look_up(ids.to_vec()).await?;
        code = worse_code(code, exit_code(&rows));
        listing.add_page(rows)?;
    }
    let warnings = Warnings::default();
    let mut batches = ids_from_stdin(args, warnings.clone());
    while let Some(batch) = batches.recv().await {
        let IdBatch { ids, bad } = batch?;
        for (line, problem) in bad {
            stderr.line(&format!("line {line}: {problem}"));
            code = worse_code(code, EXIT_REFUSED);
        }
        if !ids.is_empty() {
            let rows = look_up(ids).await?;
            code = worse_code(code, exit_code(&rows));
            listing.add_page(rows)?;
        }
    }
    listing.finish()?;
    warnings.print(&stderr);
    Ok(code)
}

async fn lookup_one(client: &Client, args: &LookupArgs, id: &str, format: Format) -> Result<Row, Failure> {
    let error = match fetch_row(client, args, id).await {
        Ok(row) => return Ok(row),
        Err(error) => error,
    };
    // Table output gets an error message. JSON output gets the same row as in a batch.
    let row =
        error.api_error().filter(|_| format != Format::Table).and_then(|error| Row::from_error(id, error));
    match row {
        Some(row) => Ok(row),
        None => Err(args.read.explain(client, error).await),
    }
}

async fn fetch_row(client: &Client, args: &LookupArgs, id: &str) -> Result<Row, Error> {
    let device = if args.registration_id {
        let scope = args.scope.clone().unwrap_or_default();
        Device::Registration(v1::RegistrationRef { registration_id: id.to_owned(), scope })
    } else {
        Device::DeviceId(id.to_owned())
    };
    let request = v1::LookupRequest {
        device: Some(device),
        consistency: Some(args.read.consistency.clone()),
        ..Default::default()
    };
    if !args.routing {
        return response_row(id, &client.lookup_request(request).await?, None);
    }
    let response = client.lookup_with_routing(request).await?;
    response_row(id, &response.lookup.unwrap_or_default(), Some(response.endpoints))
}

fn response_row(id: &str, response: &v1::LookupResponse, routing: Option<Endpoints>) -> Result<Row, Error> {
    let missing = || Error::Protocol { problem: "the lookup result is missing".to_owned() };
    Ok(Row::Single(Box::new(Lookup::from_response(id, response, routing).ok_or_else(missing)?)))
}

async fn lookup_registrations(
    client: &Client,
    args: &LookupArgs,
    ids: &[String],
) -> Result<Vec<Row>, Failure> {
    use futures_util::{StreamExt, TryStreamExt};
    let lookups = ids.iter().map(|id| async move {
        fetch_row(client, args, id).await.or_else(|error| {
            error.api_error().and_then(|error| Row::from_error(id, error)).ok_or_else(|| Failure::from(error))
        })
    });
    futures_util::stream::iter(lookups).buffered(REGISTRATIONS_IN_FLIGHT).try_collect().await
}

async fn lookup_batch(client: &Client, args: &LookupArgs, ids: Vec<String>) -> Result<Vec<Row>, Failure> {
    let requested = ids.clone();
    let request = v1::BatchLookupRequest {
        consistency: Some(args.read.consistency.clone()),
        device_ids: ids,
        ..Default::default()
    };
    let response = if args.routing {
        let response = client.batch_lookup_with_routing(request).await;
        response.map(|response| (response.lookup.unwrap_or_default(), response.routing))
    } else {
        client.batch_lookup(request).await.map(|response| (response, BTreeMap::new()))
    };
    let (response, routing) = match response {
        Ok(response) => response,
        Err(error) => return Err(args.read.explain(client, error).await),
    };
    let rows = batch_rows(requested, &response, args.routing.then_some(&routing));
    let rows = rows.ok_or_else(|| Failure::refused("invalid response: a device has no result"))?;
    Ok(rows.into_iter().map(Row::Batch).collect())
}

fn exit_code(rows: &[Row]) -> u8 {
    rows.iter().map(|row| row.summary().exit_code()).fold(EXIT_DONE, worse_code)
}

fn worse_code(a: u8, b: u8) -> u8 {
    if a == EXIT_NOT_FOUND || b == EXIT_NOT_FOUND { EXIT_NOT_FOUND } else { a.max(b) }
}

#[derive(Default)]
struct IdBatch {
    ids: Vec<String>,
    /// Line numbers and errors of invalid IDs.
    bad: Vec<(u64, String)>,
}

/// Reads batches of IDs on a separate thread. The channel is empty without `--stdin`.
fn ids_from_stdin(args: &LookupArgs, warnings: Warnings) -> mpsc::Receiver<Result<IdBatch, Failure>> {
    let (batches, receiver) = mpsc::channel(BATCHES_AHEAD);
    if args.stdin {
        let options = args.list.options(if args.registration_id {
            Purpose::RegistrationIds
        } else {
            Purpose::DeviceIds
        });
        #[expect(clippy::disallowed_methods, reason = "a simulated command has no stdin")]
        std::thread::spawn(move || {
            if let Err(error) = read_ids(options, warnings, &batches) {
                let failure = Failure::refused(format!("cannot read IDs from stdin: {error}"));
                let _ = batches.blocking_send(Err(failure));
            }
        });
    }
    receiver
}

fn read_ids(
    options: Options,
    warnings: Warnings,
    batches: &mpsc::Sender<Result<IdBatch, Failure>>,
) -> std::io::Result<()> {
    let mut list = DeviceList::open(Box::new(std::io::stdin()), options, warnings)?;
    let mut batch = IdBatch::default();
    while let Some((line, id)) = list.next_id()? {
        match id {
            Ok(id) => batch.ids.push(id),
            Err(problem) => batch.bad.push((line, problem)),
        }
        let is_full = batch.ids.len() + batch.bad.len() == BATCH_MAX;
        if is_full && batches.blocking_send(Ok(std::mem::take(&mut batch))).is_err() {
            return Ok(());
        }
    }
    // A closed channel means that the command has already failed.
    let _ = batches.blocking_send(Ok(batch));
    Ok(())
}
