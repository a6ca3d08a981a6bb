//! `berth evacuate`: moves all devices off a hub or stamp.

use berth_client::{ApiError, Client, Error, v1};
use berth_core::{Rejection, counted};
use berth_json::migration::{Place, done, number, selector};
use berth_ops::read;
use berth_ops::review::Review;
use berth_ops::spec::TrafficInput;
use berth_ops::start::{NewMove, Request, StartError};
use clap::Args;

use super::consent::AcceptArgs;
use super::nudge::NudgeArgs;
use super::plan::{self, ListPlanner};
use super::{actions, review, traffic, watch};
use crate::failure::{EXIT_NOT_FOUND, Failure};
use crate::options::GlobalArgs;
use crate::prompt;
use crate::screen::{Format, Screen};

/// Advice for operators who evacuate because of a regional outage.
const FAILOVER_NOTE: &str = "a manual IoT Hub failover (`az iot hub manual-failover`) keeps the hub's host names and \
                             needs no migration; consider it if the hub's region is down";

/// Flags of `berth evacuate`.
#[derive(Debug, Args)]
#[command(after_help = "\
The source and the target are hubs or stamps. Use hub:NAME or stamp:NAME if a name is ambiguous.
Lookups switch at once, and each device is unreachable until it registers again. On a terminal, the command
predicts for how long and asks for confirmation.
Members of other migrations leave those migrations and are evacuated too.
The leader runs the evacuation. Follow it with `berth migrate watch`, or reverse it with `berth migrate
rollback`.
An evacuation needs no --accept. Its rollback keeps the risks that this flag names. With TWIN_NOT_CARRIED, Berth restores
no twin.
Exit codes: 1 if a watched evacuation has stragglers, or is paused, rolled back or cancelled, 3 if the hub or stamp
does not exist.")]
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
    /// Let devices register at the target while the source is down; Berth restores their twins when it answers again
    #[arg(long, conflicts_with = "disconnect")]
    source_lost: bool,
    #[command(flatten)]
    nudge: NudgeArgs,
    #[command(flatten)]
    accept: AcceptArgs,
    /// Do not ask for confirmation on a terminal
    #[arg(long, short)]
    yes: bool,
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
    /// Show the plan of a dry run, or the final status, in full
    #[arg(long, short)]
    verbose: bool,
}

pub async fn run(common: &GlobalArgs, args: EvacuateArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let client = common.client()?;
    let disconnect = args.nudge.disconnect();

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
        nudge_method: args.nudge.nudge.clone().unwrap_or_default(),
        nudge_property: args.nudge.nudge_property.clone().unwrap_or_default(),
        source_lost: args.source_lost,
        accept: args.accept.names(),
        ..Default::default()
    };
    let new = NewMove { request: Request::Evacuate(Box::new(request)), disconnect };
    let asks = prompt::should_ask(args.yes, None, screen);
    if asks || args.dry_run {
        new.create(&client, true).await.map_err(with_overcommit_hint)?;
    }
    let planner = ListPlanner::new(&client, None);
    let planned = new.plan(&planner).await;
    screen.attach("notes", vec![FAILOVER_NOTE].into());
    // The prediction for a lost source names this alternative itself.
    let note = (!args.source_lost).then(|| format!("Note: {FAILOVER_NOTE}"));
    if args.dry_run {
        screen.print_text(&format!(
            "{} would be cordoned, and all its devices would be cut over in one revision:",
            args.source
        ))?;
        let plan = planner.describe(&planned?).await?;
        let code = plan::print(v1::MigrationMode::CutOver, &plan, args.verbose, screen)?;
        note.iter().try_for_each(|note| screen.print_text(note))?;
        return Ok(code);
    }
    let review = Review::of_plan(&planned);
    screen.attach("unreachable", serde_json::json!(review.unreachable));
    if asks {
        review::report(&review, screen);
        let question = format!("Cordon {} and switch all its lookups to {} now?", args.source, args.to);
        prompt::confirm(&question, "evacuation", &review.warnings, screen).await?;
    }
    let response = new.create(&client, false).await.map_err(with_overcommit_hint)?;
    if !asks {
        review::report(&review, screen);
    }
    let (header, migration) = (response.header.as_ref(), response.migration.as_ref());
    let name = match migration {
        Some(migration) => migration.name.clone(),
        None => args.source.clone(),
    };
    // The evacuation of an empty source completes immediately.
    let ended = migration.filter(|migration| migration.phase() == v1::MigrationPhase::Completed);
    let mut watched = name.clone();
    if let Some(ended) = ended
        && let Some(earlier) = earlier_move(&client, ended).await
    {
        let no = number(&earlier.name);
        screen.print_diagnostic(&format!(
            "warning: migration {no} has already emptied {}, and has {}; see `berth migrate status {no}`",
            args.source,
            counted(earlier.unreachable, "unreachable device")
        ));
        if args.nudge.is_missing_from(&earlier) {
            screen.print_diagnostic(&format!(
                "warning: the nudge does not apply to migration {no}; set it with \
                 `berth migrate nudge {no} --method METHOD`, or with --property or --disconnect"
            ));
        }
        // A manual migration would not end by itself.
        if earlier.spec.is_some_and(|spec| spec.automatic) {
            watched = earlier.name;
        }
    }
    if args.watch {
        if screen.format == Format::Table {
            screen.print_note(&format!("Evacuating {} with {watched}", args.source));
            note.iter().for_each(|note| screen.print_note(note));
        }
        return watch::run(&client, &watched, watch::Goal::End, args.verbose, screen).await;
    }
    let code = actions::print_result(&name, done::EVACUATING, false, header, migration, screen)?;
    if let Some(last) = ended.and_then(|migration| migration.history.last()) {
        screen.print_data(&last.reason)?;
    }
    note.iter().try_for_each(|note| screen.print_text(note))?;
    Ok(code)
}

/// Returns the open migration from the same hubs that has the most unreachable devices, if any has some.
async fn earlier_move(client: &Client, evacuation: &v1::Migration) -> Option<v1::Migration> {
    let leaves = |migration: &v1::Migration, hub: &v1::Usage| {
        let source = migration.spec.as_ref().and_then(selector);
        source.is_some_and(|source| source.hub == hub.name || source.stamp == hub.stamp)
    };
    let mut hubs = read::capacity(client, v1::GetCapacityRequest::default()).await.ok()?.hubs;
    hubs.retain(|hub| leaves(evacuation, hub));
    let mut open = read::open_migrations(client).await.ok()?;
    open.retain(|other| {
        other.unreachable > 0
            && other.phase() != v1::MigrationPhase::RollingBack
            && hubs.iter().any(|hub| leaves(other, hub))
    });
    open.into_iter().max_by_key(|other| other.unreachable)
}

/// Suggests `--overcommit` if the target is full.
fn with_overcommit_hint(error: StartError<Error>) -> Failure {
    let StartError::Call(error) = error else { return error.into() };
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
pub(crate) async fn resolve_place(client: &Client, name: &str) -> Result<Place, Failure> {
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
