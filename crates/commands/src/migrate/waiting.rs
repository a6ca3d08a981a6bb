//! Samples the pending members of a migration.

use std::collections::BTreeMap;

use berth_client::{Client, Error, v1};
use berth_json::migration::{is_running, number};
use berth_json::risk::Risk;
use berth_json::standstill::is_stalled;
use berth_json::waiting::{Sample, Waiting, blocker};
use berth_ops::read;
use futures_util::{StreamExt, stream};

use crate::observations;
use crate::screen::Screen;
use crate::table::{Column, cell};

/// Maximum number of migrations that are sampled at once. Each sample can pin a snapshot.
const IN_FLIGHT: usize = 4;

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

/// What a list shows beside the phase of a running migration.
#[derive(Default)]
pub(crate) struct Marks {
    pub(crate) blocker: Option<Risk>,
    pub(crate) is_stalled: bool,
}

/// Returns the marks by migration number. Warns if the leader has not answered for all migrations in time.
pub(crate) async fn marks(client: &Client, screen: &mut Screen) -> BTreeMap<String, Marks> {
    let mut found = BTreeMap::new();
    let search = async {
        let running = read::open_migrations(client).await?.into_iter().filter(is_running);
        let checks = running.map(|migration| async move {
            let waiting = reasons(client, &migration, v1::Consistency::default()).await;
            let observed = observations::read(client, &migration.name).await;
            let marks = Marks {
                blocker: blocker(&observed, &waiting),
                is_stalled: is_stalled(&migration, &observed),
            };
            (number(&migration.name).to_owned(), marks)
        });
        let mut checks = stream::iter(checks).buffer_unordered(IN_FLIGHT);
        while let Some((no, marks)) = checks.next().await {
            found.insert(no, marks);
        }
        Ok::<_, Error>(())
    };
    if !matches!(tokio::time::timeout(observations::TIMEOUT, Box::pin(search)).await, Ok(Ok(()))) {
        screen.print_diagnostic(
            "warning: some migrations were not checked for blockers and stalls; see `berth migrate status N`",
        );
    }
    found
}
