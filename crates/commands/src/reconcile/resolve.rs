//! `berth reconcile resolve`: resolves the drift of one device, or of all devices of a class or a migration.

use std::collections::BTreeSet;

use berth_client::{ApiError, Client, Error, v1};
use berth_core::counted;
use berth_io::shell;
use berth_json::reconcile::{Resolved, describe_end};
use clap::{ArgGroup, Args};

use super::PAGE_SIZE;
use super::budget::wait_for_budget;
use crate::device::WriteArgs;
use crate::failure::{EXIT_DONE, EXIT_REFUSED, Failure};
use crate::options::GlobalArgs;
use crate::screen::{Format, Screen};
use crate::{parse, present, prompt};

#[derive(Debug, Args)]
#[command(
    group(ArgGroup::new("devices").required(true).multiple(true).args(["id", "class", "migration"])),
    after_help = "With --class or --migration, the exit code is 1 if a device could not be resolved. Repeat the command to continue."
)]
pub(super) struct ResolveArgs {
    /// Device ID
    #[arg(conflicts_with_all = ["class", "migration"])]
    id: Option<String>,
    /// Resolve all listed drift of this class, such as pending or wrong-hub
    #[arg(long, value_parser = parse::drift, conflicts_with = "request_id")]
    class: Option<v1::DriftClass>,
    /// Resolve the listed drift of this migration's current and former members
    #[arg(long, value_parser = parse::migration, conflicts_with = "request_id")]
    migration: Option<String>,
    #[command(flatten)]
    resolution: ResolutionArgs,
    /// Do not ask for confirmation on a terminal
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    write: WriteArgs,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct ResolutionArgs {
    /// Update the directory to match Azure
    #[arg(long)]
    adopt: bool,
    /// Update the device's individual enrollment to match the directory
    #[arg(long)]
    enforce: bool,
    /// Remove the drift entry; it returns if the drift is detected again
    #[arg(long)]
    dismiss: bool,
}

pub(super) async fn run(common: &GlobalArgs, args: ResolveArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let resolution = match (args.resolution.adopt, args.resolution.enforce) {
        (true, _) => v1::DriftResolution::Adopt,
        (false, true) => v1::DriftResolution::Enforce,
        (false, false) => v1::DriftResolution::Dismiss,
    };
    let (client, WriteArgs { reason, request_id, dry_run }) = (common.client()?, args.write);
    let request = |device_id: &str| v1::ResolveDriftRequest {
        request_id: request_id.clone(),
        reason: reason.clone(),
        validate_only: dry_run,
        device_id: device_id.to_owned(),
        how: resolution.into(),
    };
    let describe = |id: &str, response: &v1::ResolveDriftResponse| {
        let suffix = if dry_run { " (dry run)" } else { "" };
        format!("{id}: {}, epoch {}{suffix}", describe_end(response.end()), response.epoch)
    };
    if let Some(id) = &args.id {
        let response = resolve_within_budget(&client, request(id), screen).await?;
        present::print_warnings(&response.warnings, screen);
        let document = Resolved::new(id, dry_run, &response);
        present::print_azure_warning(document.azure_warning, screen);
        screen.print_result(&describe(id, &response), &document)?;
        return Ok(EXIT_DONE);
    }
    let drifts = list_all(&client).await?;
    let devices = select(&client, &drifts, args.class, args.migration).await?;
    let offers = drifts.iter().filter(|drift| drift.resolutions().any(|offer| offer == resolution));
    let offered = BTreeSet::from_iter(offers.map(|drift| &drift.device_id));
    if devices.is_empty() {
        screen.print_note(
            "No such drift is recorded. `berth reconcile sweep` compares all devices with Azure.",
        );
    } else if !dry_run && prompt::should_ask(args.yes, None, screen) {
        prompt::confirm(
            &format!("Resolve the drift of {}?", counted(devices.len() as u64, "device")),
            "change",
            &[],
            screen,
        )
        .await?;
    }
    let mut resolved = Vec::new();
    for id in &devices {
        // The leader adopts such a device on the operator's word alone.
        let needs_id = resolution == v1::DriftResolution::Adopt && !offered.contains(id);
        let request = v1::ResolveDriftRequest { validate_only: dry_run || needs_id, ..request(id) };
        match resolve_within_budget(&client, request, screen).await {
            Ok(_) if needs_id => screen.print_diagnostic(&format!(
                "{id}: skipped, because it may be an unused copy or a group's member; if it is neither, run \
                 `berth reconcile resolve --adopt {}`",
                shell::operand(id)
            )),
            Ok(response) => {
                present::print_warnings(&response.warnings, screen);
                screen.print_text(&describe(id, &response))?;
                resolved.push(Resolved::new(id, dry_run, &response));
            }
            Err(error) if error.api_error().is_none() => return Err(error.into()),
            Err(error) => screen.print_diagnostic(&format!("{id}: {error}")),
        }
    }
    present::print_azure_warning(resolved.iter().find_map(|document| document.azure_warning), screen);
    if screen.format != Format::Table {
        screen.print_list(&[], &resolved)?;
    }
    Ok(if resolved.len() == devices.len() { EXIT_DONE } else { EXIT_REFUSED })
}

/// The size of the drift list bounds the result.
async fn list_all(client: &Client) -> Result<Vec<v1::DriftRecord>, Error> {
    let mut request = v1::ListDriftRequest { page_size: PAGE_SIZE, ..Default::default() };
    let mut drifts = Vec::new();
    loop {
        let page = client.list_drift(request.clone()).await?;
        drifts.extend(page.drifts);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            return Ok(drifts);
        }
    }
}

async fn select(
    client: &Client,
    drifts: &[v1::DriftRecord],
    class: Option<v1::DriftClass>,
    migration: Option<String>,
) -> Result<BTreeSet<String>, Error> {
    let of_class = drifts.iter().filter(|drift| class.is_none_or(|class| drift.class() == class));
    let mut devices = BTreeSet::from_iter(of_class.map(|drift| drift.device_id.clone()));
    let Some(parent) = migration else { return Ok(devices) };
    let (mut pages, mut members) =
        (client.members(v1::ListMembersRequest { parent, ..Default::default() }), BTreeSet::new());
    while let Some(page) = pages.next().await? {
        members.extend(page.members.iter().filter_map(|member| devices.take(&member.device_id)));
    }
    Ok(members)
}

/// A refusal for lack of budget comes before the write, so a retry needs no request ID.
async fn resolve_within_budget(
    client: &Client,
    request: v1::ResolveDriftRequest,
    screen: &mut Screen,
) -> Result<v1::ResolveDriftResponse, Error> {
    let call = async || client.resolve_drift(request.clone()).await;
    let refusal_delay = |result: &Result<_, Error>| match result.as_ref().err()?.api_error()? {
        ApiError::BudgetSpent { retry_after, .. } => Some(*retry_after),
        _ => None,
    };
    wait_for_budget(&request.device_id, call, refusal_delay, screen).await
}
