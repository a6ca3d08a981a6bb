//! Warns if a topology file changes a state, or reverses what a migration has changed. An outdated file does that unnoticed.

use berth_client::{Client, Error, v1};
use berth_json::migration::{is_undone, number};
use v1::TopologyKind as Kind;
use v1::migration_spec::Population;

use crate::screen::Screen;

/// Never fails, because the file has already been applied.
pub(super) async fn warn(client: &Client, changes: &[v1::TopologyChange], screen: &mut Screen) {
    let suspects = Vec::from_iter(changes.iter().filter_map(|change| Some((change, suspect_field(change)?))));
    let mut warnings = Vec::from_iter(suspects.iter().map(|(change, field)| state_change(change, field)));
    if !suspects.is_empty()
        && let Err(error) = name_migrations(client, &suspects, &mut warnings).await
    {
        warnings.push(Some(format!("could not check whether the file reverses a migration: {error}")));
    }
    for warning in warnings.into_iter().flatten() {
        screen.print_diagnostic(&format!("warning: {warning}"));
    }
}

/// Gives each suspect the warning of the newest migration that it reverses.
async fn name_migrations(
    client: &Client,
    suspects: &[(&v1::TopologyChange, &v1::FieldChange)],
    warnings: &mut [Option<String>],
) -> Result<(), Error> {
    let mut request = v1::ListMigrationsRequest::default();
    loop {
        let page = client.migrations(request.clone()).await?;
        for migration in &page.migrations {
            for ((change, field), warning) in suspects.iter().zip(&mut *warnings) {
                *warning = reversal(migration, change, field).or(warning.take());
            }
        }
        if page.next_page_token.is_empty() {
            return Ok(());
        }
        request.page_token = page.next_page_token;
    }
}

/// Returns the field by which a change turns a route, or changes the state of a hub or stamp.
fn suspect_field(change: &v1::TopologyChange) -> Option<&v1::FieldChange> {
    change.fields.iter().find(|field| match (change.kind(), change.object()) {
        (v1::ChangeKind::Update, Kind::Route) => field.field == "stamp",
        (v1::ChangeKind::Update, Kind::Hub | Kind::Stamp) => field.field == "state",
        _ => false,
    })
}

fn state_change(change: &v1::TopologyChange, field: &v1::FieldChange) -> Option<String> {
    let kind = match change.object() {
        Kind::Hub => "hub",
        Kind::Stamp => "stamp",
        _ => return None,
    };
    let before = field.before.to_lowercase();
    Some(format!(
        "the file changes the state of {kind} `{}` from {before} to {}; to keep it {before}, set that state in the file and \
         apply it",
        change.name,
        field.after.to_lowercase()
    ))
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
    let spec = migration.spec.as_ref().filter(|spec| spec.cordon_source && field.after == "ACTIVE")?;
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
