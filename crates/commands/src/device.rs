//! `berth device`: assign, move, get, list, revoke and remove devices.

mod labels;
mod remove;
mod retired;
mod revoke;
mod target;

use berth_client::{ApiError, Client, Error, v1};
use berth_core::Rejection;
use berth_json::device::{Assigned, Device, Mapping};
use berth_json::format::each;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};

use crate::failure::{EXIT_DONE, Failure};
use crate::listing::Listing;
use crate::options::{GlobalArgs, ReadArgs};
use crate::parse;
use crate::present;
use crate::replaced::LABELS;
use crate::screen::{Format, Screen};
use crate::table::{Column, cell};

use labels::LabelChange;
pub use remove::Selection;
pub(crate) use retired::RetiredArgs;

/// Maximum number of devices per page.
const PAGE_SIZE: u32 = 5_000;

/// Flags of `berth device`.
#[derive(Debug, Args)]
pub struct DeviceArgs {
    #[command(subcommand)]
    command: DeviceCommand,
}

#[derive(Debug, Subcommand)]
enum DeviceCommand {
    /// Create or move a device
    #[command(after_help = "\
A new device's epoch starts at the cluster's revision, not at 1, so an ID that is removed and created again never reuses
an epoch. Each change of hub or status adds 1.")]
    Assign(AssignArgs),
    /// Move an existing device to another hub in the directory
    #[command(
        visible_alias = "mv",
        after_help = "This changes the mapping only. Use `berth migrate` to update DPS too and track re-registration."
    )]
    Move(MoveArgs),
    /// Show the details of a device
    #[command(alias = "status")]
    Get(GetArgs),
    /// List devices from a consistent snapshot
    List(ListArgs),
    /// Bar devices from DPS and from each hub that has them
    Revoke(revoke::RevokeArgs),
    /// Remove devices from the directory
    Remove(remove::RemoveArgs),
}

#[derive(Debug, Args)]
struct MoveArgs {
    /// Device ID
    id: String,
    /// Target hub, or a stamp to choose a hub from
    #[arg(long, aliases = ["hub", "to-hub"], value_name = "HUB|STAMP", value_parser = NonEmptyStringValueParser::new())]
    to: String,
    /// Fail unless the mapping is at this epoch
    #[arg(long, value_name = "EPOCH")]
    if_epoch: Option<u64>,
    /// Allow a change of hub for a device that has a scope, although DPS does not follow it
    #[arg(long)]
    mapping_only: bool,
    #[command(flatten)]
    write: WriteArgs,
}

#[derive(Debug, Default, Args)]
struct AssignArgs {
    /// Device ID
    id: String,
    /// Hub, or a stamp to choose a hub from; by default an existing device keeps its hub
    #[arg(long, alias = "to", value_name = "HUB|STAMP")]
    hub: Option<String>,
    /// Fail if the device already exists
    #[arg(long, alias = "create", conflicts_with = "if_epoch")]
    if_absent: bool,
    /// Fail if the device does not exist
    #[arg(long, conflicts_with = "if_absent")]
    if_exists: bool,
    /// Fail unless the mapping is at this epoch
    #[arg(long, value_name = "EPOCH")]
    if_epoch: Option<u64>,
    /// Status to set: unassigned, enrolling, assigned, disabled or failed
    #[arg(long, value_parser = parse::status)]
    status: Option<v1::MappingStatus>,
    /// Label to set (repeatable); replaces all existing labels
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse::label)]
    labels: Vec<(String, String)>,
    /// Add each --label to the existing labels instead of replacing them
    #[arg(long, requires = "labels", conflicts_with = "no_labels")]
    keep_labels: bool,
    /// Let --label drop stored labels: LABELS_REMOVED
    #[arg(long, value_name = "KIND", value_parser = |text: &str| LABELS.parse_loss(text))]
    accept: Option<String>,
    /// Remove all labels
    #[arg(long, conflicts_with = "labels")]
    no_labels: bool,
    /// Provisioning scope to set
    #[arg(long)]
    scope: Option<String>,
    /// Registration ID to set
    #[arg(long)]
    registration_id: Option<String>,
    /// Allow a change of hub or --status disabled for a device in DPS, although Azure does not follow it
    #[arg(long)]
    mapping_only: bool,
    #[command(flatten)]
    write: WriteArgs,
}

