//! `berth cost`: the monthly cost by stamp, hub or device label.

use std::io::{self, Write};

use berth_client::v1::{self, CostRowKind};
use berth_json::cost::{CostReport, CostRow};
use clap::{Args, ValueEnum};

use crate::failure::{EXIT_DONE, Failure};
use crate::options::{GlobalArgs, ReadArgs};
use crate::screen::{Format, Screen};
use crate::table::{Column, cell};

/// Flags of `berth cost`.
#[derive(Debug, Args)]
#[command(
    after_help = "The devices of a stamp share its fixed cost equally. Currencies are never added together."
)]
pub struct CostArgs {
    /// Group by stamp, hub, or label:KEY for a device label
    #[arg(long, value_name = "GROUPING", default_value = "stamp")]
    by: String,
    /// Report format; overrides --output
    #[arg(long)]
    format: Option<CostFormat>,
    #[command(flatten)]
    read: ReadArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum CostFormat {
    Table,
    Json,
    Csv,
}

const CSV_HEADER: [&str; 8] = [
    "name",
    "kind",
    "currency",
    "devices",
    "fixed_per_month",
    "variable_per_month",
    "total_per_month",
    "per_device_month",
];

pub async fn run(common: &GlobalArgs, args: CostArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let client = common.client()?;
    let request = v1::GetCostRequest { by: args.by, consistency: Some(args.read.consistency.clone()) };
    let response = match client.get_cost(request).await {
        Ok(response) => response,
        Err(error) => return Err(args.read.explain(&client, error).await),
    };
    print_warnings(&response, screen);
    screen.format = match args.format {
        Some(CostFormat::Table) => Format::Table,
        Some(CostFormat::Json) => Format::Json,
        Some(CostFormat::Csv) | None => screen.format,
    };
    match (args.format, screen.format) {
        (Some(CostFormat::Csv), _) => screen.stdout().write_all(&to_csv(&response)?)?,
        (_, Format::Table) => print_table(&response, screen)?,
        _ => screen.print_object(&CostReport::new(&response))?,
    }
    Ok(EXIT_DONE)
}

/// Converts a report to CSV. It omits the totals, so that a spreadsheet can sum the columns.
fn to_csv(response: &v1::GetCostResponse) -> io::Result<Vec<u8>> {
    // Some spreadsheets also split unquoted text at `;`.
    let mut writer =
        csv::WriterBuilder::new().quote_style(csv::QuoteStyle::NonNumeric).from_writer(Vec::new());
    writer.write_record(CSV_HEADER)?;
    for row in response.rows.iter().map(CostRow::new) {
        writer.write_record([
            row.name.as_deref().map(spreadsheet_text).unwrap_or_default(),
            row.kind.to_string(),
            row.currency.unwrap_or_default(),
            row.devices.to_string(),
            row.fixed_per_month,
            row.variable_per_month,
            row.total_per_month,
            row.per_device_month.unwrap_or_default(),
        ])?;
    }
    writer.into_inner().map_err(csv::IntoInnerError::into_error)
}

/// Puts `'` before text that a spreadsheet could read as a formula, number or boolean.
fn spreadsheet_text(text: &str) -> String {
    let is_boolean = ["true", "false"].iter().any(|word| text.eq_ignore_ascii_case(word));
    let mut months = "jan feb mar apr may jun jul aug sep oct nov dec".split(' ');
    let is_date = text.ends_with(|c: char| c.is_ascii_digit())
        && months.any(|month| text.to_ascii_lowercase().starts_with(month));
    if is_boolean || is_date || text.starts_with(|c: char| !c.is_alphabetic()) {
        format!("'{text}")
    } else {
        text.to_owned()
    }
}

fn print_warnings(response: &v1::GetCostResponse, screen: &mut Screen) {
    if let [first, others @ ..] = response.unpriced_stamps.as_slice() {
        let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
        screen.print_diagnostic(&format!(
            "warning: no cost is set for stamp `{first}`{more}; add `cost` to the topology file and run `berth apply`"
        ));
    }
    if let Some(key) = response.by.strip_prefix("label:")
        && response.rows.iter().all(|row| row.name.is_none())
    {
        screen.print_diagnostic(&format!("warning: no device on a hub has the label `{key}`"));
    }
}

fn print_table(response: &v1::GetCostResponse, screen: &mut Screen) -> io::Result<()> {
    let heading = match response.by.as_str() {
        "stamp" => "STAMP",
        "hub" => "HUB",
        _ => "LABEL VALUE",
    };
    let columns: [Column<CostRow>; 7] = [
        Column::new(heading, |row| cell(&row.name)),
        Column::new("DEVICES", |row| cell(&row.devices)),
        Column::new("CURRENCY", |row| cell(&row.currency)),
        Column::new("FIXED", |row| cell(&row.fixed_per_month)),
        Column::new("VARIABLE", |row| cell(&row.variable_per_month)),
        Column::new("PER MONTH", |row| cell(&row.total_per_month)),
        Column::new("PER DEVICE", |row| cell(&row.per_device_month)),
    ];
    let mut rows: Vec<_> = response.rows.iter().chain(&response.totals).collect();
    // The sort is stable, so each total follows its rows.
    rows.sort_by_key(|&row| &row.currency);
    let mut rows: Vec<_> = rows.into_iter().map(table_row).collect();
    align_decimals(&mut rows, |row| Some(&mut row.fixed_per_month));
    align_decimals(&mut rows, |row| Some(&mut row.variable_per_month));
    align_decimals(&mut rows, |row| Some(&mut row.total_per_month));
    align_decimals(&mut rows, |row| row.per_device_month.as_mut());
    screen.print_table(&columns, &rows)
}

fn table_row(row: &v1::CostRow) -> CostRow {
    let name = match row.kind() {
        CostRowKind::Unlabeled => "(no label)",
        CostRowKind::Idle => "(empty stamps)",
        CostRowKind::Total => "(total)",
        CostRowKind::Group | CostRowKind::Unspecified => row.name(),
    };
    CostRow { name: Some(name.to_owned()), ..CostRow::new(row) }
}

/// Pads the amounts of a column to the same number of digits. Rounding would keep them from adding up.
fn align_decimals(rows: &mut [CostRow], column: fn(&mut CostRow) -> Option<&mut String>) {
    fn split(amount: &str) -> (&str, &str) {
        amount.split_once('.').unwrap_or((amount, ""))
    }
    let amounts: Vec<_> = rows.iter_mut().filter_map(column).collect();
    let (left, right) = amounts
        .iter()
        .map(|amount| split(amount))
        .fold((1, 2), |(left, right), (whole, fraction)| (whole.len().max(left), fraction.len().max(right)));
    for amount in amounts {
        let (whole, fraction) = split(amount);
        *amount = format!("{whole:>left$}.{fraction:0<right$}");
    }
}
