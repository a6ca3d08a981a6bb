//! `berth migrate create`: what a migration is to do, and, where its devices are named, staging them at once.

use berth_client::{Client, v1};
use clap::{ArgGroup, Args};
use v1::migration_place::Place;
use v1::migration_spec::Population;
use v1::wave_size::Size;

use super::ids::{IdArgs, Ids};
use super::ramp::RampArgs;
use super::stage::{OnError, Staging};
use super::{evacuate, hub_limit, traffic, verbs};
use crate::device::WriteArgs;
use crate::failure::Failure;
use crate::parse;
use crate::screen::Screen;

/// Flags of `berth migrate create`.
#[derive(Debug, Args)]
#[command(after_help = "\
Devices are named (ID…, --ids-file), or selected by all of the flags --hub to --percent that are given. Named ones are
staged and sealed at once; selected ones are chosen when the migration is staged.
Each --wave takes so many devices that no wave before has taken; what is left goes with a last one.
Exit code 1 where any device was refused.")]
pub(super) struct CreateArgs {
    #[command(flatten)]
    spec: SpecArgs,
    /// What people call it
    #[arg(long, default_value = "", hide_default_value = true)]
    name: String,
    /// Token of the plan that it is to be like: refused where what it was planned by has changed
    #[arg(long, value_name = "TOKEN", default_value = "", hide_default_value = true)]
    plan: String,
    /// What to do with a named device that is refused
    #[arg(long, default_value = "stop")]
    on_error: OnError,
    #[command(flatten)]
    write: WriteArgs,
}

/// What a migration is to do.
#[derive(Debug, Args)]
#[command(
    group(ArgGroup::new("population").required(true).multiple(true)
        .args(["ids", "ids_file", "from", "hub", "stamp", "scope", "labels", "status", "percent", "all"])),
    group(ArgGroup::new("selector").multiple(true).conflicts_with_all(["ids", "ids_file"])
        .args(["from", "hub", "stamp", "scope", "labels", "status", "percent", "all", "cordon_source"]))
)]
pub(super) struct SpecArgs {
    #[command(flatten)]
    named: IdArgs,
    #[command(flatten)]
    selector: SelectorArgs,
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    mode: ModeArgs,
    #[command(flatten)]
    ramp: RampArgs,
    /// A wave: a number of devices, a percentage such as 5%, or rest; again for the next one
    #[arg(long = "wave", value_name = "SIZE", value_parser = parse::wave)]
    waves: Vec<v1::WaveSize>,
    /// Key of a route that turns to the target's stamp: with the last wave of a cut-over, or when a handover is completed
    #[arg(long = "route", value_name = "KEY")]
    routes: Vec<String>,
    #[arg(long = "traffic", value_name = "ENDPOINT=CHANGE", help = traffic::HELP, value_parser = traffic::step)]
    traffic: Vec<v1::TrafficStep>,
    /// The hub or stamp that is selected takes no newcomers from now on
    #[arg(long)]
    cordon_source: bool,
    /// Take seats beyond the target's hard capacity
    #[arg(long)]
    overcommit: bool,
    /// Whoever leads stages, starts and completes it without being asked again, also where the provisioning service would not send
    /// all devices (as with --accept-no-lever); it cannot be rolled back once it is completed
    #[arg(long)]
    automatic: bool,
}

#[derive(Debug, Args)]
struct SelectorArgs {
    /// Devices on this hub
    #[arg(long, alias = "from-hub")]
    hub: Option<String>,
    /// Devices on any hub of this stamp
    #[arg(long, alias = "from-stamp")]
    stamp: Option<String>,
    /// Devices on this hub or stamp
    #[arg(long, value_name = "HUB|STAMP", conflicts_with_all = ["hub", "stamp"])]
    from: Option<String>,
    /// Devices of this scope
    #[arg(long)]
    scope: Option<String>,
    /// Devices with all of these labels
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse::label)]
    labels: Vec<(String, String)>,
    /// Devices with this status
    #[arg(long, value_parser = parse::status)]
    status: Option<v1::MappingStatus>,
    /// So much of these, such as 5% or 0.25%, always the same devices
    #[arg(long, value_name = "PERCENT", value_parser = parse::percent)]
    percent: Option<u32>,
    /// Every device there is: has to be said where nothing else narrows the population down
    #[arg(long)]
    all: bool,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct TargetArgs {
    /// Target hub or stamp
    #[arg(long, value_name = "HUB|STAMP")]
    to: Option<String>,
    /// Host name of the hub that they go to
    #[arg(long, value_name = "HUB")]
    to_hub: Option<String>,
    /// Name of the stamp that they go to: those of its hubs that have room
    #[arg(long, value_name = "STAMP")]
    to_stamp: Option<String>,
}

