//! Samples the pending members of a migration.

use berth_client::{Client, v1};
use berth_json::waiting::{Sample, Waiting};

use crate::table::{Column, cell};

pub(super) const COLUMNS: [Column<Waiting>; 3] = [
    Column::new("SAMPLED", |group| cell(&group.members)),
    Column::new("EXAMPLE", |group| cell(&group.example)),
    Column::new("WAITING BECAUSE", |group| cell(&group.reason)),
];

/// Returns one row for each reason, the most frequent first. If members cannot be listed, the result is empty.
pub(super) async fn reasons(
    client: &Client,
    migration: &v1::Migration,
    consistency: v1::Consistency,
) -> Vec<Waiting> {
    let Some((mut sample, request)) = Sample::start(migration, Some(consistency)) else { return Vec::new() };
    let mut pages = client.members(request);
    while let Ok(Some(page)) = pages.next().await
        && sample.add(&page)
    {}
    sample.finish()
}