/// Flags shared by all writes.
#[derive(Debug, Clone, Default, Args)]
pub struct WriteArgs {
    /// Reason to record with the change
    #[arg(long, default_value = "", hide_default_value = true)]
    pub reason: String,
    /// Request ID (UUIDv7); reuse it to safely retry a write whose outcome is unknown
    #[arg(long, default_value = "", hide_default_value = true)]
    pub request_id: String,
    /// Preview the change without applying it
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Args)]
struct GetArgs {
    /// Device ID
    id: String,
    /// Treat the ID as a registration ID
    #[arg(long)]
    registration_id: bool,
    /// Provisioning scope of the registration ID
    #[arg(long, requires = "registration_id")]
    scope: Option<String>,
    #[command(flatten)]
    read: ReadArgs,
}

#[derive(Debug, Args)]
struct ListArgs {
    #[command(flatten)]
    filter: FilterArgs,
    #[command(flatten)]
    retired: RetiredArgs,
    /// Maximum number of devices to list; lists all if omitted or 0
    #[arg(long)]
    limit: Option<u64>,
    /// Print one ID per line instead of the table
    #[arg(long, short = 'q')]
    ids_only: bool,
    #[command(flatten)]
    read: ReadArgs,
}

/// Device filters.
#[derive(Debug, Clone, Args)]
pub(crate) struct FilterArgs {
    /// Only devices on this hub
    #[arg(long)]
    hub: Option<String>,
    /// Only devices in this stamp
    #[arg(long)]
    stamp: Option<String>,
    /// Only devices with this status (repeatable; any may match)
    #[arg(long = "status", value_parser = parse::status)]
    statuses: Vec<v1::MappingStatus>,
    /// Only devices with this label (repeatable; all must match)
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse::label)]
    labels: Vec<(String, String)>,
    /// Only devices in this scope
    #[arg(long)]
    scope: Option<String>,
}

impl FilterArgs {
    pub(crate) fn into_filter(self) -> v1::DeviceFilter {
        v1::DeviceFilter {
            hub: self.hub.unwrap_or_default(),
            stamp: self.stamp.unwrap_or_default(),
            statuses: self.statuses.into_iter().map(i32::from).collect(),
            labels: self.labels.into_iter().collect(),
            scope: self.scope.unwrap_or_default(),
        }
    }
}

