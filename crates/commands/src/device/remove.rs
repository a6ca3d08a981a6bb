//! `berth device remove`: removes one device or many.
//!
//! Bulk removal first selects all devices, then removes each one on the condition that its epoch is unchanged.

use std::collections::BTreeMap;

use berth_client::{ApiError, Client, v1};
use berth_core::{Rejection, counted, pluralize};
use berth_json::azure_advice::REMOVAL_WARNING;
use berth_json::device::Removed;
use clap::{ArgGroup, Args};
use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use serde_json::json;

use super::{FilterArgs, PAGE_SIZE, WriteArgs, at_epoch};
use crate::failure::{EXIT_DONE, EXIT_NOT_FOUND, EXIT_REFUSED, Failure};
use crate::migrate::ids::{IdArgs, IdList};
use crate::migrate::mappings;
use crate::options::GlobalArgs;
use crate::present;
use crate::progress::Progress;
use crate::screen::{Format, Screen};

/// Maximum number of devices in one bulk removal. The selection is held in memory.
const DEVICES_MAX: usize = 2_000_000;
/// Maximum number of concurrent removals.
const IN_FLIGHT: usize = 128;
/// Number of IDs shown in a preview.
const SAMPLE_SIZE: usize = 10;

#[derive(Debug, Args)]
#[command(
    group(ArgGroup::new("devices").required(true).multiple(true)
        .args(["ids", "ids_file", "hub", "stamp", "statuses", "labels", "scope"])),
    group(ArgGroup::new("filters").multiple(true).conflicts_with_all(["ids", "ids_file"])
        .args(["hub", "stamp", "statuses", "labels", "scope"])),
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
        None => Selection::from_filter(&client, args.filter.into_filter(), |_| true).await?,
    };
    if selection.is_over_limit() {
        return Err(too_many());
    }
    let (selected, missing, dry_run) = (selection.count(), selection.missing, args.write.dry_run);
    let migrating: u64 = selection.migrating.values().sum();
    if migrating > 0 {
        screen.print_diagnostic(&format!("warning: {migrating} of these devices are in a migration"));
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
        (kept, left) = selection.remove_each(&client, &args.write.reason, screen).await?;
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
    epochs: BTreeMap<String, u64>,
    /// Number of selected devices in each migration.
    migrating: BTreeMap<String, u64>,
    /// Number of listed IDs that are not in the directory.
    missing: u64,
    /// True if any selected device has a scope.
    has_scope: bool,
}

impl Selection {
    /// Selects devices that match `filter` and whose ID passes `include`. Stops once the limit is exceeded.
    pub fn from_filter(
        client: &Client,
        filter: v1::DeviceFilter,
        include: fn(&str) -> bool,
    ) -> LocalBoxFuture<'_, Result<Self, Failure>> {
        Box::pin(async move {
            let mut selection = Self::default();
            let mut pages = client.list(v1::ListRequest {
                page_size: PAGE_SIZE,
                filter: Some(filter),
                consistency: berth_client::linearizable(),
                ..Default::default()
            });
            while !selection.is_over_limit()
                && let Some(page) = pages.next().await?
            {
                for mapping in page.devices.into_iter().filter(|mapping| include(&mapping.device_id)) {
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
        let mut selection = Self::default();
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
        Box::pin(async move { Ok(self.remove_each(client, reason, screen).await?.0) })
    }

    /// Also returns the number of devices that left each migration.
    async fn remove_each(
        &self,
        client: &Client,
        reason: &str,
        screen: &mut Screen,
    ) -> Result<(u64, BTreeMap<String, u64>), Failure> {
        let calls = self.epochs.iter().map(|(id, epoch)| async move {
            let request = v1::RemoveRequest {
                reason: reason.to_owned(),
                device_id: id.clone(),
                precondition: Some(at_epoch(*epoch)),
                ..Default::default()
            };
            (id, client.remove(request).await)
        });
        let mut results = futures_util::stream::iter(calls).buffer_unordered(IN_FLIGHT);
        let mut progress = Progress::new("devices removed", Some(self.count()));
        let (mut removed, mut kept, mut left) = (0, 0, BTreeMap::new());
        while let Some((id, result)) = results.next().await {
            match result {
                Ok(response) => {
                    removed += 1;
                    if !response.left_migration.is_empty() {
                        *left.entry(response.left_migration).or_default() += 1;
                    }
                }
                Err(error) => match error.api_error() {
                    Some(ApiError::Rejected(Rejection::DeviceUnknown { .. })) => removed += 1,
                    Some(ApiError::Rejected(Rejection::EpochMismatch { .. })) => {
                        kept += 1;
                        screen.print_diagnostic(&format!(
                            "device `{id}` changed after it was selected and was kept"
                        ));
                    }
                    _ => {
                        let cause = Failure::from(error);
                        let message = format!(
                            "removal stopped after at least {removed} of {}; run the command again, with \
                             --ignore-missing if it lists IDs. Device `{id}`: {}",
                            self.count(),
                            cause.message
                        );
                        return Err(Failure { message, ..cause });
                    }
                },
            }
            progress.update(removed, screen);
        }
        progress.finish();
        Ok((kept, left))
    }
}
