//! `berth evacuate`: everything away from a hub or stamp, with one command.

use berth_client::{ApiError, Client, Error, v1};
use berth_core::Rejection;
use clap::Args;
use v1::migration_place::Place;
use v1::migration_spec::Population;

use super::{hub_limit, plan, traffic, verbs, watch};
use crate::failure::{EXIT_NOT_FOUND, Failure};
use crate::options::Common;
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
    #[arg(long = "traffic", value_name = "ENDPOINT=CHANGE", help = traffic::HELP, value_parser = traffic::step)]
    traffic: Vec<v1::TrafficStep>,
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

pub async fn run(common: &Common, args: EvacuateArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let client = common.client()?;
    let source = find(&client, &args.source).await?;
    let target = find(&client, &args.to).await?;
    let request = v1::EvacuateRequest {
        request_id: args.request_id,
        reason: args.reason,
        validate_only: args.dry_run,
        source: Some(v1::MigrationPlace { place: Some(source) }),
        target: Some(v1::MigrationPlace { place: Some(target) }),
        overcommit: args.overcommit,
        routes: args.routes,
        traffic: args.traffic,
        display_name: args.name,
    };
    let planned = args.dry_run.then(|| spec(&request));
    // A dry run prints the plan, which has the same warnings.
    let warnings = match args.dry_run {
        true => Vec::new(),
        false => hub_limit::check(&client, Some(spec(&request)), None).await?,
    };
    let answer = client.evacuate(request).await.map_err(refused)?;
    screen.attach("notes", vec![FAILOVER_NOTE].into());
    let note = format!("Note: {FAILOVER_NOTE}");
    if let Some(spec) = planned {
        screen.say(&format!("{} would be closed to newcomers and emptied at one revision:", args.source))?;
        // Where a hub is lost nobody waits for a look at enrollments.
        let start = v1::PlanMigrationStart {
            spec: Some(spec),
            consistency: berth_client::linearizable(),
            ..Default::default()
        };
        let code = plan::report(&client, start, None, |_, _| None, screen).await?;
        screen.say(&note)?;
        return Ok(code);
    }
    hub_limit::report(warnings, screen);
    let (header, migration) = (answer.header.as_ref(), answer.migration.as_ref());
    let name = match migration {
        Some(migration) => migration.name.clone(),
        None => args.source.clone(),
    };
    if args.watch {
        if screen.format == Format::Table {
            screen.remark(&format!("{} is evacuated by {name}", args.source));
            screen.remark(&note);
        }
        return watch::run(&client, name, screen).await;
    }
    let code = verbs::told(&name, "an evacuation, written down", false, header, migration, screen)?;
    // Where nobody was there it is over already.
    let ended = migration.filter(|told| told.phase() == v1::MigrationPhase::Completed);
    if let Some(last) = ended.and_then(|told| told.history.last()) {
        screen.say(&last.reason)?;
    }
    screen.say(&note)?;
    Ok(code)
}

/// Why it was refused; where that is for lack of room, with the way past it.
fn refused(error: Error) -> Failure {
    let is_full = matches!(error.api_error(), Some(ApiError::Rejected(Rejection::Full { .. })));
    let failure = Failure::from(error);
    match is_full {
        true => {
            Failure { message: format!("{}, or go beyond it with --overcommit", failure.message), ..failure }
        }
        false => failure,
    }
}

/// What an evacuation does, as a migration that can be planned.
fn spec(asked: &v1::EvacuateRequest) -> v1::MigrationSpec {
    let selector = match asked.source.as_ref().and_then(|source| source.place.clone()) {
        Some(Place::Hub(hub)) => v1::DeviceSelector { hub, ..Default::default() },
        Some(Place::Stamp(stamp)) => v1::DeviceSelector { stamp, ..Default::default() },
        None => v1::DeviceSelector::default(),
    };
    v1::MigrationSpec {
        mode: v1::MigrationMode::CutOver.into(),
        population: Some(Population::Selector(selector)),
        target: asked.target.clone(),
        routes: asked.routes.clone(),
        traffic: asked.traffic.clone(),
        cordon_source: true,
        overcommit: asked.overcommit,
        automatic: true,
        ..Default::default()
    }
}

/// Finds out whether a name is a hub's or a stamp's.
pub(super) async fn find(client: &Client, name: &str) -> Result<Place, Failure> {
    if let Some(hub) = name.strip_prefix("hub:") {
        return Ok(Place::Hub(hub.to_owned()));
    }
    if let Some(stamp) = name.strip_prefix("stamp:") {
        return Ok(Place::Stamp(stamp.to_owned()));
    }
    let asked = v1::GetHubRequest { name: name.to_owned(), ..Default::default() };
    let is_hub = is_there(client.get_hub(asked).await)?;
    let asked = v1::GetStampRequest { name: name.to_owned(), ..Default::default() };
    let is_stamp = is_there(client.get_stamp(asked).await)?;
    match (is_hub, is_stamp) {
        (true, false) => Ok(Place::Hub(name.to_owned())),
        (false, true) => Ok(Place::Stamp(name.to_owned())),
        (true, true) => Err(Failure::usage(format!(
            "`{name}` is both a hub and a stamp; write hub:{name} or stamp:{name}"
        ))),
        (false, false) => Err(Failure {
            code: EXIT_NOT_FOUND,
            message: format!(
                "there is no hub or stamp `{name}`; `berth hub list` and `berth stamp list` show those there are"
            ),
        }),
    }
}

/// Whether an object was found. A name that is malformed for its kind is none of that kind.
fn is_there<T>(answer: Result<T, Error>) -> Result<bool, Error> {
    match answer {
        Ok(_) => Ok(true),
        Err(error) if error.is_not_found() => Ok(false),
        Err(Error::Refused { code: tonic::Code::InvalidArgument, .. }) => Ok(false),
        Err(error) => Err(error),
    }
}
