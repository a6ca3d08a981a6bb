//! Connection, output and read options that several commands share.

use std::path::PathBuf;
use std::time::Duration;

use berth_client::{Client, Credentials, Error, KeySource, v1};
use berth_proto::token::ReadToken;
use clap::Args;

use crate::failure::{EXIT_UNAVAILABLE, Failure};
use crate::screen::{Format, StderrHandle};
use crate::{connect_notice, parse, present};

/// Help heading of the global options.
const HEADING: &str = "Connection and output";
/// Holds a bearer token. It has no flag, because other users can read a command line.
const TOKEN_VARIABLE: &str = "BERTH_TOKEN";

/// Global options.
#[derive(Debug, Clone, Args)]
pub struct GlobalArgs {
    /// Comma-separated client addresses of one or more nodes
    #[arg(
        long,
        global = true,
        help_heading = HEADING,
        hide_env_values = true,
        env = "BERTH_ENDPOINTS",
        value_name = "A,B,C",
        value_delimiter = ',',
        default_value = "127.0.0.1:7400"
    )]
    pub endpoints: Vec<String>,
    /// True if a flag or variable set the endpoints. Otherwise a configuration file may set them.
    #[arg(skip)]
    pub endpoints_given: bool,
    /// TLS folder with ca.crt, tls.crt and tls.key; a client needs only ca.crt
    #[arg(long, global = true, help_heading = HEADING, hide_env = true, env = "BERTH_TLS", value_name = "DIR")]
    pub tls: Option<PathBuf>,
    /// DNS name in the nodes' certificates [default: node.berth.internal]
    #[arg(long, global = true, help_heading = HEADING, hide_env = true, env = "BERTH_TLS_NAME", value_name = "NAME")]
    pub tls_name: Option<String>,
    /// File with a bearer token; overrides the token in BERTH_TOKEN
    #[arg(long, global = true, help_heading = HEADING, hide_env = true, env = "BERTH_TOKEN_FILE", value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// The token from --token-file or BERTH_TOKEN. Set by [`Self::select_token`].
    #[arg(skip)]
    pub token: Option<KeySource>,
    /// Output format: table, json (or --json) or jsonl (one value per line)
    #[arg(
        long,
        short,
        global = true,
        help_heading = HEADING,
        hide_env = true,
        hide_possible_values = true,
        env = "BERTH_OUTPUT",
        value_name = "FORMAT",
        default_value = "table"
    )]
    pub output: Format,
    /// Timeout per call, including retries, such as 500ms, 10s or 2m
    #[arg(
        long,
        global = true,
        help_heading = HEADING,
        hide_env = true,
        env = "BERTH_TIMEOUT",
        value_name = "DURATION",
        default_value = "10s",
        value_parser = parse::duration
    )]
    pub timeout: Duration,
    /// Name to record with changes; defaults to your user name
    #[arg(
        long,
        global = true,
        help_heading = HEADING,
        hide_env = true,
        env = "BERTH_ACTOR",
        value_parser = parse_actor,
        value_name = "NAME"
    )]
    pub actor: Option<String>,
    /// Destination of progress messages.
    #[arg(skip)]
    pub stderr: StderrHandle,
}

impl GlobalArgs {
    pub fn client(&self) -> Result<Client, Failure> {
        self.client_with(berth_client::Options::default())
    }

    /// The flags replace the deadline and the actor of `options`.
    pub(crate) fn client_with(&self, options: berth_client::Options) -> Result<Client, Failure> {
        let actor = self.actor.clone().unwrap_or_else(user);
        let options = berth_client::Options { deadline: self.timeout, actor, ..options };
        let client = Client::connect_with(&self.endpoints, options, self.credentials()?)?;
        connect_notice::spawn(self.endpoints.clone(), self.timeout, self.stderr.clone());
        Ok(client)
    }

    /// Chooses the token's source after parsing.
    pub fn select_token(&mut self) {
        let is_set = std::env::var_os(TOKEN_VARIABLE).is_some_and(|token| !token.is_empty());
        let variable = is_set.then(|| KeySource::Environment(TOKEN_VARIABLE.to_owned()));
        self.token = self.token_file.clone().map(KeySource::File).or(variable);
    }

    pub fn credentials(&self) -> Result<Credentials, Failure> {
        let mut credentials = Credentials::default();
        if let Some(folder) = &self.tls {
            credentials = credentials.with_tls(folder, self.tls_name.as_deref())?;
        }
        if let Some(source) = &self.token {
            credentials = credentials.with_token(source.clone())?;
        }
        Ok(credentials)
    }

    /// Returns the options for a plain cluster that the command itself has started.
    #[must_use]
    pub fn for_own_cluster(&self, endpoints: Vec<String>) -> Self {
        Self { endpoints, tls: None, token: None, ..self.clone() }
    }
}

/// A node would cut a longer name, and `berth undo --by` would then find nothing.
fn parse_actor(text: &str) -> Result<String, String> {
    let fits = text.len() <= berth_proto::disk::ACTOR_BYTES_MAX;
    fits.then(|| text.to_owned())
        .ok_or_else(|| format!("use at most {} bytes", berth_proto::disk::ACTOR_BYTES_MAX))
}

/// Returns the operating-system user, which is the default actor.
fn user() -> String {
    let from_environment = |variable: &str| std::env::var(variable).ok().filter(|name| !name.is_empty());
    from_environment("USER").or_else(|| from_environment("LOGNAME")).unwrap_or_else(|| {
        let uid = rustix::process::getuid().as_raw().to_string();
        let passwd = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
        let entry = passwd.lines().find(|line| line.split(':').nth(2) == Some(uid.as_str()));
        entry.and_then(|line| line.split(':').next()).map_or_else(|| format!("uid-{uid}"), str::to_owned)
    })
}

/// Timeout of the status request that explains a failed read.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Flags shared by all reads.
#[derive(Debug, Clone, Args)]
pub struct ReadArgs {
    /// Read consistency: linearizable, local, bounded:DURATION (at most 10m) or at-least:TOKEN
    #[arg(long, value_name = "LEVEL", default_value = "linearizable", value_parser = parse::consistency)]
    pub consistency: v1::Consistency,
}

impl ReadArgs {
    /// Converts a read error. Reports if the read token is ahead of the cluster.
    pub async fn explain(&self, client: &Client, error: Error) -> Failure {
        let token = match &self.consistency.level {
            Some(v1::consistency::Level::AtLeast(token)) => ReadToken::decode(token).ok(),
            _ => None,
        };
        let Some(required) = token.filter(|_| error.is_unavailable()).map(|token| token.revision.0) else {
            return error.into();
        };
        match client.with_deadline(STATUS_TIMEOUT).status(v1::StatusRequest {}).await {
            Ok(status) if present::revision(status.header.as_ref()) < required => Failure {
                code: EXIT_UNAVAILABLE,
                message: format!(
                    "no node has reached revision {required} yet, which the read token requires; node {} \
                     is at {}",
                    status.node_id,
                    present::revision(status.header.as_ref())
                ),
            },
            _ => error.into(),
        }
    }
}
