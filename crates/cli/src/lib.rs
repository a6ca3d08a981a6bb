//! The `berth` command line: parses the arguments and dispatches to a command.
//!
//! Results go to stdout as a table, JSON or JSON lines. Progress and errors go to stderr. The exit codes are
//! defined in [`berth_commands::failure`].

mod access;
mod agent;
mod args;
mod backup;
mod certs;
mod console;
mod gateway;
mod help;
mod hub_names;
mod input;
mod rebuild;
mod recover;
mod restore;
mod server;
mod service;
mod shell;
mod usage;

use std::ffi::OsString;
use std::io::Write;
use std::pin::Pin;
use std::process::ExitCode;
use std::time::Duration;

pub use args::full_command;
use args::{Cli, Command};
use berth_commands::failure::{EXIT_DONE, EXIT_USAGE, Failure};
use berth_commands::logging;
use berth_commands::screen::{self, Screen, StderrHandle};
#[cfg(feature = "lab")]
use berth_lab::{bench, demo, dev, emulator};

/// A node replaces thousands of pages per second on one thread while other threads read them. See the
/// workspace's Cargo.toml.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Time that the remaining tasks of a stopped node get to finish.
const SERVER_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs a command with the process's stdout and stderr. The first argument is the program name.
pub fn main_with<I, T>(args: I) -> ExitCode
where
    I: IntoIterator<Item = T>,
    T: Into<OsString> + Clone,
{
    // With 2 MiB pages, the allocator's partly used blocks add about 70 MB to a node. The call can only fail on old kernels.
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    ExitCode::from(execute(Cli::from_args(args), screen::process_stdout(), Box::new(std::io::stderr()), true))
}

/// Runs a command and returns its exit code. Writes results to `out`, and progress and errors to `err`. A move asks no
/// question.
pub fn run_with<I, T>(args: I, out: Box<dyn Write + Send>, err: Box<dyn Write + Send>) -> u8
where
    I: IntoIterator<Item = T>,
    T: Into<OsString> + Clone,
{
    execute(Cli::from_args(args), out, err, false)
}

/// Like [`run_with`], but on the caller's runtime, so that a simulation can run a command.
pub fn run_async(
    args: Vec<String>,
    out: Box<dyn Write + Send>,
    err: Box<dyn Write + Send>,
) -> Pin<Box<dyn Future<Output = u8>>> {
    Box::pin(async {
        let (cli, mut screen) = match open_screen(Cli::from_args(args), out, err) {
            Ok(opened) => opened,
            Err(code) => return code,
        };
        run(cli, &mut screen).await.unwrap_or_else(|failure| report(&failure, false, &mut screen))
    })
}

/// Not generic, so that the commands are compiled once in this crate instead of in each caller.
fn execute(
    parsed: Result<Cli, clap::Error>,
    out: Box<dyn Write + Send>,
    err: Box<dyn Write + Send>,
    may_ask: bool,
) -> u8 {
    let (cli, mut screen) = match open_screen(parsed, out, err) {
        Ok(opened) => opened,
        Err(code) => return code,
    };
    screen.may_ask = may_ask;
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            return report(
                &Failure::refused(format!("cannot start the runtime: {error}")),
                false,
                &mut screen,
            );
        }
    };
    // A failed node logs while its tasks finish, and the fatal error must be the last line. Other commands
    // exit immediately, because their tasks may be waiting for a node.
    let shutdown_timeout =
        if matches!(cli.command, Command::Server(_)) { SERVER_SHUTDOWN_TIMEOUT } else { Duration::ZERO };
    let is_service = match &cli.command {
        Command::Server(args) => !args.check,
        Command::Agent(_) => true,
        Command::Gateway(args) => args.is_service(),
        _ => false,
    };
    let result = runtime.block_on(run(cli, &mut screen));
    runtime.shutdown_timeout(shutdown_timeout);
    let is_stderr_blocked = !logging::flush();
    match result {
        Ok(code) => code,
        Err(failure) if is_stderr_blocked => failure.code,
        Err(failure) => report(&failure, is_service, &mut screen),
    }
}

