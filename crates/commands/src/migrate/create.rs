//! `berth migrate create`: creates a migration. Listed devices are also staged and sealed.

use berth_client::{Client, v1};
use berth_core::counted;
use berth_ops::action::{Outcome, accepts_members};
use berth_ops::review::Review;
use berth_ops::start::{NewMove, Request};
use clap::Args;

use super::ids::IdList;
use super::plan::ListPlanner;
use super::spec::SpecArgs;
use super::stage::{OnError, Staging};
use super::{actions, consent, review};
use crate::device::WriteArgs;
use crate::failure::Failure;
use crate::prompt;
use crate::screen::Screen;

/// Flags of `berth migrate create`.
#[derive(Debug, Args)]
#[command(after_help = "\
List devices by ID or with --ids-file, or use selectors such as --from and --label. Listed devices are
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
    /// Fail if a target hub cannot serve the devices, or if the target check cannot finish
    #[arg(long)]
    require_target: bool,
    /// Do not ask for confirmation on a terminal; this accepts no risk
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    write: WriteArgs,
}

/// A migration that is about to be created. `berth migrate run` shares its steps.
pub(super) struct Creation<'a> {
    client: &'a Client,
    pub(super) new: NewMove,
    pub(super) listed: Option<IdList>,
    pub(super) write: WriteArgs,
    on_error: OnError,
    require_target: bool,
    /// The command can ask a person for confirmation.
    pub(super) may_ask: bool,
}

pub(super) async fn run(client: &Client, args: CreateArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let mut creation = Creation::new(client, args, screen).await?;
    let dry_run = creation.write.dry_run;
    if let Some((ids, valid)) = creation.validate_ids(screen)?
        && dry_run
    {
        screen.print_note(&format!(
            "{valid} in {} {verb} well-formed; use `berth migrate plan` to check that the devices can be moved",
            ids.source_name(),
            valid = counted(valid, "device ID"), verb = if valid == 1 { "is" } else { "are" }
        ));
    }
    let planned = creation.new.plan(&ListPlanner::new(client, creation.listed.as_ref())).await;
    let review = Review::of_plan(&planned);
    match planned {
        Ok(response) => creation.check(&review, &response, !dry_run, screen).await?,
        Err(error) if creation.require_target => return Err(error.into()),
        // A list may be too long to plan and still be valid. Creation reports an invalid spec.
        Err(_) => {}
    }
    let asks = creation.may_ask && review.needs_consent();
    if asks {
        review::report(&review, screen);
        consent::ask("Create the migration", review.losses(), "migration", &review, screen).await?;
        creation.new.accept(review.losses());
    } else {
        review::refuse(&review, review.losses(), screen)?;
    }
    let outcome = creation.create().await?;
    if !asks {
        review::report(&review, screen);
    }
    match outcome.migration.as_ref().and_then(|migration| creation.staging(migration)) {
        Some(staging) => staging.run(true, screen).await,
        None => creation.print(&outcome, screen),
    }
}

impl<'a> Creation<'a> {
    pub(super) async fn new(
        client: &'a Client,
        args: CreateArgs,
        screen: &mut Screen,
    ) -> Result<Self, Failure> {
        let disconnect = args.spec.ramp.nudge.disconnect();
        let (spec, listed) = args.spec.into_spec(client, screen).await?;
        // A plan has a long timeout, but an unreachable cluster must fail within the usual one.
        berth_ops::read::capacity(client, v1::GetCapacityRequest::default()).await?;
        let request = v1::CreateMigrationRequest {
            request_id: args.write.request_id.clone(),
            reason: args.write.reason.clone(),
            display_name: args.name,
            spec: Some(spec),
            plan_token: args.plan,
            ..Default::default()
        };
        Ok(Self {
            client,
            new: NewMove { request: Request::Create(Box::new(request)), disconnect },
            may_ask: !args.write.dry_run && prompt::should_ask(args.yes, listed.as_ref(), screen),
            listed,
            on_error: args.on_error,
            require_target: args.require_target,
            write: args.write,
        })
    }

    /// Rejects malformed IDs before anything is written. Returns the list and its length if it was checked.
    pub(super) fn validate_ids(&self, screen: &mut Screen) -> Result<Option<(&IdList, u64)>, Failure> {
        let Some(ids) = &self.listed else { return Ok(None) };
        if !self.write.dry_run && self.on_error != OnError::Stop {
            return Ok(None);
        }
        let advice = ", so nothing was written; fix them, or skip them with --on-error continue";
        match ids.validate(advice, screen)? {
            0 => Err(Failure::refused(format!(
                "{} lists no devices; write one ID per line",
                ids.source_name()
            ))),
            valid => Ok(Some((ids, valid))),
        }
    }

    /// Applies `--require-target`. With `checks_list`, also fails if staging would reject a listed device.
    pub(super) async fn check(
        &self,
        review: &Review,
        planned: &v1::PlanMigrationResponse,
        checks_list: bool,
        screen: &mut Screen,
    ) -> Result<(), Failure> {
        if self.require_target {
            review::require_target(review)?;
        }
        // A retry under the same request ID would find its devices in its own migration.
        if let Some(ids) = &self.listed
            && checks_list
            && self.on_error == OnError::Stop
            && self.write.request_id.is_empty()
        {
            self.stage(ids, "", true).preflight(&self.new.spec(), planned.clone(), screen).await?;
        }
        Ok(())
    }

    pub(super) async fn create(&self) -> Result<Outcome, Failure> {
        let outcome = self.new.create(self.client, self.write.dry_run).await?;
        // A retry with the same request ID returns the first outcome, but that migration may have been deleted.
        if outcome.migration.is_none() && !self.write.dry_run {
            return Err(Failure::refused(
                "the migration created with this request ID no longer exists, because its devices were \
                 rejected or it was deleted; omit --request-id or use a new one",
            ));
        }
        Ok(outcome)
    }

    /// Returns `None` unless the migration waits for its listed devices.
    pub(super) fn staging(&'a self, migration: &'a v1::Migration) -> Option<Staging<'a>> {
        let ids = self.listed.as_ref()?;
        accepts_members(migration).then(|| self.stage(ids, &migration.name, migration.population == 0))
    }

    pub(super) fn print(&self, outcome: &Outcome, screen: &mut Screen) -> Result<u8, Failure> {
        let migration = outcome.migration.as_ref();
        let name = migration.map_or("the migration", |migration| &migration.name);
        actions::print_result(
            name,
            &outcome.done,
            self.write.dry_run,
            outcome.header.as_ref(),
            migration,
            screen,
        )
    }

    fn stage(&'a self, ids: &'a IdList, name: &'a str, is_new: bool) -> Staging<'a> {
        Staging { client: self.client, name, ids, on_error: self.on_error, write: &self.write, is_new }
    }
}
