//! `berth apply`: the topology as a file describes it, in one revision.

use std::path::PathBuf;

use berth_client::v1;
use clap::Args;
use serde_json::{Value, json};

use crate::failure::{EXIT_DONE, Failure};
use crate::options::Common;
use crate::present;
use crate::screen::{Format, Screen};
use crate::topology_file;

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
    /// Reason to record with the change
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// Request ID (UUIDv7); reuse it to safely retry a write whose outcome is unknown
    #[arg(long, default_value = "", hide_default_value = true)]
    request_id: String,
}

pub async fn run(common: &Common, args: ApplyArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let text = crate::text::read_file(&args.file)?;
    let desired = topology_file::read(&args.file.display().to_string(), &text).map_err(Failure::refused)?;
    if args.prune && !args.allow_empty && desired == v1::DesiredTopology::default() {
        return Err(Failure::refused(format!(
            "{} is empty, so --prune would delete the whole topology; add --allow-empty to confirm",
            args.file.display()
        )));
    }
    let request = v1::ApplyRequest {
        request_id: args.request_id,
        reason: args.reason,
        validate_only: args.dry_run,
        desired: Some(desired),
        prune: args.prune,
    };
    let answer = common.client()?.apply(request).await?;
    for warning in &answer.warnings {
        screen.complain(&format!("warning: {}", present::told(warning)));
    }
    if screen.format != Format::Table {
        screen.one(&json!({
            "dry_run": args.dry_run,
            "changes": answer.changes.iter().map(change).collect::<Value>(),
            "warnings": present::warnings(&answer.warnings),
            "header": present::header(answer.header.as_ref()),
        }))?;
        return Ok(EXIT_DONE);
    }
    for change in &answer.changes {
        tell(change, screen)?;
    }
    let revision = present::revision(answer.header.as_ref());
    let count = answer.changes.len();
    screen.say(&match (count, args.dry_run) {
        (0, _) => format!("Nothing to change; everything is as described at revision {revision}."),
        (_, true) => format!("{count} objects would change. Nothing was written."),
        (_, false) => format!("{count} objects changed at revision {revision}."),
    })?;
    Ok(EXIT_DONE)
}

fn tell(change: &v1::TopologyChange, screen: &mut Screen) -> Result<(), Failure> {
    let sign = match change.kind() {
        v1::ChangeKind::Create => '+',
        v1::ChangeKind::Delete => '-',
        v1::ChangeKind::Update | v1::ChangeKind::Unspecified => '~',
    };
    let kind = present::object(change.object).to_ascii_lowercase();
    screen.say(&format!("{sign} {kind} {}", change.name))?;
    if change.kind() != v1::ChangeKind::Delete {
        for field in &change.fields {
            let (before, after) = (shown(&field.before), shown(&field.after));
            screen.say(&match change.kind() {
                v1::ChangeKind::Create => format!("    {} = {after}", field.field),
                _ => format!("    {}: {before} -> {after}", field.field),
            })?;
        }
    }
    Ok(())
}

fn shown(value: &str) -> &str {
    if value.is_empty() { "(unset)" } else { value }
}

fn change(change: &v1::TopologyChange) -> Value {
    let field = |field: &v1::FieldChange| json!({ "field": field.field, "before": field.before, "after": field.after });
    json!({
        "kind": present::change(change.kind),
        "object": present::object(change.object),
        "name": change.name,
        "fields": change.fields.iter().map(field).collect::<Value>(),
    })
}
