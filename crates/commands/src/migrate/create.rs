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
List devices by ID or with --ids-file, or use selectors such as --hub and --label. Listed devices are
staged and sealed immediately. Selectors are evaluated at staging, and all of them must match.
Each --wave takes members that are not in an earlier wave. Any remaining members form a final wave.
The exit code is 1 if any device was rejected.")]
pub(super) struct CreateArgs {
    #[command(flatten)]
    spec: SpecArgs,
    /// Display name of the migration
    #[arg(long, default_value = "", hide_default_value = true)]
    name: String,
    /// Token from `berth migrate plan`; fail if the plan is stale
    #[arg(long, value_name = "TOKEN", default_value = "", hide_default_value = true)]
    plan: String,
    /// Action if a listed device is rejected
    #[arg(long, default_value = "stop")]
    on_error: OnError,
    #[command(flatten)]
    write: WriteArgs,
}

/// Specification of a migration.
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
    /// Wave size: a device count, a percentage such as 5%, or rest; repeat for each wave
    #[arg(long = "wave", value_name = "SIZE", value_parser = parse::wave)]
    waves: Vec<v1::WaveSize>,
    /// Route to switch to the target stamp with the last cut-over wave, or when a handover completes
    /// (repeatable)
    #[arg(long = "route", value_name = "KEY")]
    routes: Vec<String>,
    #[arg(long = "traffic", value_name = "ENDPOINT=CHANGE", help = traffic::HELP, value_parser = traffic::step)]
    traffic: Vec<v1::TrafficStep>,
    /// Cordon the source hub or stamp when the migration is created
    #[arg(long)]
    cordon_source: bool,
    /// Reserve capacity beyond the target's hard limit
    #[arg(long)]
    overcommit: bool,
    /// Let the leader stage, start and complete the migration; implies --accept-no-lever. A completed
    /// migration cannot be rolled back
    #[arg(long)]
    automatic: bool,
}

#[derive(Debug, Args)]
struct SelectorArgs {
    /// Select devices on this hub
    #[arg(long, alias = "from-hub")]
    hub: Option<String>,
    /// Select devices in this stamp
    #[arg(long, alias = "from-stamp")]
    stamp: Option<String>,
    /// Select devices on this hub or stamp
    #[arg(long, value_name = "HUB|STAMP", conflicts_with_all = ["hub", "stamp"])]
    from: Option<String>,
    /// Select devices in this scope
    #[arg(long)]
    scope: Option<String>,
    /// Select devices with this label (repeatable; all must match)
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse::label)]
    labels: Vec<(String, String)>,
    /// Select devices with this status
    #[arg(long, value_parser = parse::status)]
    status: Option<v1::MappingStatus>,
    /// Select a deterministic sample of the matching devices, such as 5% or 0.25%
    #[arg(long, value_name = "PERCENT", value_parser = parse::percent)]
    percent: Option<u32>,
    /// Select all devices; required if there is no other selector
    #[arg(long)]
    all: bool,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct TargetArgs {
    /// Target hub or stamp
    #[arg(long, value_name = "HUB|STAMP")]
    to: Option<String>,
    /// Host name of the target hub
    #[arg(long, value_name = "HUB")]
    to_hub: Option<String>,
    /// Target stamp; members go to its hubs that have free capacity
    #[arg(long, value_name = "STAMP")]
    to_stamp: Option<String>,
}

#[derive(Debug, Args)]
#[group(multiple = false)]
struct ModeArgs {
    /// Switch all mappings of a wave atomically, then update the enrollments
    #[arg(long)]
    cut_over: bool,
    /// Update the enrollments first, and switch each mapping when its device arrives at the target (default)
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