#[derive(Debug, Args)]
#[group(multiple = false)]
struct ModeArgs {
    /// All devices of a wave are at their target at one revision; the provisioning service follows
    #[arg(long)]
    cut_over: bool,
    /// Each device keeps its source until it was seen at its target: the provisioning service is told first, and the device
    /// registers again (the default)
    #[arg(long)]
    #[allow(dead_code, reason = "said or not, it is what happens without --cut-over")]
    handover: bool,
}

pub(super) async fn run(client: &Client, args: CreateArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let (write, on_error, dry_run) = (args.write.clone(), args.on_error, args.write.dry_run);
    let (request, named) = args.into_request(client).await?;
    if let Some(ids) = named.as_ref().filter(|_| dry_run || on_error == OnError::Stop) {
        check(ids, dry_run, screen)?;
    }
    let warnings = hub_limit::check(client, request.spec.clone(), named.as_ref()).await?;
    // A retry under the same request ID would find its devices in its own migration.
    if let (Some(ids), Some(spec)) = (&named, &request.spec)
        && !dry_run
        && on_error == OnError::Stop
        && write.request_id.is_empty()
    {
        let staging = Staging { client, name: "the migration", ids, on_error, write: &write, is_new: true };
        staging.preflight(spec, screen).await?;
    }
    let answer = client.create_migration(request).await?;
    hub_limit::report(warnings, screen);
    let (header, migration) = (answer.header.as_ref(), answer.migration.as_ref());
    match (migration, named) {
        // Asked once more under its request ID, a creation is told as it was; what it has made may be gone since.
        (None, _) if !dry_run => Err(Failure::refused(
            "what was written down under this request ID is gone again, since its devices were refused or somebody had it \
             forgotten: leave --request-id out, or give another",
        )),
        (Some(migration), Some(ids)) if takes_members(migration) => {
            let (name, is_new) = (migration.name.as_str(), migration.population == 0);
            let staging = Staging { client, name, ids: &ids, on_error, write: &write, is_new };
            staging.run(true, screen).await
        }
        (migration, _) => {
            let name = migration.map_or("the migration", |migration| &migration.name);
            verbs::told(name, "written down", dry_run, header, migration, screen)
        }
    }
}

/// Whether devices can be staged in a migration.
fn takes_members(migration: &v1::Migration) -> bool {
    matches!(migration.phase(), v1::MigrationPhase::Planned | v1::MigrationPhase::Staging)
}

/// Refuses malformed IDs before anything is written.
fn check(ids: &Ids, dry_run: bool, screen: &mut Screen) -> Result<(), Failure> {
    let mut bad = 0_u64;
    let good = ids.scan(|line| {
        bad += 1;
        screen.remark(&format!("{}: {}", ids.place(line.line), line.problem));
    })?;
    let told = ids.told();
    if bad > 0 {
        return Err(Failure::refused(format!(
            "{bad} of {} lines of {told} are no device IDs; nothing is written: mend them, or pass them over with --on-error \
             continue",
            bad + good
        )));
    }
    if good == 0 {
        return Err(Failure::refused(format!("{told} names no device; write one ID a line")));
    }
    if dry_run {
        screen.remark(&format!(
            "{good} device IDs of {told} are well-formed; whether they can be moved is seen once the migration is written down \
             (`berth migrate stage --dry-run`)"
        ));
    }
    Ok(())
}

