//! `berth device remove`: removes one device or many.
//!
//! Bulk removal first selects all devices. It removes them in batches, on the condition that they have not changed since.
//! A device that a batch refuses is removed alone, on the condition that its epoch is unchanged.

mod writer;

use std::collections::BTreeMap;

use berth_client::{Client, v1};
use berth_core::{counted, pluralize};
use berth_json::azure_advice::REMOVAL_WARNING;
use berth_json::device::Removed;
use clap::{ArgGroup, Args};
use futures_util::future::LocalBoxFuture;
use serde_json::json;

use super::{FilterArgs, PAGE_SIZE, RetiredArgs, WriteArgs, at_epoch};
use crate::failure::{EXIT_DONE, EXIT_NOT_FOUND, EXIT_REFUSED, Failure};
use crate::migrate::ids::{IdArgs, IdList};
use crate::migrate::mappings;
use crate::options::GlobalArgs;
use crate::present;
use crate::screen::{Format, Screen};

/// Maximum number of devices in one bulk removal. The selection is held in memory.
const DEVICES_MAX: usize = 2_000_000;
/// Number of IDs shown in a preview.
const SAMPLE_SIZE: usize = 10;
const RETIRED_WARNING: &str = "warning: devices that are still boxed or in repair also count as retired, unless an operator \
    placed them; a removed device loses its labels and its seat";

#[derive(Debug, Args)]
#[command(
    group(ArgGroup::new("devices").required(true).multiple(true)
        .args(["ids", "ids_file", "hub", "stamp", "statuses", "labels", "scope", "retired", "retired_for"])),
    group(ArgGroup::new("filters").multiple(true).conflicts_with_all(["ids", "ids_file"])
        .args(["hub", "stamp", "statuses", "labels", "scope", "retired", "retired_for"])),
    after_help = "\
Several IDs, a file or a filter start a bulk removal of up to 2,000,000 devices. Preview it with --dry-run and confirm it
with --yes.
Bulk removal is not atomic. A device whose hub or status changes during the run is kept, and the exit code is 1.
Identities and enrollments in Azure are not deleted."
)]
pub(super) struct RemoveArgs {
    #[command(flatten)]
    listed: IdArgs,
    #[command(flatten)]
    filter: FilterArgs,
    #[command(flatten)]
    retired: RetiredArgs,
    /// Fail unless the mapping is at this epoch (single device only)
    #[arg(long, value_name = "EPOCH")]
    if_epoch: Option<u64>,
    /// Confirm a bulk removal
    #[arg(long, short)]
    yes: bool,
    /// Skip unknown IDs in a bulk removal instead of failing
    #[arg(long)]
    ignore_missing: bool,
    #[command(flatten)]
    write: WriteArgs,
}

pub(super) async fn run(common: &GlobalArgs, args: RemoveArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let client = common.client()?;
    if let Some(id) = args.listed.single() {
        return remove_one(&client, id, args.if_epoch, args.write, screen).await;
    }
    if args.if_epoch.is_some() || !args.write.request_id.is_empty() {
        return Err(Failure::usage(
            "--if-epoch and --request-id apply to a single device; omit them for a bulk removal",
        ));
    }
    let selection = match args.listed.into_list(screen)? {
        Some(ids) => Selection::from_ids(&client, &ids, args.ignore_missing, screen).await?,
        None => {
            let filter = args.retired.narrow(args.filter.into_filter());
            Selection::from_filter(&client, filter, &args.retired.selects()).await?
        }
    };
    if selection.is_over_limit() {
        return Err(too_many());
    }
    writer::check_revoked(&client, &selection, screen).await?;
    let (selected, missing, dry_run) = (selection.count(), selection.missing, args.write.dry_run);
    let migrating: u64 = selection.migrating.values().sum();
    if migrating > 0 {
        screen.print_diagnostic(&format!("warning: {migrating} of these devices are in a migration"));
    }
    if args.retired.is_set() && selected > 0 && (dry_run || !args.yes) {
        screen.print_diagnostic(RETIRED_WARNING);
    }
    let azure_warning = selection.has_scope.then_some(REMOVAL_WARNING);
    present::print_azure_warning(azure_warning, screen);
    let sample: Vec<&str> = selection.epochs.keys().take(SAMPLE_SIZE).map(String::as_str).collect();
    let more = if selection.epochs.len() > SAMPLE_SIZE { ", ..." } else { "" };
    let preview = format!("{} would be removed ({}{more})", counted(selected, "device"), sample.join(", "));
    let (mut kept, mut left) = (0, selection.migrating.clone());
    if selected == 0 {
        screen.print_text("No devices match.")?;
    } else if dry_run {
        screen.print_text(&preview)?;
    } else if args.yes {
        (kept, left) = writer::remove(&client, &selection, &args.write.reason, screen).await?;
        screen.print_text(&format!(
            "Removed {} of {selected} {noun}.",
            selected - kept,
            noun = pluralize("device", selected)
        ))?;
    } else {
        return Err(Failure::usage(format!("{preview}; add --yes to confirm")));
    }
    present::departures(&left, dry_run).try_for_each(|line| screen.print_text(&line))?;
    if missing > 0 {
        screen.print_text(&format!("Skipped {}.", counted(missing, "unknown ID")))?;
    }
    if screen.format != Format::Table {
        screen.print_object(&json!({
            "selected": selected,
            "removed": if dry_run { 0 } else { selected - kept },
            "kept": kept,
            "missing": missing,
            "left_migrations": left,
            "sample": sample,
            "azure_warning": azure_warning,
            "dry_run": dry_run,
        }))?;
    }
    Ok(if kept == 0 { EXIT_DONE } else { EXIT_REFUSED })
}

