//! Shell completions, manual pages and the version.

use std::io::Write;
use std::path::PathBuf;

use berth_commands::failure::{EXIT_DONE, Failure};
use berth_commands::screen::{Format, Screen};
use clap::Args;
use clap_complete::Shell;

use crate::args::full_command;

/// Flags of `berth completions`.
#[derive(Debug, Args)]
pub(crate) struct CompletionsArgs {
    /// Shell to generate completions for
    shell: Shell,
}

/// Flags of `berth man`.
#[derive(Debug, Args)]
pub(crate) struct ManArgs {
    /// Output directory; created if missing
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
}

pub(crate) fn completions(args: &CompletionsArgs, screen: &mut Screen) -> Result<u8, Failure> {
    // The generator panics if a write fails, so it writes to a buffer first.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut full_command(), "berth", &mut script);
    screen.stdout().write_all(&script)?;
    Ok(EXIT_DONE)
}

pub(crate) fn man(args: &ManArgs, screen: &mut Screen) -> Result<u8, Failure> {
    std::fs::create_dir_all(&args.out).map_err(|e| Failure::file("create the directory", &args.out, &e))?;
    clap_mangen::generate_to(full_command(), &args.out)
        .map_err(|e| Failure::file("write manual pages into", &args.out, &e))?;
    screen.print_text(&format!("Wrote the manual pages to {}.", args.out.display()))?;
    Ok(EXIT_DONE)
}

pub(crate) fn version(screen: &mut Screen) -> Result<u8, Failure> {
    let version = env!("CARGO_PKG_VERSION");
    match screen.format {
        Format::Table => screen.print_text(&format!("berth {version}"))?,
        Format::Json | Format::Jsonl => screen.print_object(&serde_json::json!({ "version": version }))?,
    }
    Ok(EXIT_DONE)
}
