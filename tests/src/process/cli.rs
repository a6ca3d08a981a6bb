//! Runs `berth` commands with a caller's credentials.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::{Cluster, WAIT_TIMEOUT};

/// A `berth` binary and the environment of its commands.
#[derive(Debug, Clone)]
pub struct Cli {
    binary: PathBuf,
    environment: Vec<(String, OsString)>,
}

/// The exit code, stdout and stderr of a command.
#[derive(Debug)]
pub struct CliOutput {
    pub code: Option<i32>,
    pub out: String,
    pub err: String,
}

impl Cli {
    pub fn new(binary: impl AsRef<Path>) -> Self {
        Self { binary: binary.as_ref().to_owned(), environment: Vec::new() }
            .env("BERTH_TIMEOUT", format!("{}s", WAIT_TIMEOUT.as_secs()))
    }

    #[must_use]
    pub fn env(mut self, name: &str, value: impl AsRef<OsStr>) -> Self {
        self.environment.push((name.to_owned(), value.as_ref().to_owned()));
        self
    }

    #[must_use]
    pub fn tls(self, folder: &Path) -> Self {
        self.env("BERTH_TLS", folder)
    }

    #[must_use]
    pub fn token(self, token: &str) -> Self {
        self.env("BERTH_TOKEN", token)
    }

    pub fn run_args(&self, args: &[&str]) -> CliOutput {
        let output = Command::new(&self.binary).args(args).envs(self.environment.clone()).output();
        let output = output.expect("cannot run berth");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        CliOutput { code: output.status.code(), out: text(&output.stdout), err: text(&output.stderr) }
    }

    /// Splits `line` at whitespace and runs it.
    pub fn run(&self, line: &str) -> CliOutput {
        self.run_args(&line.split_whitespace().collect::<Vec<_>>())
    }

    /// Asserts success and returns stdout.
    #[track_caller]
    pub fn ok(&self, line: &str) -> String {
        let output = self.run(line);
        assert_eq!(output.code, Some(0), "{line}: {output:?}");
        output.out
    }

    /// Asserts success and returns the JSON output.
    #[track_caller]
    pub fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} --output json"))).expect("JSON output")
    }

    /// Asserts exit code 1 and returns stderr.
    #[track_caller]
    pub fn fail(&self, line: &str) -> String {
        let output = self.run(line);
        assert_eq!(output.code, Some(1), "{line}: {output:?}");
        output.err
    }
}

impl Cluster {
    /// Returns a CLI that calls one node without TLS or credentials.
    pub fn cli(&self, index: usize) -> Cli {
        Cli::new(&self.binary).env("BERTH_ENDPOINTS", self.nodes[index].client.to_string())
    }

    /// Returns a CLI that calls one node with the certificate of `name`, which may be `node`.
    pub fn cli_as(&self, index: usize, name: &str) -> Cli {
        self.cli(index).tls(&self.certs().client(name))
    }
}
