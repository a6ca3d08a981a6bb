//! `berth lookup`: which hub devices are on now.

use berth_client::{ApiError, Client, v1};
use clap::Args;
use serde_json::Value;
use tokio::sync::mpsc;

use crate::device_list::{DeviceList, IdListArgs, Options, Purpose, Warnings};
use crate::failure::{EXIT_DONE, EXIT_NOT_FOUND, EXIT_REFUSED, Failure};
use crate::listing::Listing;
use crate::options::{Common, ReadArgs};
use crate::present;
use crate::screen::{Column, Format, Screen};

/// IDs of one batch: what a server takes at most.
const BATCH_MAX: usize = 10_000;
/// Batches read ahead from stdin, so that reading and asking overlap.
const BATCHES_AHEAD: usize = 2;
/// Lookups by registration ID at the same time: they have no batch.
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
    #[command(flatten)]
    read: ReadArgs,
    /// Also read IDs from stdin: one per line, CSV, a hub export or JSON from `az`
    #[arg(long)]
    stdin: bool,
    #[command(flatten)]
    list: IdListArgs,
}

const COLUMNS: [Column; 10] = [
    Column("DEVICE", "/device_id"),
    Column("HUB", "/hub"),
    Column("STAMP", "/stamp"),
    Column("STATUS", "/status"),
    Column("EPOCH", "/epoch"),
    Column("REVISION", "/revision"),
    Column("MIGRATION", "/move/migration"),
    Column("MOVES FROM", "/move/from"),
    Column("MOVES TO", "/move/to"),
    Column("MOVE", "/move/phase"),
];

pub async fn run(common: &Common, args: LookupArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let client = common.client()?;
    if let ([id], false) = (args.ids.as_slice(), args.stdin) {
        let row = one(&client, &args, id, screen.format).await?;
        if screen.format == Format::Table {
            let rows = std::slice::from_ref(&row);
            screen.list(present::with_moves(&COLUMNS, rows), rows)?;
        } else {
            screen.one(&row)?;
            // A pipeline hides the exit code, and `jq -r .hub` would silently print `null`.
            if let (Value::Null, Some(status)) = (&row["hub"], row["status"].as_str()) {
                screen.complain(&format!("no hub for device `{id}`: its status is {status}"));
            }
        }
        return Ok(verdict(std::slice::from_ref(&row)));
    }
    if args.registration_id {
        return all(&args, screen, async |ids| registrations(&client, &args, &ids).await).await;
    }
    all(&args, screen, async |ids| batch(&client, &args, ids).await).await
}

/// Looks all up, batch by batch, and prints them as they come.
async fn all(
    args: &LookupArgs,
    screen: &mut Screen,
    look_up: impl AsyncFn(Vec<String>) -> Result<Vec<Value>, Failure>,
) -> Result<u8, Failure> {
    let mut code = EXIT_DONE;
    let remarks = screen.remarks();
    let mut listing = Listing::new(&COLUMNS, 0, screen);
    for ids in args.ids.chunks(BATCH_MAX) {
        let rows = look_up(ids.to_vec()).await?;
        code = worse(code, verdict(&rows));
        listing.put(&rows, Value::clone)?;
    }
    let warnings = Warnings::default();
    let mut more = ids_from_stdin(args, warnings.clone());
    while let Some(read) = more.recv().await {
        let Read { ids, bad } = read?;
        for (line, problem) in bad {
            remarks.line(&format!("line {line}: {problem}"));
            code = worse(code, EXIT_REFUSED);
        }
        if !ids.is_empty() {
            let rows = look_up(ids).await?;
            code = worse(code, verdict(&rows));
            listing.put(&rows, Value::clone)?;
        }
    }
    listing.end()?;
    warnings.print(&remarks);
    Ok(code)
}

async fn one(client: &Client, args: &LookupArgs, id: &str, format: Format) -> Result<Value, Failure> {
    let consistency = Some(args.read.consistency.clone());
    let answer = if args.registration_id {
        client.lookup_registration(id, args.scope.as_deref().unwrap_or_default(), consistency).await
    } else {
        client.lookup(id, consistency).await
    };
    let error = match answer {
        Ok(answer) => return row_of(id, &answer),
        Err(error) => error,
    };
    // People read a sentence, programs the same value as where several are looked up.
    let row = error.api_error().filter(|_| format != Format::Table).and_then(|told| row_of_refusal(id, told));
    match row {
        Some(row) => Ok(row),
        None => Err(args.read.explain(client, error).await),
    }
}

fn row_of(id: &str, answer: &v1::LookupResponse) -> Result<Value, Failure> {
    let mut row = match &answer.result {
        Some(v1::lookup_response::Result::Found(found)) => present::found(id, found),
        Some(v1::lookup_response::Result::Negative(negative)) => present::negative(id, negative),
        None => return Err(Failure::refused("the answer has neither a hub nor a reason for none")),
    };
    row["header"] = present::header(answer.header.as_ref());
    Ok(row)
}