impl CreateArgs {
    /// What the cluster is asked for, and the devices that are named beside it.
    async fn into_request(
        self,
        client: &Client,
    ) -> Result<(v1::CreateMigrationRequest, Option<Ids>), Failure> {
        let (spec, named) = self.spec.into_spec(client).await?;
        let request = v1::CreateMigrationRequest {
            request_id: self.write.request_id,
            reason: self.write.reason,
            validate_only: self.write.dry_run,
            display_name: self.name,
            spec: Some(spec),
            plan_token: self.plan,
        };
        Ok((request, named))
    }
}

impl SpecArgs {
    /// What the migration is to do, and the devices that are named beside it.
    pub(super) async fn into_spec(
        mut self,
        client: &Client,
    ) -> Result<(v1::MigrationSpec, Option<Ids>), Failure> {
        if let Some(source) = &self.selector.from {
            match evacuate::find(client, source).await? {
                Place::Hub(hub) => self.selector.hub = Some(hub),
                Place::Stamp(stamp) => self.selector.stamp = Some(stamp),
            }
        }
        let named = self.named.named()?;
        let population = match named {
            Some(_) => Population::Listed(v1::ListedPopulation {}),
            None => Population::Selector(self.selector.into_selector()?),
        };
        let mode = match self.mode.cut_over {
            true => v1::MigrationMode::CutOver,
            false => v1::MigrationMode::Handover,
        };
        let target = match &self.target.to {
            Some(name) => Some(evacuate::find(client, name).await?),
            None => self.target.to_hub.map(Place::Hub).or(self.target.to_stamp.map(Place::Stamp)),
        };
        let spec = v1::MigrationSpec {
            mode: mode.into(),
            population: Some(population),
            target: Some(v1::MigrationPlace { place: target }),
            waves: with_rest(self.waves)?,
            routes: self.routes,
            traffic: self.traffic,
            cordon_source: self.cordon_source,
            overcommit: self.overcommit,
            automatic: self.automatic,
            ramp: self.ramp.into_message()?,
        };
        Ok((spec, named))
    }
}

impl SelectorArgs {
    fn into_selector(self) -> Result<v1::DeviceSelector, Failure> {
        let is_narrow = self.hub.is_some()
            || self.stamp.is_some()
            || self.scope.is_some()
            || !self.labels.is_empty()
            || self.status.is_some();
        match (is_narrow, self.all) {
            (false, false) => {
                return Err(Failure::usage(
                    "--percent alone is of every device there is; say --all too, or narrow it down with --hub, --stamp, \
                     --scope, --label or --status",
                ));
            }
            (true, true) => {
                return Err(Failure::usage(
                    "--all means every device there is, and another flag narrows them down; leave one of the two out",
                ));
            }
            _ => {}
        }
        Ok(v1::DeviceSelector {
            hub: self.hub.unwrap_or_default(),
            stamp: self.stamp.unwrap_or_default(),
            scope: self.scope.unwrap_or_default(),
            labels: self.labels.into_iter().collect(),
            status: self.status.unwrap_or_default().into(),
            basis_points: self.percent.unwrap_or_default(),
            everything: self.all,
        })
    }
}

/// The last wave takes what is left, said or not.
fn with_rest(mut waves: Vec<v1::WaveSize>) -> Result<Vec<v1::WaveSize>, Failure> {
    let is_rest = |wave: &v1::WaveSize| matches!(wave.size, Some(Size::Rest(_)));
    match waves.iter().position(is_rest) {
        Some(at) if at + 1 < waves.len() => {
            let problem = "--wave rest leaves nothing to the waves after it; it comes last, or is left out";
            return Err(Failure::usage(problem));
        }
        None if !waves.is_empty() => waves.push(v1::WaveSize { size: Some(Size::Rest(v1::WaveRest {})) }),
        _ => {}
    }
    Ok(waves)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_last_wave_takes_the_rest_once() {
        let read = |texts: &[&str]| with_rest(texts.iter().map(|text| parse::wave(text).unwrap()).collect());
        let waves = |texts: &[&str]| read(texts).unwrap();
        assert_eq!(waves(&["100", "5%"]), waves(&["100", "5%", "rest"]));
        assert_eq!(waves(&["100", "5%"]).len(), 3);
        assert_eq!(waves(&[]), [], "one wave of all is what the cluster makes of none");
        assert!(read(&["rest", "5%"]).unwrap_err().message.contains("--wave rest"));
    }
}
