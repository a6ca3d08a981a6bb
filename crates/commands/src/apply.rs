//! `berth apply`: applies a topology file in one revision, or in parts if it is too large.

mod dropped;
mod parts;
mod reversals;

use std::collections::BTreeSet;
use std::path::PathBuf;

use berth_client::{Client, v1};
use berth_core::{HubName, pluralize};
use berth_json::common::{CapacityWarning, Header};
use berth_json::format::{amount, each};
use berth_ops::hub_name::{find_host, is_short};
use clap::Args;
use serde_json::{Value, json};

use crate::failure::{EXIT_DONE, Failure};
use crate::options::GlobalArgs;
use crate::present;
use crate::screen::{Format, Screen};
use crate::topology::{all_objects, object_names};
use crate::topology_file::{self, Conditional, Desired};

const UNSET: &str = "(unset)";

/// Flags of `berth apply`.
#[derive(Debug, Args)]
pub struct ApplyArgs {
    /// Topology file: TOML, JSON or YAML (.yaml or .yml); - reads TOML or JSON from stdin
    #[arg(long, short, value_name = "FILE")]
    file: PathBuf,
    /// Show the changes without applying them
    #[arg(long)]
    dry_run: bool,
    /// Delete objects that are not in the file
    #[arg(long)]
    prune: bool,
    /// Let --prune delete the whole topology if the file has no objects
    #[arg(long, requires = "prune")]
    allow_empty: bool,
    /// Let the file unlink a hub that has devices of the scope: LINKS_REMOVED
    #[arg(long, value_name = "KIND", value_parser = |text: &str| dropped::USED_LINKS.parse_loss(text))]
    accept: Option<String>,
    /// Reason to record with the change
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// Request ID (UUIDv7); reuse it to safely retry a write whose outcome is unknown
    #[arg(long, default_value = "", hide_default_value = true)]
    request_id: String,
}

pub async fn run(common: &GlobalArgs, args: ApplyArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let (desired, conditional) = topology_file::read_file(&args.file)?;
    if !args.allow_empty && desired.0 == v1::DesiredTopology::default() {
        let file = args.file.display();
        if args.prune {
            return Err(Failure::refused(format!(
                "{file} is empty, so --prune would delete the whole topology; add --allow-empty to confirm"
            )));
        }
        screen.print_diagnostic(&format!(
            "warning: the file `{file}` has no objects; check the command that wrote it"
        ));
    }
    let request = v1::ApplyRequest {
        request_id: args.request_id,
        reason: args.reason,
        validate_only: args.dry_run,
        desired: None,
        prune: args.prune,
    };
    let client = common.client()?;
    let desired = resolve(&client, (desired, conditional), args.prune).await?;
    let dropped_labels = dropped::labels(&client, &desired.0).await?;
    if args.accept.is_none() {
        dropped::refuse_used_links(&client, &desired.0).await?;
    }
    if reversals::is_possible(&desired.0) {
        let dry_run = v1::ApplyRequest { validate_only: true, request_id: String::new(), ..request.clone() };
        reversals::refuse(&client, &send(&client, dry_run, &desired).await?.0.changes).await?;
    }
    let (response, writes) = send(&client, request, &desired).await?;
    present::print_warnings(&response.warnings, screen);
    dropped::warn_of_labels(&dropped_labels, args.dry_run, screen);
    reversals::warn_of_states(&response.changes, screen);
    if screen.format != Format::Table {
        screen.print_object(&json!({
            "dry_run": args.dry_run,
            "changes": response.changes.iter().map(change_json).collect::<Value>(),
            "warnings": each(&response.warnings, CapacityWarning::new),
            "header": Header::of(&response.header),
        }))?;
        return Ok(EXIT_DONE);
    }
    for change in &response.changes {
        print_change(change, screen)?;
    }
    let revision = present::revision(response.header.as_ref());
    let count = response.changes.len();
    let noun = pluralize("object", count as u64);
    screen.print_text(&match (count, args.dry_run) {
        (0, _) => format!("Nothing to change; the topology matches the file at revision {revision}."),
        (_, true) => format!("{count} {noun} would change. Nothing was written."),
        (_, false) if writes > 1 => {
            format!("{count} {noun} changed in {writes} steps, up to revision {revision}.")
        }
        (_, false) => format!("{count} {noun} changed at revision {revision}."),
    })?;
    Ok(EXIT_DONE)
}

/// Returns the response, and the number of writes.
async fn send(
    client: &Client,
    request: v1::ApplyRequest,
    desired: &Desired,
) -> Result<(v1::ApplyResponse, usize), Failure> {
    if !parts::fits_one_request(desired) {
        return Box::pin(parts::apply(client, request, desired)).await;
    }
    let (topology, routing) = desired.clone();
    Ok((
        client.apply_with_routing(v1::ApplyRequest { desired: Some(topology), ..request }, routing).await?,
        1,
    ))
}

