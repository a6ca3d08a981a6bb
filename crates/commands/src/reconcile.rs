//! `berth reconcile`: finds and resolves differences between the directory and Azure.

mod budget;
mod resolve;
mod sweep;

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::Duration;

use berth_client::{Client, Error, v1};
use berth_core::counted;
use berth_core::reachability::Diagnosis;
use berth_core::reconcile::DPS_LAG_MS;
use berth_core::risk::RiskKind;
use berth_json::names::words;
use berth_json::reconcile::{AzureBudget, Drift, Reconciled};
use clap::{Args, Subcommand};
use serde_json::json;

use self::budget::wait_for_budget;
use crate::failure::{EXIT_DONE, EXIT_REFUSED, EXIT_UNAVAILABLE, Failure};
use crate::options::GlobalArgs;
use crate::screen::{Format, Screen};
use crate::table::{Cell, Column, cell};
use crate::{observations, parse};

/// Maximum number of rows per page.
const PAGE_SIZE: u32 = 1_000;

/// Rows of each drift class that a terminal shows.
const CLASS_ROWS_MAX: usize = 10;

/// Flags of `berth reconcile`.
#[derive(Debug, Args)]
pub struct ReconcileArgs {
    #[command(subcommand)]
    command: ReconcileCommand,
}

#[derive(Debug, Subcommand)]
enum ReconcileCommand {
    /// Compare one device with Azure, and say whether calls can reach it
    #[command(after_help = "\
Exit codes: 1 if Azure differs, has no hub for the device or cannot be queried, 3 if the device is unknown
to both Berth and Azure.")]
    Device(DeviceArgs),
    /// Compare all devices with Azure, leaving part of the quota for reports
    Sweep(sweep::SweepArgs),
    /// List devices whose mapping differs from Azure
    #[command(
        after_help = "Exit codes: 4 if the list is empty, and this leader could read Azure but has not swept yet."
    )]
    Drift(DriftArgs),
    /// Resolve the drift of a device, a class or a migration
    Resolve(resolve::ResolveArgs),
    /// Show the budgets for Azure API calls
    Budget(BudgetArgs),
    /// End the hold on Azure writes after a restore, without waiting for a sweep
    #[command(after_help = "\
Until a sweep completes, the directory lacks the moves since the backup. Migrations, the allocation hook and
scopes with `--repair enforce` can then send devices back to their former hubs.")]
    Resume(ResumeArgs),
}

#[derive(Debug, Args)]
struct ResumeArgs {
    /// Reason to write to the leader's log
    #[arg(long)]
    reason: Option<String>,
}

#[derive(Debug, Args)]
struct DeviceArgs {
    /// Device ID
    id: String,
}

#[derive(Debug, Args)]
struct DriftArgs {
    /// Only this drift class, such as pending or wrong-hub
    #[arg(long, value_parser = parse::drift)]
    class: Option<v1::DriftClass>,
    /// Only devices in this scope
    #[arg(long)]
    scope: Option<String>,
    /// Maximum number of devices to list; 0 lists all
    #[arg(long, default_value_t = 0)]
    limit: u64,
}

#[derive(Debug, Args)]
struct BudgetArgs {
    /// Only this scope
    #[arg(long, conflicts_with = "hub")]
    scope: Option<String>,
    /// Only this hub
    #[arg(long)]
    hub: Option<String>,
}

/// A device that has registered during the first wait needs a second one.
const PROOF_WAITS_MAX: usize = 2;