/// Returns the exit code instead if the command line asks for help, or is wrong.
fn open_screen(
    parsed: Result<Cli, clap::Error>,
    out: Box<dyn Write + Send>,
    err: Box<dyn Write + Send>,
) -> Result<(Cli, Screen), u8> {
    let mut cli = match parsed {
        Ok(cli) => cli,
        Err(usage) => {
            let (mut stream, code) = if usage.use_stderr() { (err, EXIT_USAGE) } else { (out, EXIT_DONE) };
            // A closed pipe is not an error when printing help.
            let _ = write!(stream, "{}", berth_io::terminal::escape_lines(&usage.render().to_string()));
            let _ = stream.flush();
            return Err(code);
        }
    };
    cli.common.stderr = StderrHandle::new(err);
    cli.common.stderr.connection_flags.clone_from(&cli.connection_flags);
    let screen = Screen::new(cli.common.output, out, cli.common.stderr.clone());
    Ok((cli, screen))
}

async fn run(cli: Cli, screen: &mut Screen) -> Result<u8, Failure> {
    cli.warnings.iter().for_each(|warning| screen.print_diagnostic(&format!("warning: {warning}")));
    let code = dispatch(cli, screen).await?;
    screen.print_closing()?;
    Ok(code)
}

/// Prints a failure, and returns its exit code.
fn report(failure: &Failure, is_service: bool, screen: &mut Screen) -> u8 {
    // Usage errors occur before logging starts.
    if is_service && failure.code != EXIT_USAGE && !screen::stderr_is_terminal() {
        screen.print_note(&logging::fatal_record(&failure.message));
    } else if is_service && logging::is_journal() {
        for line in format!("berth: {}", failure.message).lines() {
            screen.print_note(&format!("{}{line}", logging::ERROR_PREFIX));
        }
    } else if !failure.is_silent() {
        screen.print_diagnostic(&failure.message);
    }
    failure.code
}

async fn dispatch(cli: Cli, screen: &mut Screen) -> Result<u8, Failure> {
    let common = cli.common;
    if matches!(cli.command, Command::Server(_) | Command::Restore(_) | Command::Recover(_)) {
        // A volume's root is often open to all users, and the storage libraries take no file mode.
        // The node's group can still read the audit file.
        let private = rustix::fs::Mode::WGRP | rustix::fs::Mode::RWXO;
        rustix::process::umask(rustix::process::umask(private) | private);
    }
    match cli.command {
        Command::Server(args) => server::run(&common, args, screen).await,
        #[cfg(feature = "lab")]
        Command::Emulator(args) => emulator::run(args, screen).await,
        Command::Gateway(args) => gateway::run(&common, args, screen).await,
        Command::Agent(args) => agent::run(&common, args).await,
        Command::Console(args) => console::run(&common, args, screen).await,
        #[cfg(feature = "lab")]
        Command::Demo(args) => demo::run(&common, args, screen).await,
        #[cfg(feature = "lab")]
        Command::Dev(args) => dev::run(args, screen).await,
        Command::Client(mut command) => {
            Box::pin(cli.short_names.expand(&common, &mut command)).await?;
            command.run(&common, screen).await
        }
        Command::Backup(args) => backup::run(&common, args, screen).await,
        Command::Certs(args) => certs::run(&common, args, screen).await,
        Command::Access(args) => access::run(args, screen).await,
        Command::Restore(args) => restore::run(&common, args, screen).await,
        Command::Recover(args) => recover::run(&common, args, screen).await,
        #[cfg(feature = "lab")]
        Command::Bench(args) => bench::run(&common, args, screen).await,
        #[cfg(feature = "lab")]
        Command::BenchEcho(args) => bench::echo::serve(args, screen).await,
        Command::Completions(args) => shell::completions(&args, screen),
        Command::Version => shell::version(screen),
        Command::Man(args) => shell::man(&args, screen),
    }
}
