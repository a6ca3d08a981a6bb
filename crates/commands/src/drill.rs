//! `berth drill`: checks Berth's assumptions about Azure with one temporary device.
//!
//! A signal stops the drill between calls. A call that was abandoned could create something after the clean-up.

mod azure;
mod clean;
mod report;
mod savings;
mod steps;

use std::cell::Cell;
use std::time::Duration;

use berth_client::{Client, v1};
use berth_core::HubName;
use clap::Args;
use tokio::time::Instant;

use self::azure::Azure;
use self::report::Report;
use crate::failure::Failure;
use crate::options::GlobalArgs;
use crate::parse;
use crate::prompt;
use crate::screen::{Screen, StderrHandle};
use crate::signals::Signals;

const NAME_PREFIX: &str = "berth-drill-";
const NAME_DIGITS: usize = 16;
/// Keeps the drill's reads below a quarter of DPS's quota.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Recorded with each change to the directory.
const REASON: &str = "berth drill";

/// Flags of `berth drill`.
#[derive(Debug, Args)]
#[command(after_help = "\
The drill enrolls one device, moves it with a migration, rolls it back and removes it. It changes no other device.
A REF is file:PATH or env:NAME with a connection string, token-file:PATH, managed-identity or workload-identity.
Exit codes: 1 if an assumption differs, the drill stops early, or something remains.")]
pub struct DrillArgs {
    /// ID scope of the DPS instance
    #[arg(long, value_name = "SCOPE")]
    scope: String,
    /// Hub at which the device starts
    #[arg(long, value_name = "HUB")]
    from: HubName,
    /// Hub to which the device moves
    #[arg(long, value_name = "HUB")]
    to: HubName,
    /// DPS credential with EnrollmentRead, EnrollmentWrite, RegistrationStatusRead and RegistrationStatusWrite
    #[arg(long, value_name = "REF")]
    dps_credential: String,
    /// Hub credential with RegistryRead, RegistryWrite and ServiceConnect; repeat it for each hub's connection string
    #[arg(long, value_name = "REF", required = true, value_delimiter = ',')]
    hub_credential: Vec<String>,
    /// Enroll the device through a temporary enrollment group, and move it by changing the group's hub
    #[arg(long)]
    group: bool,
    /// Do not ask for confirmation; required without a terminal
    #[arg(long, short)]
    yes: bool,
    /// Only remove what the drill with this name has left behind
    #[arg(long, value_name = "NAME", value_parser = drill_name)]
    clean: Option<String>,
    #[command(flatten)]
    azure: crate::azure_args::AzureArgs,
    /// Time limit for each wait for the cluster
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse::duration)]
    time_limit: Duration,
    /// Time that Azure gets to show a change before an assumption differs
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse::duration)]
    azure_lag: Duration,
}

fn drill_name(text: &str) -> Result<String, String> {
    let is_random = |digits: &str| {
        digits.len() == NAME_DIGITS && digits.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
    };
    match text.strip_prefix(NAME_PREFIX).is_some_and(is_random) {
        true => Ok(text.to_owned()),
        false => Err(format!(
            "not the name of a drill; expected `{NAME_PREFIX}` and the {NAME_DIGITS} hexadecimal digits that it printed"
        )),
    }
}

/// One run of the drill. `name` names the enrollment or group, the device and the migration.
struct Drill {
    name: String,
    args: DrillArgs,
    client: Client,
    azure: Azure,
    stderr: StderrHandle,
    /// The signal that has asked the drill to stop.
    signal: Cell<Option<&'static str>>,
}