async fn registrations(client: &Client, args: &LookupArgs, ids: &[String]) -> Result<Vec<Value>, Failure> {
    use futures_util::{StreamExt, TryStreamExt};
    let scope = args.scope.as_deref().unwrap_or_default();
    let lookups = ids.iter().map(|id| async move {
        let consistency = Some(args.read.consistency.clone());
        match client.lookup_registration(id, scope, consistency).await {
            Ok(answer) => row_of(id, &answer),
            Err(error) => match error.api_error().and_then(|told| row_of_refusal(id, told)) {
                Some(row) => Ok(row),
                None => Err(error.into()),
            },
        }
    });
    futures_util::stream::iter(lookups).buffered(REGISTRATIONS_IN_FLIGHT).try_collect().await
}

/// What is refused of one registration alone: the others have their answers all the same.
fn row_of_refusal(id: &str, told: &ApiError) -> Option<Value> {
    let negative = |kind: v1::NegativeKind, epoch| v1::Negative {
        kind: kind.into(),
        confirmed: true,
        epoch,
        ..v1::Negative::default()
    };
    match told {
        ApiError::RegistrationUnknown { .. } => {
            Some(present::negative(id, &negative(v1::NegativeKind::Unknown, 0)))
        }
        ApiError::NoHub { kind, epoch, .. } => Some(present::negative(id, &negative(*kind, *epoch))),
        ApiError::RegistrationAmbiguous { .. } => Some(serde_json::json!({
            "device_id": id,
            "hub": null,
            "status": "AMBIGUOUS",
            "problem": told.to_string(),
        })),
        _ => None,
    }
}

async fn batch(client: &Client, args: &LookupArgs, ids: Vec<String>) -> Result<Vec<Value>, Failure> {
    let asked = ids.clone();
    let request = v1::BatchLookupRequest {
        consistency: Some(args.read.consistency.clone()),
        device_ids: ids,
        ..Default::default()
    };
    let answer = match client.batch_lookup(request).await {
        Ok(answer) => answer,
        Err(error) => return Err(args.read.explain(client, error).await),
    };
    let mut negatives = answer.negatives.iter().map(|n| (n.index as usize, n.negative)).peekable();
    let mut rows = Vec::with_capacity(asked.len());
    for (at, id) in asked.iter().enumerate() {
        let number = answer.hub_numbers.get(at).copied().unwrap_or(0) as usize;
        let hub = number.checked_sub(1).and_then(|at| answer.hubs.get(at));
        let move_number = answer.move_numbers.get(at).copied().unwrap_or(0) as usize;
        let told = move_number.checked_sub(1).and_then(|at| answer.moves.get(at));
        let negative = negatives.next_if(|(index, _)| *index == at).and_then(|(_, negative)| negative);
        rows.push(match (hub, negative) {
            (Some(hub), _) => serde_json::json!({
                "device_id": id,
                "hub": hub.hub,
                "stamp": hub.stamp,
                "status": "ASSIGNED",
                "epoch": answer.epochs.get(at),
                "revision": answer.revisions.get(at),
                "hub_state": present::accept_state(hub.state),
                "move": told.map(present::move_of),
            }),
            (None, Some(negative)) => present::negative(id, &negative),
            (None, None) => {
                return Err(Failure::refused(format!("the answer says nothing of device `{id}`")));
            }
        });
    }
    Ok(rows)
}

/// The exit code that these rows deserve.
fn verdict(rows: &[Value]) -> u8 {
    let code = |row: &Value| match (&row["hub"], row["status"].as_str()) {
        (Value::Null, Some("UNKNOWN")) => EXIT_NOT_FOUND,
        (Value::Null, _) => EXIT_REFUSED,
        _ => EXIT_DONE,
    };
    rows.iter().map(code).fold(EXIT_DONE, worse)
}

fn worse(a: u8, b: u8) -> u8 {
    if a == EXIT_NOT_FOUND || b == EXIT_NOT_FOUND { EXIT_NOT_FOUND } else { a.max(b) }
}

/// Some lines of stdin.
#[derive(Default)]
struct Read {
    ids: Vec<String>,
    /// Lines that have no legal ID, and why.
    bad: Vec<(u64, String)>,
}

/// IDs from stdin in batches, read on a thread of their own; nothing where they are not asked for.
fn ids_from_stdin(args: &LookupArgs, warnings: Warnings) -> mpsc::Receiver<Result<Read, Failure>> {
    let (batches, receiver) = mpsc::channel(BATCHES_AHEAD);
    if args.stdin {
        let options = args.list.options(if args.registration_id {
            Purpose::RegistrationIds
        } else {
            Purpose::DeviceIds
        });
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
    batches: &mpsc::Sender<Result<Read, Failure>>,
) -> std::io::Result<()> {
    let mut list = DeviceList::open(Box::new(std::io::stdin()), options, warnings)?;
    let mut read = Read::default();
    while let Some((line, id)) = list.next_id()? {
        match id {
            Ok(id) => read.ids.push(id),
            Err(problem) => read.bad.push((line, problem)),
        }
        let is_full = read.ids.len() + read.bad.len() == BATCH_MAX;
        if is_full && batches.blocking_send(Ok(std::mem::take(&mut read))).is_err() {
            return Ok(());
        }
    }
    // Where nobody takes the last batch the command has failed already.
    let _ = batches.blocking_send(Ok(read));
    Ok(())
}