const DEVICE_COLUMNS: [Column<Reconciled>; 7] = [
    Column::new("DEVICE", |result| cell(&result.device_id)),
    Column::new("FINDING", |result| Some(words(result.finding))),
    Column::new("HUB", |result| cell(&result.mapping.as_ref()?.hub)),
    Column::new("STATUS", |result| cell(&result.mapping.as_ref()?.status)),
    Column::new("EPOCH", |result| cell(&result.mapping.as_ref()?.epoch)),
    Column::new("DRIFT", |result| {
        let is_pending = |drift: &Drift| drift.class.number() == v1::DriftClass::Pending as i32;
        let describe = |drift: &Drift| match azure_hub(drift) {
            Some(hub) if drift.second_identity || is_pending(drift) => {
                format!("{} ({hub})", drift.class.as_str())
            }
            _ => drift.class.as_str().to_owned(),
        };
        cell(&Vec::from_iter(result.drift.iter().chain(&result.others).map(describe)))
    }),
    Column::new("PROBLEM", |result| cell(&result.problem).or_else(|| cell(negative_cause(result)?))),
];

const DRIFT_COLUMNS: [Column<Drift>; 8] = [
    Column::new("DEVICE", |drift| cell(&drift.device_id)),
    Column::new("CLASS", |drift| cell(&drift.class)),
    Column::new("BERTH HUB", |drift| cell(&drift.ours.hub)),
    Column::new("BERTH STATUS", |drift| cell(&drift.ours.status)),
    Column::new("AZURE HUB", azure_hub),
    Column::new("AZURE STATUS", |drift| cell(&drift.theirs.status)),
    Column::new("SINCE", |drift| cell(&drift.since)),
    Column::new("SCOPE", |drift| cell(&drift.scope)),
];

const BUDGET_COLUMNS: [Column<AzureBudget>; 7] = [
    Column::new("KIND", |budget| cell(&budget.kind)),
    Column::new("NAME", |budget| cell(&budget.name)),
    Column::new("SHARE %", |budget| cell(&budget.share_percent)),
    Column::new("PER MINUTE", |budget| cell(&budget.per_minute)),
    Column::new("REMAINING", |budget| cell(&budget.left)),
    Column::new("THROTTLED UNTIL", |budget| cell(&budget.closed_until)),
    Column::new("READ-THROUGH", |budget| cell(&budget.read_through_per_minute)),
];

/// Returns the reason why Azure has no usable hub for the device.
fn negative_cause(result: &Reconciled) -> Option<&'static str> {
    Some(match v1::NegativeKind::try_from(result.negative?.number()).ok()? {
        v1::NegativeKind::Unspecified => return None,
        v1::NegativeKind::Unknown => "Azure does not know the device",
        v1::NegativeKind::Unassigned => "the device has never registered, or its identity was deleted",
        v1::NegativeKind::Enrolling => "DPS is still assigning a hub",
        v1::NegativeKind::Disabled => "the device is disabled in Azure",
        v1::NegativeKind::Failed => "the registration failed",
        v1::NegativeKind::Missing => "the hub has no identity for the device",
    })
}

fn azure_hub(drift: &Drift) -> Cell {
    drift
        .theirs
        .hub
        .as_ref()
        .map(|hub| if drift.second_identity { format!("also on {hub}") } else { hub.clone() })
}

pub async fn run(common: &GlobalArgs, args: ReconcileArgs, screen: &mut Screen) -> Result<u8, Failure> {
    match args.command {
        ReconcileCommand::Device(args) => device(common, args, screen).await,
        ReconcileCommand::Sweep(args) => sweep::run(common, args, screen).await,
        ReconcileCommand::Drift(args) => drift(common, args, screen).await,
        ReconcileCommand::Resolve(args) => resolve::run(common, args, screen).await,
        ReconcileCommand::Budget(args) => budget(common, args, screen).await,
        ReconcileCommand::Resume(args) => resume(common, args, screen).await,
    }
}

async fn resume(common: &GlobalArgs, args: ResumeArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let request = v1::ResumeAzureWritesRequest { reason: args.reason.unwrap_or_default() };
    let was_on_hold = common.client()?.resume_azure_writes(request).await?.was_on_hold;
    let text = match was_on_hold {
        true => "Writes to Azure and the allocation hook resumed.",
        false => "Writes to Azure are not on hold.",
    };
    screen.print_result(text, &json!({ "was_on_hold": was_on_hold }))?;
    Ok(EXIT_DONE)
}