async fn remove_one(
    client: &Client,
    id: &str,
    epoch: Option<u64>,
    write: WriteArgs,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let request = v1::RemoveRequest {
        request_id: write.request_id,
        reason: write.reason,
        validate_only: write.dry_run,
        device_id: id.to_owned(),
        precondition: epoch.map(at_epoch),
    };
    let response = client.remove(request).await?;
    present::print_departure(id, &response.left_migration, write.dry_run, screen);
    let outcome = if write.dry_run { "would be removed" } else { "removed" };
    let text = format!("{id}: {outcome}, its last epoch was {}", response.epoch);
    let document = Removed::new(id, write.dry_run, &response);
    present::print_azure_warning(document.azure_warning, screen);
    screen.print_result(&text, &document)?;
    Ok(EXIT_DONE)
}

fn too_many() -> Failure {
    Failure::refused(format!(
        "more than {DEVICES_MAX} devices are selected; split the file or narrow the filter"
    ))
}

/// Devices selected for removal. The public futures are boxed, so that only this crate compiles them.
#[derive(Default)]
pub struct Selection {
    /// A revision that was read before any of the devices.
    revision: u64,
    epochs: BTreeMap<String, u64>,
    /// The selected devices that are disabled.
    revoked: Vec<String>,
    /// Number of selected devices in each migration.
    migrating: BTreeMap<String, u64>,
    /// Number of listed IDs that are not in the directory.
    missing: u64,
    /// True if any selected device has a scope.
    has_scope: bool,
}

impl Selection {
    /// Reads the revision. A node's status would not do: if it lags, batches refuse the devices that have changed meanwhile.
    async fn start(client: &Client) -> Result<Self, Failure> {
        let request = v1::GetCapacityRequest {
            page_size: 1,
            consistency: berth_client::linearizable(),
            ..Default::default()
        };
        let revision = present::revision(client.get_capacity(request).await?.header.as_ref());
        Ok(Self { revision, ..Self::default() })
    }

    /// Selects devices that match `filter` and pass `include`. Stops once the limit is exceeded.
    pub fn from_filter<'a>(
        client: &'a Client,
        filter: v1::DeviceFilter,
        include: &'a dyn Fn(&v1::Mapping) -> bool,
    ) -> LocalBoxFuture<'a, Result<Self, Failure>> {
        Box::pin(async move {
            let mut selection = Self::start(client).await?;
            let mut pages = client.list(v1::ListRequest {
                page_size: PAGE_SIZE,
                filter: Some(filter),
                consistency: berth_client::linearizable(),
                ..Default::default()
            });
            while !selection.is_over_limit()
                && let Some(page) = pages.next().await?
            {
                for mapping in page.devices.into_iter().filter(include) {
                    selection.add(mapping);
                }
            }
            Ok(selection)
        })
    }

    async fn from_ids(
        client: &Client,
        ids: &IdList,
        ignore_missing: bool,
        screen: &mut Screen,
    ) -> Result<Self, Failure> {
        let mut invalid = 0_u64;
        let valid = ids.scan(|bad| {
            invalid += 1;
            screen.print_note(&format!("{}: {}", ids.location(bad.line), bad.problem));
        })?;
        if invalid > 0 {
            return Err(Failure::refused(format!(
                "the list has {}, so nothing was removed; correct the list",
                counted(invalid, "invalid ID")
            )));
        }
        if valid > DEVICES_MAX as u64 {
            return Err(too_many());
        }
        let mut selection = Self::start(client).await?;
        mappings::for_each(client, ids, screen, |line, id, mapping, screen| match mapping {
            Some(mapping) => selection.add(mapping),
            None => {
                selection.missing += 1;
                if !ignore_missing {
                    screen.print_note(&format!(
                        "{}: device `{id}` is not in the directory",
                        ids.location(line)
                    ));
                }
            }
        })
        .await?;
        if selection.missing > 0 && !ignore_missing {
            let message = format!(
                "the list has {}, so nothing was removed; correct the list or add --ignore-missing",
                counted(selection.missing, "unknown ID")
            );
            return Err(Failure { code: EXIT_NOT_FOUND, message });
        }
        Ok(selection)
    }

    fn add(&mut self, mapping: v1::Mapping) {
        self.has_scope |= !mapping.scope.is_empty();
        if mapping.status() == v1::MappingStatus::Disabled {
            self.revoked.push(mapping.device_id.clone());
        }
        let is_new = self.epochs.insert(mapping.device_id, mapping.epoch).is_none();
        if let Some(active) = mapping.r#move.filter(|_| is_new) {
            *self.migrating.entry(active.migration).or_default() += 1;
        }
    }

    pub fn count(&self) -> u64 {
        self.epochs.len() as u64
    }

    pub fn is_over_limit(&self) -> bool {
        self.epochs.len() > DEVICES_MAX
    }

    /// Removes the devices. Returns the number that were kept because their epoch changed.
    pub fn remove<'a>(
        &'a self,
        client: &'a Client,
        reason: &'a str,
        screen: &'a mut Screen,
    ) -> LocalBoxFuture<'a, Result<u64, Failure>> {
        Box::pin(async move { Ok(writer::remove(client, self, reason, screen).await?.0) })
    }
}
