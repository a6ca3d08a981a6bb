//! `berth evacuate`: moves all devices off a hub or stamp.

use berth_client::{ApiError, Client, Error, v1};
use berth_core::Rejection;
use berth_json::migration::{Place, done};
use berth_json::plan::evacuation_spec;
use berth_ops::spec::TrafficInput;
use clap::Args;

use super::{actions, hub_limit, plan, traffic, watch};
use crate::failure::{EXIT_NOT_FOUND, Failure};
use crate::options::GlobalArgs;
use crate::screen::{Format, Screen};

/// Advice for operators who evacuate because of a regional outage.
const FAILOVER_NOTE: &str = "a manual IoT Hub failover (`az iot hub manual-failover`) keeps the hub's host names and \
                             needs no migration; consider it if the hub's region is down";

/// Flags of `berth evacuate`.
#[derive(Debug, Args)]
#[command(after_help = "\
The source and the target are hub host names or stamp names. Use hub:NAME or stamp:NAME if a name is
ambiguous.
Members of other migrations leave those migrations and are evacuated too.
The leader runs the evacuation. Follow it with `berth migrate watch`, or reverse it with `berth migrate
rollback`.
Exit codes: 1 if a watched evacuation is paused, rolled back or cancelled, 3 if the hub or stamp does not
exist.")]
pub struct EvacuateArgs {
    /// Source hub or stamp
    #[arg(value_name = "HUB|STAMP")]
    source: String,
    /// Target hub or stamp
    #[arg(long, value_name = "HUB|STAMP")]
    to: String,
    /// Reason to record with the change
    #[arg(long)]
    reason: String,
    /// Reserve capacity beyond the target's hard limit
    #[arg(long)]
    overcommit: bool,
    /// Route to switch to the target stamp in the same revision (repeatable)
    #[arg(long = "route", value_name = "KEY")]
    routes: Vec<String>,
    #[arg(long = "traffic", value_name = "ENDPOINT=CHANGE", help = traffic::HELP, value_parser = traffic::parse_step)]
    traffic: Vec<TrafficInput>,
    /// Display name of the migration
    #[arg(long, default_value = "", hide_default_value = true)]
    name: String,
    /// Request ID (UUIDv7); reuse it to safely retry a write whose outcome is unknown
    #[arg(long, default_value = "", hide_default_value = true)]
    request_id: String,
    /// Validate the evacuation and show its plan without starting it
    #[arg(long)]
    dry_run: bool,
    /// Show progress until the evacuation ends
    #[arg(long, conflicts_with = "dry_run")]
    watch: bool,
}

pub async fn run(common: &GlobalArgs, args: EvacuateArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let client = common.client()?;
    let source = resolve_place(&client, &args.source).await?;
    let target = resolve_place(&client, &args.to).await?;
    let request = v1::EvacuateRequest {
        request_id: args.request_id,
        reason: args.reason,
        validate_only: args.dry_run,
        source: Some(source.into_message()),
        target: Some(target.into_message()),
        overcommit: args.overcommit,
        routes: args.routes,
        traffic: args.traffic.into_iter().map(TrafficInput::into_message).collect(),
        display_name: args.name,
    };
    let planned = args.dry_run.then(|| evacuation_spec(&request));
    // A dry run prints the plan, which has the same warnings.
    let warnings = match args.dry_run {
        true => Vec::new(),
        false => hub_limit::check(&client, Some(evacuation_spec(&request)), None).await?,
    };
    let response = client.evacuate(request).await.map_err(with_overcommit_hint)?;
    screen.attach("notes", vec![FAILOVER_NOTE].into());
    let note = format!("Note: {FAILOVER_NOTE}");
    if let Some(spec) = planned {
        screen.print_text(&format!(
            "{} would be cordoned, and all its devices would be cut over in one revision:",
            args.source
        ))?;
        // Enrollments are not sampled, because that would delay the plan during an outage.
        let start = v1::PlanMigrationStart {
            spec: Some(spec),
            consistency: berth_client::linearizable(),
            ..Default::default()
        };
        let code = plan::report(&client, start, None, |_, _| None, screen).await?;
        screen.print_text(&note)?;
        return Ok(code);
    }
    hub_limit::report(warnings, screen);
    let (header, migration) = (response.header.as_ref(), response.migration.as_ref());
    let name = match migration {
        Some(migration) => migration.name.clone(),
        None => args.source.clone(),
    };
    if args.watch {
        if screen.format == Format::Table {
            screen.print_note(&format!("Evacuating {} with {name}", args.source));
            screen.print_note(&note);
        }
        return watch::run(&client, name, screen).await;
    }
    let code = actions::print_result(&name, done::EVACUATING, false, header, migration, screen)?;
    // The evacuation of an empty source completes immediately.
    let ended = migration.filter(|migration| migration.phase() == v1::MigrationPhase::Completed);
    if let Some(last) = ended.and_then(|migration| migration.history.last()) {
        screen.print_text(&last.reason)?;
    }
    screen.print_text(&note)?;
    Ok(code)
}

/// Suggests `--overcommit` if the target is full.
fn with_overcommit_hint(error: Error) -> Failure {
    let is_full = matches!(error.api_error(), Some(ApiError::Rejected(Rejection::Full { .. })));
    let failure = Failure::from(error);
    match is_full {
        true => Failure {
            message: format!("{}, or exceed the limit with --overcommit", failure.message),
            ..failure
        },
        false => failure,
    }
}

/// Resolves a name to a hub or a stamp.
pub(super) async fn resolve_place(client: &Client, name: &str) -> Result<Place, Failure> {
    if let Some(hub) = name.strip_prefix("hub:") {
        return Ok(Place::Hub(hub.to_owned()));
    }
    if let Some(stamp) = name.strip_prefix("stamp:") {
        return Ok(Place::Stamp(stamp.to_owned()));
    }
    let request = v1::GetHubRequest { name: name.to_owned(), ..Default::default() };
    let is_hub = exists(client.get_hub(request).await)?;
    let request = v1::GetStampRequest { name: name.to_owned(), ..Default::default() };
    let is_stamp = exists(client.get_stamp(request).await)?;
    match (is_hub, is_stamp) {
        (true, false) => Ok(Place::Hub(name.to_owned())),
        (false, true) => Ok(Place::Stamp(name.to_owned())),
        (true, true) => {
            Err(Failure::usage(format!("`{name}` is both a hub and a stamp; use hub:{name} or stamp:{name}")))
        }
        (false, false) => Err(Failure {
            code: EXIT_NOT_FOUND,
            message: format!(
                "there is no hub or stamp `{name}`; check `berth hub list` and `berth stamp list`"
            ),
        }),
    }
}

/// A name that is invalid for the requested kind counts as not found.
fn exists<T>(result: Result<T, Error>) -> Result<bool, Error> {
    match result {
        Ok(_) => Ok(true),
        Err(error) if error.is_not_found() => Ok(false),
        Err(Error::Refused { code: tonic::Code::InvalidArgument, .. }) => Ok(false),
        Err(error) => Err(error),
    }
}