async fn device(common: &GlobalArgs, args: DeviceArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let client = common.client()?;
    let mut response = compare(&client, &args.id, screen).await?;
    for _ in 0..PROOF_WAITS_MAX {
        let Some(wait) = time_until_proof(&response) else { break };
        screen.print_note(
            "The hub lacks the device. Waiting for a second reading, because DPS can show a move late.",
        );
        tokio::time::sleep(wait).await;
        response = compare(&client, &args.id, screen).await?;
    }
    let document =
        Reconciled::new(&args.id, &response, observations::explain(&client, &args.id).await.as_ref());
    if let Some(diagnosis) = &document.diagnosis {
        screen.print_text(&format!("{}: {}.", args.id, diagnosis.summary))?;
        screen.print_text(&format!("What to do: {}.", diagnosis.next_step))?;
    }
    screen.print_row(&DEVICE_COLUMNS, &document)?;
    print_advice(&document.others, screen)?;
    let has_hub = response.mapping.is_some_and(|mapping| mapping.status() == v1::MappingStatus::Assigned);
    Ok(match v1::ReportFinding::try_from(response.finding).unwrap_or_default() {
        v1::ReportFinding::Drift | v1::ReportFinding::Negative | v1::ReportFinding::NotVerified => {
            EXIT_REFUSED
        }
        _ if has_hub => EXIT_DONE,
        _ => EXIT_REFUSED,
    })
}

async fn compare(
    client: &Client,
    id: &str,
    screen: &mut Screen,
) -> Result<v1::ReconcileDeviceResponse, Error> {
    let call = async || {
        client
            .reconcile_device(v1::ReconcileDeviceRequest { device_id: id.to_owned(), ..Default::default() })
            .await
    };
    let refusal_delay = |result: &Result<v1::ReconcileDeviceResponse, Error>| {
        let refusal = result.as_ref().ok().filter(|response| response.budget_spent)?;
        Duration::try_from(refusal.again_after.unwrap_or_default()).ok()
    };
    wait_for_budget(id, call, refusal_delay, screen).await
}

/// Returns the time after which a second reading can retire the device, or show that it has moved.
fn time_until_proof(response: &v1::ReconcileDeviceResponse) -> Option<Duration> {
    let is_undecided = response.negative() == v1::NegativeKind::Missing && response.drift.is_none();
    let wait = Duration::try_from(response.again_after?).ok()?;
    (is_undecided && wait <= 2 * Duration::from_millis(DPS_LAG_MS)).then_some(wait)
}

async fn drift(common: &GlobalArgs, args: DriftArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let (client, limit) = (common.client()?, if args.limit == 0 { u64::MAX } else { args.limit });
    let mut request = v1::ListDriftRequest {
        class: args.class.unwrap_or_default().into(),
        scope: args.scope.unwrap_or_default(),
        ..Default::default()
    };
    let mut rows = Vec::new();
    loop {
        let remaining = limit - rows.len() as u64;
        request.page_size = u32::try_from(remaining).unwrap_or(PAGE_SIZE).min(PAGE_SIZE);
        let page = client.list_drift(request.clone()).await?;
        rows.extend(page.drifts.iter().map(Drift::new));
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() || rows.len() as u64 >= limit {
            if page.dropped > 0 {
                let dropped = counted(page.dropped, "record");
                screen.print_diagnostic(&format!("warning: the drift list overflowed and dropped {dropped}"));
            }
            let is_for_person = screen.format == Format::Table && std::io::stdout().is_terminal();
            let notes = if is_for_person && args.class.is_none() && args.limit == 0 {
                shorten(&mut rows)
            } else {
                Vec::new()
            };
            screen.print_list(&DRIFT_COLUMNS, &rows)?;
            print_advice(&rows, screen)?;
            explain_other_ids(&client, &rows, screen).await;
            notes.iter().try_for_each(|note| screen.print_text(note))?;
            screen.flush()?;
            if rows.is_empty() && screen.format == Format::Table {
                let filter =
                    if request.class != 0 || !request.scope.is_empty() { " for this filter" } else { "" };
                screen.print_note(&format!(
                    "No drift is recorded{filter}. `berth reconcile sweep` compares all devices with Azure."
                ));
            }
            return Ok(print_warnings(&client, !rows.is_empty(), screen).await);
        }
    }
}

