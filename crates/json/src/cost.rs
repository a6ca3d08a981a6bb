//! Cost reports.

use berth_proto::v1;

use crate::common::Header;
use crate::format::{amount, each, text};
use crate::names::Name;

documents! {
    /// Monthly cost by stamp, hub or label.
    CostReport(response: &v1::GetCostResponse) {
        by: String = response.by.clone(),
        rows: Vec<CostRow> = each(&response.rows, CostRow::new),
        /// One row for each currency.
        totals: Vec<CostRow> = each(&response.totals, CostRow::new),
        unpriced_stamps: Vec<String> = response.unpriced_stamps.clone(),
        header: Option<Header> = Header::of(&response.header),
    }

    /// Amounts are decimal strings.
    CostRow(row: &v1::CostRow) {
        kind: Name<v1::CostRowKind> = Name::new(row.kind),
        name: Option<String> = row.name.clone(),
        currency: Option<String> = text(&row.currency),
        devices: u64 = row.devices,
        fixed_per_month: String = amount(row.fixed_micros_per_month),
        variable_per_month: String = amount(row.variable_micros_per_month),
        total_per_month: String = amount(row.total_micros_per_month),
        per_device_month: Option<String> = row.total_micros_per_month.checked_div(row.devices).map(amount),
    }
}
