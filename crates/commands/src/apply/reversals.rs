//! Warns if a topology file reverses what a migration has changed. An outdated file does that unnoticed.

use std::collections::BTreeMap;

use berth_client::{Client, Error, v1};
use berth_json::migration::{is_undone, number};
use v1::TopologyKind as Kind;
use v1::migration_spec::Population;

use crate::screen::Screen;

/// Never fails, because the file has already been applied.
pub(super) async fn warn(client: &Client, changes: &[v1::TopologyChange], screen: &mut Screen) {
    let warnings = find(client, changes).await.unwrap_or_else(|error| {
        vec![format!("could not check whether the file reverses a migration: {error}")]
    });
    for warning in warnings {
        screen.print_diagnostic(&format!("warning: {warning}"));
    }
}

async fn find(client: &Client, changes: &[v1::TopologyChange]) -> Result<Vec<String>, Error> {
    let suspects = Vec::from_iter(changes.iter().filter_map(|change| Some((change, suspect_field(change)?))));
    if suspects.is_empty() {
        return Ok(Vec::new());
    }
    // Each change keeps the warning of its newest migration.
    let mut warnings = BTreeMap::new();
    let mut request = v1::ListMigrationsRequest::default();
    loop {
        let page = client.migrations(request.clone()).await?;
        for migration in &page.migrations {
            for (index, (change, field)) in suspects.iter().enumerate() {
                warnings.extend(reversal(migration, change, field).map(|warning| (index, warning)));
            }
        }
        if page.next_page_token.is_empty() {
            return Ok(warnings.into_values().collect());
        }
        request.page_token = page.next_page_token;
    }
}

/// Returns the field by which a change turns a route, or opens a hub or stamp.
fn suspect_field(change: &v1::TopologyChange) -> Option<&v1::FieldChange> {
    change.fields.iter().find(|field| match (change.kind(), change.object()) {
        (v1::ChangeKind::Update, Kind::Route) => field.field == "stamp",
        (v1::ChangeKind::Update, Kind::Hub | Kind::Stamp) => {
            field.field == "state" && field.after == "ACTIVE"
        }
        _ => false,
    })
}

fn reversal(
    migration: &v1::Migration,
    change: &v1::TopologyChange,
    field: &v1::FieldChange,
) -> Option<String> {
    if is_undone(migration) {
        return None;
    }
    let no = number(&migration.name);
    let name = &change.name;
    if change.object() == Kind::Route {
        migration.turned_routes.iter().find(|route| route.key == *name && route.stamp == field.after)?;
        return Some(format!(
            "the file returns route `{name}` to stamp `{}`, from which migration {no} moved it, but no device \
             returns; to keep the move, set the route's stamp to `{}` in the file and apply it",
            field.after, field.before
        ));
    }
    let spec = migration.spec.as_ref().filter(|spec| spec.cordon_source)?;
    let Some(Population::Selector(source)) = &spec.population else { return None };
    let kind = match change.object() {
        Kind::Hub if source.hub == *name => "hub",
        Kind::Stamp if source.hub.is_empty() && source.stamp == *name => "stamp",
        _ => return None,
    };
    Some(format!(
        "the file opens {kind} `{name}`, which migration {no} closed; to keep it closed, set its state to `{}` in \
         the file and apply it",
        field.before.to_lowercase()
    ))
}