/// Adds the conditional fields that apply to this cluster.
async fn resolve(client: &Client, file: (Desired, Conditional), prune: bool) -> Result<Desired, Failure> {
    let ((mut desired, routing), mut fields) = file;
    if !fields.initial_labels.is_empty() {
        for name in object_names(client, v1::TopologyKind::Stamp).await? {
            fields.initial_labels.remove(&name);
        }
    }
    for stamp in desired.stamps.iter_mut().filter(|stamp| stamp.labels.is_none()) {
        stamp.labels = fields.initial_labels.remove(&stamp.name);
    }
    if !fields.initial_credentials.is_empty() {
        for name in object_names(client, v1::TopologyKind::Scope).await? {
            fields.initial_credentials.remove(&name.to_lowercase());
        }
    }
    for scope in desired.scopes.iter_mut().filter(|scope| scope.credential_ref.is_none()) {
        scope.credential_ref = fields.initial_credentials.remove(&scope.name.to_lowercase());
    }
    if !fields.keep_links.is_empty() {
        let stored = all_objects::<v1::Scope>(client).await?;
        for name in fields.keep_links {
            let scope = stored.iter().find(|scope| scope.name.eq_ignore_ascii_case(&name));
            let links = scope.into_iter().flat_map(|scope| &scope.linked_hubs);
            fields
                .linked_if_present
                .entry(name)
                .or_default()
                .extend(links.flat_map(|hub| HubName::parse(hub)));
        }
    }
    let mut hubs = Vec::from_iter(desired.hubs.iter().map(|hub| hub.name.clone()));
    let links = desired
        .scopes
        .iter_mut()
        .flat_map(|scope| &mut scope.linked_hubs)
        .flat_map(|linked| &mut linked.hubs);
    let short_links = Vec::from_iter(links.filter(|link| is_short(link)));
    if (!fields.linked_if_present.is_empty() || !short_links.is_empty()) && !prune {
        hubs.extend(object_names(client, v1::TopologyKind::Hub).await?);
    }
    // The file and the cluster can list the same hub.
    let hubs = BTreeSet::from_iter(hubs.iter().map(|hub| hub.to_ascii_lowercase()));
    for link in short_links {
        if let Some(host) = find_host(&hubs, link).map_err(Failure::usage)? {
            host.clone_into(link);
        }
    }
    let hubs = Vec::from_iter(hubs.iter().flat_map(|name| HubName::parse(name)));
    for scope in &mut desired.scopes {
        let links = fields.linked_if_present.get(&scope.name).into_iter().flatten();
        for link in links.filter(|link| hubs.iter().any(|hub| hub.same_hub(link))) {
            let listed = &mut scope.linked_hubs.get_or_insert_default().hubs;
            // A retry under the same request ID must send the same list.
            if !listed.iter().flat_map(|hub| HubName::parse(hub)).any(|hub| hub.same_hub(link)) {
                listed.push(link.to_string());
            }
        }
    }
    Ok((desired, routing))
}

fn print_change(change: &v1::TopologyChange, screen: &mut Screen) -> Result<(), Failure> {
    let sign = match change.kind() {
        v1::ChangeKind::Create => '+',
        v1::ChangeKind::Delete => '-',
        v1::ChangeKind::Update | v1::ChangeKind::Unspecified => '~',
    };
    let kind = present::object(change.object).to_ascii_lowercase();
    screen.print_text(&format!("{sign} {kind} {}", change.name))?;
    if change.kind() != v1::ChangeKind::Delete {
        for field in &change.fields {
            let [(name, before), (_, after)] =
                [&field.before, &field.after].map(|value| as_in_file(&field.field, value));
            match change.kind() {
                v1::ChangeKind::Create if after == UNSET => {}
                v1::ChangeKind::Create => screen.print_data(&format!("    {name} = {after}"))?,
                _ => screen.print_data(&format!("    {name}: {before} -> {after}"))?,
            }
        }
    }
    Ok(())
}

/// Converts a stored field to the name and unit that a topology file uses. JSON keeps the stored form.
fn as_in_file<'a>(field: &'a str, value: &str) -> (&'a str, String) {
    let name = match field {
        "cost.fixed_micros" => "cost.fixed_per_month",
        "cost.per_device_micros" => "cost.per_device_month",
        _ => field,
    };
    match value.parse() {
        Ok(micros) if name != field => (name, amount(micros)),
        _ if value.is_empty() || (field, value) == ("units", "0") => (name, UNSET.to_owned()),
        _ => (name, value.to_owned()),
    }
}

fn change_json(change: &v1::TopologyChange) -> Value {
    let field = |field: &v1::FieldChange| json!({ "field": field.field, "before": field.before, "after": field.after });
    json!({
        "kind": present::change(change.kind),
        "object": present::object(change.object),
        "name": change.name,
        "fields": change.fields.iter().map(field).collect::<Value>(),
    })
}
