//! `berth migrate run`: adds a plan before `create`, and then starts and watches the migration.

use berth_client::{Client, v1};
use berth_json::migration::number;
use berth_json::plan::Plan;
use berth_ops::action::{Action, accepts_members};
use berth_ops::review::Review;
use clap::Args;
use v1::PlanConflictClass::{AtTarget, Repeated};

use super::create::{CreateArgs, Creation};
use super::plan::ListPlanner;
use super::stage::{self, Staging};
use super::watch::{self, Goal};
use super::{actions, consent, next, plan, review};
use crate::device::WriteArgs;
use crate::failure::{EXIT_DONE, EXIT_REFUSED, EXIT_UNAVAILABLE, Failure};
use crate::screen::{Format, Screen};
use crate::signals::Signals;

#[derive(Debug, Args)]
#[command(after_help = "\
On a terminal, the command asks before it changes anything. Ctrl-C leaves the migration running.
Without --automatic, you release each further wave, and you can roll back until you complete the migration.
The exit code is 0 only if Azure has confirmed every device at the target. In a script, the command exits with 1
once the migration waits only for members whose risks are not accepted.")]
pub(super) struct RunArgs {
    #[command(flatten)]
    create: CreateArgs,
    #[command(flatten)]
    run: Run,
}

#[derive(Debug, Args)]
struct Run {
    /// Start even if Berth cannot control the DPS assignment of some members
    #[arg(long)]
    accept_no_lever: bool,
    /// Show the plan and the final status in full
    #[arg(long, short)]
    verbose: bool,
    /// The plan omits devices that are not at the target.
    #[arg(skip)]
    skips_devices: bool,
}

pub(super) async fn run(client: &Client, args: RunArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let result = args.run.execute(client, args.create, screen).await;
    // Other commands treat a closed stdout as success.
    let result = result.and_then(|code| Ok(screen.flush().map(|()| code)?));
    result.map_err(|failure| Failure { code: failure.code.max(EXIT_REFUSED), ..failure })
}

impl Run {
    async fn execute(
        mut self,
        client: &Client,
        args: CreateArgs,
        screen: &mut Screen,
    ) -> Result<u8, Failure> {
        let mut creation = Creation::new(client, args, screen).await?;
        creation.validate_ids(screen)?;
        let planner = ListPlanner::new(client, creation.listed.as_ref());
        let planned = creation.new.plan(&planner).await;
        let review = Review::of_plan(&planned);
        let planned = planned?;
        creation.check(&review, &planned, true, screen).await?;
        self.show_plan(&creation.new.spec(), &planner.describe(&planned).await?, screen)?;
        // The text of the plan has shown the risks.
        if screen.format != Format::Table {
            review::report(&review, screen);
        }
        // An automatic cut-over waits for the end of an outage. Any other would fail at its start, after the creation.
        let kinds = if creation.new.spec().automatic { review.losses() } else { review.before_start() };
        if creation.may_ask {
            consent::ask("Move the devices now", kinds, "migration", &review, screen).await?;
            creation.new.accept(kinds);
        } else {
            review.refuse(kinds)?;
        }
        // From here on, the command must name the migration when it is interrupted.
        let signals = Signals::new()?;
        let outcome = creation.create().await?;
        match &outcome.migration {
            Some(migration) if !creation.write.dry_run => {
                self.follow(client, migration, creation.staging(migration), &creation.write, signals, screen)
                    .await
            }
            _ => creation.print(&outcome, screen),
        }
    }

    /// Prints the plan, and fails if the migration could not start.
    fn show_plan(
        &mut self,
        spec: &v1::MigrationSpec,
        plan: &Plan,
        screen: &mut Screen,
    ) -> Result<(), Failure> {
        match screen.format {
            Format::Table => _ = plan::print(spec.mode(), plan, self.verbose, screen)?,
            _ => screen.attach("plan", serde_json::json!(plan)),
        }
        screen.flush()?;
        let mut excluded = plan.conflicts.iter().filter(|conflict| conflict.excludes);
        self.skips_devices = excluded.any(|found| !matches!(found.class(), AtTarget | Repeated));
        let problem = match plan.obstacles.first() {
            Some(obstacle) => obstacle,
            None if self.accept_no_lever || spec.automatic || !plan::lacks_lever(plan) => return Ok(()),
            None if spec.mode() == v1::MigrationMode::Handover => {
                "Berth cannot update DPS for some devices; check their scope, or add --accept-no-lever; if Berth has no hub credentials, use --cut-over"
            }
            None => "Berth cannot update DPS for some devices; check their scope, or add --accept-no-lever",
        };
        Err(Failure::refused(format!("no migration was created: {problem}")))
    }

    /// Stages, starts and watches a new migration. A signal ends only the command.
    async fn follow(
        &self,
        client: &Client,
        migration: &v1::Migration,
        staging: Option<Staging<'_>>,
        write: &WriteArgs,
        mut signals: Signals,
        screen: &mut Screen,
    ) -> Result<u8, Failure> {
        let (name, no) = (migration.name.as_str(), number(&migration.name));
        let is_manual = migration.spec.as_ref().is_some_and(|spec| !spec.automatic);
        let mut hint = format!("`berth migrate status {no}` shows how to continue or cancel the migration");
        let steps = async {
            // The steps print no results of their own, and each write needs its own request ID.
            let quiet = &mut Screen::new(screen.format, Box::new(std::io::sink()), screen.stderr());
            let write = WriteArgs { request_id: String::new(), ..write.clone() };
            let staged = match staging {
                Some(staging) => staging.run(true, quiet).await?,
                None if is_manual => stage::stage_selected(client, name, &write, quiet).await?,
                None => EXIT_DONE,
            };
            if is_manual {
                while accepts_members(&actions::read(client, name).await?) {
                    tokio::time::sleep(watch::POLL_INTERVAL).await;
                }
                let start = Action::Start { accept_no_lever: self.accept_no_lever, accept: Vec::new() };
                if let Err(error) = start.clone().run(client, actions::context(name, &write)).await {
                    return Err(next::explain(client, name, &start, error).await);
                }
            }
            hint = format!("the migration continues, and `berth migrate watch {no}` shows its progress");
            screen.print_note(&format!("Started migration {no}. Ctrl-C leaves it running."));
            let code = watch::run(client, name, Goal::Confirmed, self.verbose, screen).await?;
            screen.flush()?;
            match staged != EXIT_DONE || self.skips_devices {
                true => Err(Failure::refused(format!("migration {no} skipped some devices; see the plan"))),
                false => Ok(code),
            }
        };
        let failure = tokio::select! {
            result = steps => match result {
                Err(failure) if failure.code == EXIT_UNAVAILABLE => failure,
                result => return result,
            },
            _ = signals.next() => Failure::refused("interrupted"),
        };
        Err(Failure { message: format!("{}; {hint}", failure.message), ..failure })
    }
}