const COLUMNS: [Column<Mapping>; 12] = [
    Column::new("DEVICE", |device| cell(&device.device_id)),
    Column::new("HUB", |device| cell(&device.hub)),
    Column::new("STAMP", |device| cell(&device.stamp)),
    Column::new("STATUS", |device| cell(&device.status)),
    Column::new("EPOCH", |device| cell(&device.epoch)),
    Column::new("SCOPE", |device| cell(&device.scope)),
    Column::new("REGISTRATION", |device| cell(&device.registration_id)),
    Column::new("LABELS", |device| cell(&device.labels)),
    Column::optional("MIGRATION", |device| cell(&device.r#move.as_ref()?.migration)),
    Column::optional("SOURCE", |device| cell(&device.r#move.as_ref()?.from)),
    Column::optional("TARGET", |device| cell(&device.r#move.as_ref()?.to)),
    Column::optional("MOVE PHASE", |device| cell(device.r#move.as_ref()?.describe_phase())),
];

pub(crate) async fn run(common: &GlobalArgs, args: DeviceArgs, screen: &mut Screen) -> Result<u8, Failure> {
    match args.command {
        DeviceCommand::Assign(args) => assign(common, args, screen).await,
        DeviceCommand::Move(MoveArgs { id, to, if_epoch, mapping_only, write }) => {
            let args = AssignArgs {
                id,
                hub: Some(to),
                if_exists: true,
                if_epoch,
                mapping_only,
                write,
                ..Default::default()
            };
            assign(common, args, screen).await
        }
        DeviceCommand::Get(args) => get(common, args, screen).await,
        DeviceCommand::List(args) => list(common, args, screen).await,
        DeviceCommand::Revoke(args) => revoke::run(common, args, screen).await,
        DeviceCommand::Remove(args) => remove::run(common, args, screen).await,
    }
}

async fn assign(common: &GlobalArgs, args: AssignArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let condition = match (args.if_absent, args.if_epoch) {
        (true, _) => Some(v1::precondition::Condition::Absent(v1::Absent {})),
        (false, epoch) => epoch.map(v1::precondition::Condition::Epoch),
    };
    let mut assignment = v1::DeviceAssignment {
        device_id: args.id.clone(),
        hub: args.hub.unwrap_or_default(),
        status: args.status.unwrap_or_default().into(),
        labels: args.no_labels.then(v1::LabelSet::default),
        scope: args.scope.unwrap_or_default(),
        registration_id: args.registration_id.unwrap_or_default(),
        precondition: condition.map(|condition| v1::Precondition { condition: Some(condition) }),
    };
    let client = common.client()?;
    let disables = args.status == Some(v1::MappingStatus::Disabled);
    let may_overrule_azure = !args.mapping_only && (disables || !assignment.hub.is_empty());
    // A repeated `--if-absent` finds the device of its first attempt, and overwrites nothing.
    let needs_current = !args.if_absent && (may_overrule_azure || !args.labels.is_empty());
    let current =
        if needs_current { read_if_known(&client, &args.id).await? } else { v1::Mapping::default() };
    if may_overrule_azure && disables {
        revoke::refuse_in_dps(&client, &assignment, &current).await?;
    }
    target::resolve(&client, &mut assignment, screen).await?;
    if may_overrule_azure {
        target::refuse_in_scope(&client, &assignment, &current).await?;
    }
    let labels = LabelChange {
        id: &args.id,
        given: args.labels.into_iter().collect(),
        keeps_stored: args.keep_labels,
    };
    if !labels.given.is_empty() {
        assignment.labels = Some(labels.label_set(&current.labels, args.accept.is_some())?);
    }
    let request = v1::AssignRequest {
        request_id: args.write.request_id,
        reason: args.write.reason,
        validate_only: args.write.dry_run,
        assignment: Some(assignment),
    };
    let response = match args.if_exists && args.if_epoch.is_none() {
        true => assign_existing(&client, &args.id, &request).await?,
        false => client.assign(request).await?,
    };
    if response.created && !args.if_absent && screen.format == Format::Table {
        screen.print_diagnostic(&format!(
            "warning: `{}` is a new device; use --if-exists to reject unknown IDs, or --if-absent to skip this warning",
            args.id
        ));
    }
    // A repeated request ID returns an earlier write, and changes nothing.
    if needs_current && !args.write.dry_run && present::revision(response.header.as_ref()) >= current.revision
    {
        labels.warn_if_skipped(&client, screen).await;
    }
    if args.status == Some(v1::MappingStatus::Unassigned) && !response.created && !response.moved {
        retired::warn_if_still_retired(&client, &args.id, screen).await;
    }
    present::print_warnings(&response.warnings, screen);
    present::print_departure(&args.id, &response.left_migration, args.write.dry_run, screen);
    let document = Assigned::new(&args.id, args.write.dry_run, &response);
    present::print_azure_warning(document.azure_warning, screen);
    let outcome = match (response.created, response.moved) {
        (true, _) => "created",
        (false, true) => "changed",
        (false, false) => "hub and status unchanged",
    };
    let suffix = if args.write.dry_run { " (dry run)" } else { "" };
    let revision = present::revision(response.header.as_ref());
    screen.print_result(
        &format!("{}: {outcome}, epoch {}, revision {revision}{suffix}", args.id, response.epoch),
        &document,
    )?;
    Ok(EXIT_DONE)
}

/// Assigns a device on the condition that it is still at the epoch just read.
async fn assign_existing(
    client: &Client,
    id: &str,
    request: &v1::AssignRequest,
) -> Result<v1::AssignResponse, Error> {
    let assign_at = |epoch| {
        let mut request = request.clone();
        request.assignment.get_or_insert_default().precondition = Some(at_epoch(epoch));
        client.assign(request)
    };
    let epoch = read(client, id).await?.epoch;
    match assign_at(epoch).await {
        // An earlier run with this request ID may have moved the device. Resend that run's request to get its result.
        Err(error)
            if matches!(error.api_error(), Some(ApiError::Rejected(Rejection::RequestIdReused { .. }))) =>
        {
            assign_at(epoch.saturating_sub(1)).await
        }
        result => result,
    }
}

fn at_epoch(epoch: u64) -> v1::Precondition {
    v1::Precondition { condition: Some(v1::precondition::Condition::Epoch(epoch)) }
}

/// Reads the current mapping of a device.
pub(crate) async fn read(client: &Client, id: &str) -> Result<v1::Mapping, Error> {
    let device = Some(v1::get_request::Device::DeviceId(id.to_owned()));
    let response = client.get(v1::GetRequest { device, consistency: berth_client::linearizable() }).await?;
    response.mapping.ok_or_else(|| Error::Protocol { problem: "the mapping is missing".to_owned() })
}

/// Returns an empty mapping for a new device.
///
/// So it does for a caller without a role, whose refused write then names the role that it needs, and is audited.
async fn read_if_known(client: &Client, id: &str) -> Result<v1::Mapping, Error> {
    match read(client, id).await {
        Err(error) if error.is_not_found() || error.is_access_denied() => Ok(v1::Mapping::default()),
        result => result,
    }
}

async fn get(common: &GlobalArgs, args: GetArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let device = if args.registration_id {
        v1::get_request::Device::Registration(v1::RegistrationRef {
            registration_id: args.id,
            scope: args.scope.unwrap_or_default(),
        })
    } else {
        v1::get_request::Device::DeviceId(args.id)
    };
    let request = v1::GetRequest { device: Some(device), consistency: Some(args.read.consistency.clone()) };
    let client = common.client()?;
    let response = match client.get(request).await {
        Ok(response) => response,
        Err(error) => return Err(args.read.explain(&client, error).await),
    };
    let mapping =
        response.mapping.ok_or_else(|| Failure::refused("invalid response: the mapping is missing"))?;
    match screen.format {
        Format::Table => screen.print_object(&Mapping::new(&mapping))?,
        _ => screen.print_object(&Device::new(&mapping, &response.header))?,
    }
    Ok(EXIT_DONE)
}

async fn list(common: &GlobalArgs, args: ListArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let stderr = screen.stderr();
    let mut needs_hint = args.limit.is_none() && !args.ids_only && screen.format == Format::Table;
    let mut listing = Listing::new(&COLUMNS, args.limit.unwrap_or(0), screen)
        .first_column_only(args.ids_only)
        .of_snapshot();
    let mut pages = common.client()?.list(v1::ListRequest {
        page_size: if args.retired.is_set() { PAGE_SIZE } else { listing.page_size(PAGE_SIZE) },
        filter: Some(args.retired.narrow(args.filter.into_filter())),
        consistency: Some(args.read.consistency),
        ..Default::default()
    });
    let selects = args.retired.selects();
    while !listing.is_full()
        && let Some(mut page) = pages.next().await?
    {
        page.devices.retain(&selects);
        if page.devices.len() == PAGE_SIZE as usize && std::mem::take(&mut needs_hint) {
            stderr.line(&format!(
                "berth: listing {PAGE_SIZE} or more devices; use --limit or a filter for fewer, or --ids-only"
            ));
        }
        listing.add_page(each(&page.devices, Mapping::new))?;
    }
    listing.finish()?;
    Ok(EXIT_DONE)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn mapping_omits_prefixes_and_uses_null_for_absent_fields() {
        let json = json!(Mapping::new(&v1::Mapping {
            device_id: "pump-17".into(),
            hub: "h1.example".into(),
            status: v1::MappingStatus::Assigned.into(),
            epoch: 4,
            origin: v1::Origin::Imported.into(),
            evidence: Some(v1::Evidence {
                source: v1::EvidenceSource::Import.into(),
                time: Some(prost_types::Timestamp { seconds: 1_700_000_000, nanos: 0 }),
            }),
            ..Default::default()
        }));
        assert_eq!(json["status"], "ASSIGNED");
        assert_eq!(json["origin"], "IMPORTED");
        assert_eq!(json["evidence"], json!({"source": "IMPORT", "time": "2023-11-14T22:13:20Z"}));
        assert_eq!(json["scope"], Value::Null);
    }
}
