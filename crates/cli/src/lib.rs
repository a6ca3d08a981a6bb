//! What do operators type?
//!
//! The command line of Berth: `berth server` runs a node, everything else talks to a cluster through the client
//! library. Results go to stdout as a table, JSON or JSON lines; progress and errors go to stderr, an error as one
//! clear sentence. Exit codes: 0 done, 1 refused or failed, 2 wrong usage, 3 not found, 4 unavailable.

mod args;
mod gateway;
mod server;
mod shell;
mod usage;

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

pub use args::full_command;
use args::{Cli, Command};
use berth_commands::failure::{self, EXIT_DONE, EXIT_USAGE, Failure};
use berth_commands::screen::{self, Remarks, Screen};
use berth_commands::{
    apply, cluster, device, export, import, logging, lookup, migrate, place, reconcile, report, topology,
};
#[cfg(feature = "lab")]
use berth_lab::{bench, demo, emulator};

/// A node replaces thousands of pages a second on one thread while others read them; see Cargo.toml.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// How long a node that has stopped gives the rest of its tasks to end.
const SERVER_END_WAIT: Duration = Duration::from_secs(1);

/// Runs one command line, its first word being the program's name, on the process's own stdout and stderr.
pub fn main_with<I, T>(args: I) -> ExitCode
where
    I: IntoIterator<Item = T>,
    T: Into<OsString> + Clone,
{
    ExitCode::from(run_with(args, Box::new(std::io::stdout()), Box::new(std::io::stderr())))
}

/// Runs one command line with its results on `out`, and progress and errors on `err`; returns the exit code.
pub fn run_with<I, T>(args: I, out: Box<dyn Write + Send>, err: Box<dyn Write + Send>) -> u8
where
    I: IntoIterator<Item = T>,
    T: Into<OsString> + Clone,
{
    perform(Cli::read(args), out, err)
}

/// Not generic, so that this crate holds the machine code of all commands; each program would have its own otherwise.
fn perform(read: Result<Cli, clap::Error>, out: Box<dyn Write + Send>, mut err: Box<dyn Write + Send>) -> u8 {
    let mut cli = match read {
        Ok(cli) => cli,
        Err(usage) => {
            let (mut to, code) = if usage.use_stderr() { (err, EXIT_USAGE) } else { (out, EXIT_DONE) };
            // Help that nobody reads any more is no failure.
            let _ = write!(to, "{}", usage.render());
            let _ = to.flush();
            return code;
        }
    };
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            let _ = writeln!(err, "berth: cannot start the runtime: {error}");
            return failure::EXIT_REFUSED;
        }
    };
    // What a failed node still closes is logged, and the reason why it ended shall be the last word. Tasks of other
    // commands may wait for a node, which shall not keep them from ending.
    let end_wait = if matches!(cli.command, Command::Server(_)) { SERVER_END_WAIT } else { Duration::ZERO };
    let is_service = match &cli.command {
        Command::Server(_) => true,
        Command::Gateway(args) => args.is_service(),
        _ => false,
    };
    cli.common.remarks = Remarks::to(err);
    let mut screen = Screen::new(cli.common.output, out, cli.common.remarks.clone());
    let result = runtime.block_on(dispatch(cli, &mut screen)).and_then(|code| {
        screen.flush()?;
        Ok(code)
    });
    runtime.shutdown_timeout(end_wait);
    match result {
        Ok(code) => code,
        Err(failure) => {
            // Usage errors occur before logging starts.
            if is_service && failure.code != EXIT_USAGE && !screen::stderr_is_terminal() {
                screen.remark(&logging::fatal_record(&failure.message));
            } else if !failure.is_silent() {
                screen.complain(&failure.message);
            }
            failure.code
        }
    }
}

async fn dispatch(cli: Cli, screen: &mut Screen) -> Result<u8, Failure> {
    let common = cli.common;
    match cli.command {
        Command::Server(args) => server::run(args).await,
        #[cfg(feature = "lab")]
        Command::Emulator(args) => emulator::run(args, screen).await,
        Command::Gateway(args) => gateway::run(&common, args, screen).await,
        #[cfg(feature = "lab")]
        Command::Demo(args) => demo::run(&common, args, screen).await,
        Command::Lookup(args) => lookup::run(&common, args, screen).await,
        Command::Report(args) => report::run(&common, args, screen).await,
        Command::Reconcile(args) => reconcile::run(&common, args, screen).await,
        Command::Migrate(args) => migrate::run(&common, *args, screen).await,
        Command::Evacuate(args) => migrate::evacuate(&common, args, screen).await,
        Command::Device(args) => device::run(&common, args, screen).await,
        Command::Import(args) => import::run(&common, args, screen).await,
        Command::Export(args) => export::run(&common, args, screen).await,
        Command::Apply(args) => apply::run(&common, args, screen).await,
        Command::Stamp(args) => topology::run(&common, args, screen).await,
        Command::Hub(args) => topology::run(&common, args, screen).await,
        Command::Scope(args) => topology::run(&common, args, screen).await,
        Command::Route(args) => topology::run(&common, args, screen).await,
        Command::Capacity(args) => place::capacity(&common, args, screen).await,
        Command::Suggest(args) => place::suggest(&common, args, screen).await,
        Command::Cluster(args) => cluster::run(&common, args, screen).await,
        Command::Status => cluster::run(&common, cluster::ClusterArgs::STATUS, screen).await,
        #[cfg(feature = "lab")]
        Command::Bench(args) => bench::run(&common, args, screen).await,
        #[cfg(feature = "lab")]
        Command::BenchEcho(args) => bench::echo::serve(args, screen).await,
        Command::Completions(args) => shell::completions(&args, screen),
        Command::Version => shell::version(screen),
        Command::Man(args) => shell::man(&args, screen),
    }
}