pub async fn run(common: &GlobalArgs, args: DrillArgs, screen: &mut Screen) -> Result<u8, Failure> {
    if args.from.same_hub(&args.to) {
        return Err(Failure::usage(format!("--from and --to both name `{}`; specify two hubs", args.to)));
    }
    let client = common.client()?;
    let request = v1::GetScopeRequest { name: args.scope.clone(), consistency: None };
    let scope = client.get_scope(request).await?.scope.unwrap_or_default();
    let name = args.clean.clone();
    let name = name.unwrap_or_else(|| format!("{NAME_PREFIX}{:0NAME_DIGITS$x}", berth_host::random::<u64>()));
    let azure = Azure::new(&args, &scope, &name).await?;
    let drill = Drill { name, args, client, azure, stderr: screen.stderr(), signal: Cell::new(None) };
    let is_clean_only = drill.args.clean.is_some();
    if !is_clean_only {
        drill.check_scope(&scope)?;
        drill.assign(true).await?;
        drill.confirm().await?;
        drill.azure.check_access().await.map_err(|failure| {
            Failure::refused(format!("the access check failed, so nothing was created: {}", failure.message))
        })?;
    }

    let mut signals = Signals::new().map_err(|error| Failure::refused(error.to_string()))?;
    let second_signal = async {
        drill.signal.set(Some(signals.next().await));
        drill.stderr.line("Stopping after the clean-up. A second signal stops at once.");
        signals.next().await
    };
    let mut report = Report::new(&drill.name, is_clean_only);
    let work = Box::pin(async {
        if !is_clean_only {
            report.failure = drill.run_steps(&mut report.findings).await.err();
            drill.stderr.line("Step 6 of 6: remove everything that the drill created");
        }
        drill.clean().await
    });
    let remains = tokio::select! {
        remains = work => remains,
        signal = second_signal => vec![format!("anything named {}: {signal} stopped the clean-up", drill.name)],
    };
    report.print(&remains, screen)
}

impl Drill {
    /// Checks that the cluster can move a device of this scope between the hubs.
    fn check_scope(&self, scope: &v1::Scope) -> Result<(), Failure> {
        let name = &scope.name;
        if scope.credential_ref.is_empty() {
            return Err(Failure::refused(format!(
                "the nodes have no credential for scope `{name}`; run `berth scope update {name} --credential-ref REF`"
            )));
        }
        let linked: Vec<_> = scope.linked_hubs.iter().filter_map(|hub| HubName::parse(hub).ok()).collect();
        match self.azure.hubs.iter().find(|hub| !linked.iter().any(|link| link.same_hub(&hub.name))) {
            None => Ok(()),
            Some(hub) => Err(Failure::refused(format!(
                "hub `{}` is not linked to scope `{name}` in the topology; choose one that `berth scope get {name}` lists",
                hub.name
            ))),
        }
    }

    async fn confirm(&self) -> Result<(), Failure> {
        let Self { name, args: DrillArgs { from, to, .. }, .. } = self;
        let enrollment = if self.args.group { "an enrollment group" } else { "an enrollment" };
        for line in [
            format!("The drill creates these, all named {name}, and removes them afterwards:"),
            format!("  {enrollment} and a registration record in {}", self.azure.dps.host()),
            format!("  a device identity in {from} and in {to}"),
            "  a device and a migration in the directory".to_owned(),
        ] {
            self.stderr.line(&line);
        }
        if !self.args.yes {
            if !prompt::is_interactive() {
                return Err(Failure::usage(
                    "the drill needs confirmation; run it on a terminal, or add --yes",
                ));
            }
            self.stderr.line("Continue? [y/N]");
            if !prompt::read_yes().await {
                return Err(Failure::refused("the drill was not confirmed; nothing was created"));
            }
        }
        self.stderr.line(&format!("If the drill is killed, repeat the command with `--clean {name}`."));
        Ok(())
    }

    fn check_signal(&self) -> Result<(), Failure> {
        self.signal.get().map_or(Ok(()), |signal| Err(Failure::refused(format!("interrupted by {signal}"))))
    }
}

/// Waits until the next poll is due. Returns false at once if `limit` has passed since `start`.
async fn next_poll(start: Instant, limit: Duration) -> bool {
    let has_time = start.elapsed() < limit;
    if has_time {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    has_time
}

fn has_ended(migration: &v1::Migration) -> bool {
    use v1::MigrationPhase::{Cancelled, Completed, RolledBack};
    matches!(migration.phase(), Completed | RolledBack | Cancelled)
}
