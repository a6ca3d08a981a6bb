//! `berth migrate create`: creates a migration. Listed devices are also staged and sealed.

use berth_client::{Client, v1};
use berth_json::migration::done;
use berth_ops::action::accepts_members;
use clap::{ArgGroup, Args};
use v1::migration_place::Place;
use v1::migration_spec::Population;

use super::ids::{IdArgs, IdList};
use super::ramp::RampArgs;
use super::stage::{OnError, Staging};
use super::{actions, evacuate, hub_limit, traffic};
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
    listed: IdArgs,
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
    #[arg(long = "traffic", value_name = "ENDPOINT=CHANGE", help = traffic::HELP, value_parser = traffic::parse_step)]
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
    #[allow(dead_code, reason = "handover is the default, so the flag has no effect")]
    handover: bool,
}

pub(super) async fn run(client: &Client, args: CreateArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let (write, on_error, dry_run) = (args.write.clone(), args.on_error, args.write.dry_run);
    let (request, listed) = args.into_request(client).await?;
    if let Some(ids) = listed.as_ref().filter(|_| dry_run || on_error == OnError::Stop) {
        validate_ids(ids, dry_run, screen)?;
    }
    let warnings = hub_limit::check(client, request.spec.clone(), listed.as_ref()).await?;
    // A retry under the same request ID would find its devices in its own migration.
    if let (Some(ids), Some(spec)) = (&listed, &request.spec)
        && !dry_run
        && on_error == OnError::Stop
        && write.request_id.is_empty()
    {
        let staging = Staging { client, name: "", ids, on_error, write: &write, is_new: true };
        staging.preflight(spec, screen).await?;
    }
    let response = client.create_migration(request).await?;
    hub_limit::report(warnings, screen);
    let (header, migration) = (response.header.as_ref(), response.migration.as_ref());
    match (migration, listed) {
        // A retry with the same request ID returns the first outcome, but that migration may have been
        // deleted.
        (None, _) if !dry_run => Err(Failure::refused(
            "the migration created with this request ID no longer exists, because its devices were \
             rejected or it was deleted; omit --request-id or use a new one",
        )),
        (Some(migration), Some(ids)) if accepts_members(migration) => {
            let (name, is_new) = (migration.name.as_str(), migration.population == 0);
            let staging = Staging { client, name, ids: &ids, on_error, write: &write, is_new };
            staging.run(true, screen).await
        }
        (migration, _) => {
            let name = migration.map_or("the migration", |migration| &migration.name);
            actions::print_result(name, done::CREATED, dry_run, header, migration, screen)
        }
    }
}

/// Rejects malformed IDs before anything is written.
fn validate_ids(ids: &IdList, dry_run: bool, screen: &mut Screen) -> Result<(), Failure> {
    let mut invalid = 0_u64;
    let valid = ids.scan(|line| {
        invalid += 1;
        screen.print_note(&format!("{}: {}", ids.location(line.line), line.problem));
    })?;
    let source = ids.source_name();
    if invalid > 0 {
        return Err(Failure::refused(format!(
            "{invalid} of {} lines in {source} are not valid device IDs, so nothing was written; fix \
             them, or skip them with --on-error continue",
            invalid + valid
        )));
    }
    if valid == 0 {
        return Err(Failure::refused(format!("{source} lists no devices; write one ID per line")));
    }
    if dry_run {
        screen.print_note(&format!(
            "{valid} device IDs in {source} are well-formed; use `berth migrate plan` to check that the \
             devices can be moved"
        ));
    }
    Ok(())
}

impl CreateArgs {
    /// Returns the request and the listed devices, if any.
    async fn into_request(
        self,
        client: &Client,
    ) -> Result<(v1::CreateMigrationRequest, Option<IdList>), Failure> {
        let (spec, listed) = self.spec.into_spec(client).await?;
        let request = v1::CreateMigrationRequest {
            request_id: self.write.request_id,
            reason: self.write.reason,
            validate_only: self.write.dry_run,
            display_name: self.name,
            spec: Some(spec),
            plan_token: self.plan,
        };
        Ok((request, listed))
    }
}

impl SpecArgs {
    /// Returns the specification and the listed devices, if any.
    pub(super) async fn into_spec(
        mut self,
        client: &Client,
    ) -> Result<(v1::MigrationSpec, Option<IdList>), Failure> {
        if let Some(source) = &self.selector.from {
            match evacuate::resolve_place(client, source).await? {
                Place::Hub(hub) => self.selector.hub = Some(hub),
                Place::Stamp(stamp) => self.selector.stamp = Some(stamp),
            }
        }
        let listed = self.listed.into_list()?;
        let population = match listed {
            Some(_) => Population::Listed(v1::ListedPopulation {}),
            None => Population::Selector(self.selector.into_selector()?),
        };
        let mode = match self.mode.cut_over {
            true => v1::MigrationMode::CutOver,
            false => v1::MigrationMode::Handover,
        };
        let target = match &self.target.to {
            Some(name) => Some(evacuate::resolve_place(client, name).await?),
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
        Ok((spec, listed))
    }
}

impl SelectorArgs {
    fn into_selector(self) -> Result<v1::DeviceSelector, Failure> {
        let has_filter = self.hub.is_some()
            || self.stamp.is_some()
            || self.scope.is_some()
            || !self.labels.is_empty()
            || self.status.is_some();
        match (has_filter, self.all) {
            (false, false) => {
                return Err(Failure::usage(
                    "--percent alone samples all devices; confirm with --all, or add --hub, --stamp, \
                     --scope, --label or --status",
                ));
            }
            (true, true) => {
                return Err(Failure::usage(
                    "--all selects every device and cannot be combined with a filter; remove one of them",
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

fn with_rest(waves: Vec<v1::WaveSize>) -> Result<Vec<v1::WaveSize>, Failure> {
    berth_json::parse::with_rest(waves).map_err(|problem| Failure::usage(format!("--wave {problem}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rest_wave_is_appended_once() {
        let read = |texts: &[&str]| with_rest(texts.iter().map(|text| parse::wave(text).unwrap()).collect());
        let waves = |texts: &[&str]| read(texts).unwrap();
        assert_eq!(waves(&["100", "5%"]), waves(&["100", "5%", "rest"]));
        assert_eq!(waves(&["100", "5%"]).len(), 3);
        assert_eq!(waves(&[]), [], "the cluster defaults to a single wave");
        assert!(read(&["rest", "5%"]).unwrap_err().message.contains("--wave rest"));
    }
}