/// Says what the drift list may lack. A table with entries also gets the findings that explain them. Returns the exit code.
async fn print_warnings(client: &berth_client::Client, has_drift: bool, screen: &mut Screen) -> u8 {
    let observed = observations::read(client, "").await;
    for finding in &observed.findings {
        if finding.is(RiskKind::SweepGap) || (has_drift && screen.format == Format::Table) {
            screen.print_diagnostic(&format!("warning: {}", finding.text));
        }
    }
    if !has_drift && observed.header.is_some() && observed.last_sweep.is_none() {
        screen.print_diagnostic(
            "warning: this leader has not swept yet, so drift may be missing until `berth reconcile sweep` has run",
        );
        if observed.reads_azure {
            return EXIT_UNAVAILABLE;
        }
    }
    EXIT_DONE
}

/// Explains the first entries whose registrations name other devices. A record of the list has no field for that ID.
async fn explain_other_ids(client: &berth_client::Client, rows: &[Drift], screen: &mut Screen) {
    let first_of = |class: v1::DriftClass| {
        let rows = rows.iter().filter(move |drift| drift.class.number() == class as i32);
        rows.filter(|drift| !drift.second_identity && drift.ours.status.is_some()).take(CLASS_ROWS_MAX)
    };
    for Drift { device_id, .. } in
        first_of(v1::DriftClass::Duplicate).chain(first_of(v1::DriftClass::Missing))
    {
        if let Some(diagnosis) = observations::explain(client, device_id).await
            && diagnosis.kind == Diagnosis::OTHER_ID
        {
            screen.print_diagnostic(&format!("{device_id}: {}; {}", diagnosis.summary, diagnosis.next_step));
        }
    }
}

/// Keeps the first rows of each class, and any row with advice. Returns a line for each class that has more.
fn shorten(rows: &mut Vec<Drift>) -> Vec<String> {
    let mut counts = BTreeMap::<_, usize>::new();
    rows.retain(|drift| {
        let count = counts.entry(drift.class.as_str()).or_default();
        *count += 1;
        *count <= CLASS_ROWS_MAX || drift.advice.is_some()
    });
    counts.retain(|_, count| *count > CLASS_ROWS_MAX);
    let note = |(class, count): (&str, usize)| {
        format!(
            "{class} has {count} entries; list them with `berth reconcile drift --class {}`",
            class.to_lowercase().replace('_', "-")
        )
    };
    counts.into_iter().map(note).collect()
}

/// Prints the advice that does not fit in a table.
fn print_advice(drifts: &[Drift], screen: &mut Screen) -> Result<(), Failure> {
    for advice in drifts.iter().filter_map(|drift| drift.advice.as_ref()) {
        screen.print_text(&format!("Warning: {advice}"))?;
    }
    Ok(())
}

async fn budget(common: &GlobalArgs, args: BudgetArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let client = common.client()?;
    let mut request = v1::GetBudgetRequest {
        scope: args.scope.unwrap_or_default(),
        hub: args.hub.unwrap_or_default(),
        page_size: PAGE_SIZE,
        ..Default::default()
    };
    let mut rows = Vec::new();
    loop {
        let page = client.budget(request.clone()).await?;
        rows.extend(page.budgets.iter().map(AzureBudget::new));
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            screen.print_list(&BUDGET_COLUMNS, &rows)?;
            return Ok(EXIT_DONE);
        }
    }
}
