//! Refuses a topology file that reverses what a migration has changed. An outdated file would do that unnoticed.

use berth_client::{Client, v1};
use berth_io::shell;
use berth_json::migration::{is_undone, number};
use berth_ops::read;
use v1::TopologyKind as Kind;
use v1::migration_spec::Population;

use crate::failure::Failure;
use crate::screen::Screen;

/// Returns false if the file has no route and no state.
pub(super) fn is_possible(desired: &v1::DesiredTopology) -> bool {
    let has_state = desired.hubs.iter().any(|hub| hub.state.is_some())
        || desired.stamps.iter().any(|stamp| stamp.state.is_some());
    has_state || !desired.routes.is_empty()
}

/// Fails if a change of a dry run reverses a migration. It names the newest migration for each change.
pub(super) async fn refuse(client: &Client, changes: &[v1::TopologyChange]) -> Result<(), Failure> {
    let suspects = Vec::from_iter(changes.iter().filter_map(|change| Some((change, suspect_field(change)?))));
    if suspects.is_empty() {
        return Ok(());
    }
    let migrations = read::migrations(client, v1::ListMigrationsRequest::default()).await?;
    let reversals = Vec::from_iter(suspects.into_iter().filter_map(|(change, field)| {
        migrations.iter().rev().find_map(|migration| reversal(migration, change, field))
    }));
    if reversals.is_empty() {
        return Ok(());
    }
    Err(Failure::refused(format!("nothing was applied. {}", reversals.join(". "))))
}

pub(super) fn warn_of_states(changes: &[v1::TopologyChange], screen: &mut Screen) {
    for warning in changes.iter().filter_map(|change| state_change(change, suspect_field(change)?)) {
        screen.print_diagnostic(&format!("warning: {warning}"));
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
            "The file returns route `{name}` to stamp `{}`, from which migration {no} moved it; set the route's stamp to \
             `{}` in the file, or if its devices have returned, first run `berth route update --stamp {} {}`",
            field.after,
            field.before,
            shell::operand(&field.after),
            shell::operand(name)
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
        "The file opens {kind} `{name}`, which migration {no} closed; set its state to `{}` in the file, or first run \
         `berth {kind} uncordon {}`",
        field.before.to_lowercase(),
        shell::operand(name)
    ))
}
