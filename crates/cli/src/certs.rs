//! `berth certs`: a small certificate authority for one cluster.
//!
//! The certificate directory holds `authority/`, `node/` and one folder for each client.

mod authority;
mod changes;
mod files;
mod issue;
mod show;

use std::fs;
use std::path::{Path, PathBuf};

use berth_auth::tls::{CA_FILE, DEFAULT_NODE_NAME};
use berth_commands::failure::Failure;
use berth_commands::options::GlobalArgs;
use berth_commands::replaced::SetKind;
use berth_commands::screen::Screen;
use berth_io::shell;
use clap::{Args, Subcommand};
use rustls::pki_types::ServerName;
use serde_json::json;

use self::authority::{AUTHORITY_FOLDER, Authority, RotationStep};
use self::issue::{NODE_FOLDER, Subject};
use crate::backup::{print, refused};

const HOSTS: SetKind = SetKind {
    noun: "host",
    loss: "HOSTS_REMOVED",
    advice: "--host replaces all hosts, so repeat it for each one",
};

/// Flags of `berth certs`.
#[derive(Debug, Args)]
pub(crate) struct CertsArgs {
    #[command(subcommand)]
    command: CertsCommand,
}

#[derive(Debug, Subcommand)]
enum CertsCommand {
    /// Create an authority and the node certificate, or add clients to an existing authority
    Create {
        #[command(flatten)]
        issue: IssueArgs,
        /// Issue a client certificate in DIR/NAME; can be repeated
        #[arg(long = "client", value_name = "NAME", value_delimiter = ',', value_parser = parse_client)]
        clients: Vec<String>,
        /// Add a host name or IP address to the node certificate; can be repeated
        #[arg(long = "host", value_name = "HOST", value_delimiter = ',', value_parser = parse_host)]
        hosts: Vec<String>,
    },
    /// Renew the node and client certificates, keeping their keys
    Renew {
        #[command(flatten)]
        issue: IssueArgs,
        /// Replace the additional host names of the node certificate; can be repeated
        #[arg(long = "host", value_name = "HOST", value_delimiter = ',', value_parser = parse_host)]
        hosts: Vec<String>,
        /// Let --host drop host names: HOSTS_REMOVED
        #[arg(long, value_name = "KIND", value_parser = |text: &str| HOSTS.parse_loss(text))]
        accept: Option<String>,
    },
    /// Run the next of three steps that replace the authority and all keys
    #[command(after_help = "\
Step 1 trusts a new authority, step 2 issues new keys and certificates, and step 3 removes the old authority.
After each step, copy the folders to all nodes and clients, and wait until the nodes have loaded them.")]
    Rotate(IssueArgs),
    /// Show the certificates of a folder, a file or a listening port
    #[command(
        after_help = "The command does not verify trust. It exits with 1 if a certificate is outside its validity period."
    )]
    Show {
        /// A folder, a PEM file or HOST:PORT
        target: String,
    },
}

#[derive(Debug, Args)]
struct IssueArgs {
    /// Certificate directory
    dir: PathBuf,
    /// Lifetime of node and client certificates; by default a new one gets 365, and any other keeps its own
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=3_650))]
    days: Option<u16>,
}

fn parse_client(name: &str) -> Result<String, String> {
    let is_valid = name.len() <= 64
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || ".-_@".contains(c));
    match is_valid {
        true => Ok(name.to_owned()),
        false => Err("use 1 to 64 letters, digits and `.-_@`, starting with a letter or digit".to_owned()),
    }
}

fn parse_host(host: &str) -> Result<String, String> {
    match ServerName::try_from(host.strip_prefix("*.").unwrap_or(host)) {
        // A certificate has one form of each IPv6 address.
        Ok(ServerName::IpAddress(address)) if !host.starts_with('*') => {
            Ok(std::net::IpAddr::from(address).to_string())
        }
        Ok(_) => Ok(host.trim_end_matches('.').to_ascii_lowercase()),
        Err(_) => Err("expected a DNS name or an IP address, without a port".to_owned()),
    }
}

pub(crate) async fn run(common: &GlobalArgs, args: CertsArgs, screen: &mut Screen) -> Result<u8, Failure> {
    match args.command {
        CertsCommand::Create { issue, clients, hosts } => {
            let name = common.tls_name.as_deref().unwrap_or(DEFAULT_NODE_NAME);
            let name = parse_host(name).map_err(|e| Failure::usage(format!("--tls-name `{name}`: {e}")))?;
            create(&issue, Subject::node(name, hosts), clients, screen)
        }
        CertsCommand::Renew { issue, hosts, accept } => renew(&issue, hosts, accept.is_some(), screen),
        CertsCommand::Rotate(issue) => rotate(&issue, screen),
        CertsCommand::Show { target } => show::run(&target, common.timeout, screen).await,
    }
}

fn create(
    args: &IssueArgs,
    node: Subject,
    mut clients: Vec<String>,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let dir = &args.dir;
    clients.sort();
    clients.dedup();
    check_client_names(&clients, &node)?;
    fs::create_dir_all(dir).map_err(|e| Failure::file("create", dir, &e))?;
    let _lock = files::lock(dir)?;

    let is_new = files::is_vacant(&dir.join(AUTHORITY_FOLDER));
    let includes_node = is_new || clients.is_empty() || node.hosts.len() > 1;
    let subjects: Vec<_> =
        includes_node.then_some(node).into_iter().chain(clients.iter().map(Subject::client)).collect();
    let folders = folders(dir, &subjects);
    if let Some(folder) = folders.iter().find(|folder| !files::is_vacant(Path::new(folder))) {
        return Err(refused(format!(
            "{folder} already exists; use `berth certs renew` to reissue it, or --client with a new name to add a \
             client"
        )));
    }
    let authority = if is_new { Authority::create(dir)? } else { Authority::open(dir)? };
    authority
        .subjects(screen)?
        .iter()
        .filter(|subject| subject.is_node())
        .try_for_each(|node| check_client_names(&clients, node))?;
    subjects.iter().try_for_each(|subject| authority.add(subject, args.days))?;

    let authority_folder = dir.join(AUTHORITY_FOLDER).display().to_string();
    let mut lines = Vec::new();
    if is_new {
        lines.push(format!(
            "Created {authority_folder}. It issues certificates: keep it private and off the nodes."
        ));
    }
    for (subject, folder) in subjects.iter().zip(&folders) {
        lines.push(match subject.is_node() {
            true => format!(
                "Created {folder}. Copy it to each node and run `berth server {}`.",
                shell::option("--tls", folder)
            ),
            false => {
                format!("Created {folder}. Grant roles to \"cert:CN={}\" in the role file.", subject.name)
            }
        });
    }
    print(screen, &lines, &json!({ "authority": authority_folder, "folders": folders }))
}

/// Refuses the node's names. Some TLS libraries accept a common name as a host name.
fn check_client_names(clients: &[String], node: &Subject) -> Result<(), Failure> {
    let mut reserved = vec![AUTHORITY_FOLDER, NODE_FOLDER, DEFAULT_NODE_NAME];
    reserved.extend(node.hosts.iter().map(String::as_str));
    match clients.iter().find(|name| reserved.contains(&name.to_ascii_lowercase().trim_end_matches('.'))) {
        None => Ok(()),
        Some(name) => Err(Failure::usage(format!(
            "the name `{name}` is reserved for the nodes or the authority; choose another --client"
        ))),
    }
}

fn renew(args: &IssueArgs, hosts: Vec<String>, may_drop: bool, screen: &mut Screen) -> Result<u8, Failure> {
    let _lock = files::lock(&args.dir)?;
    let authority = Authority::open(&args.dir)?;
    let mut subjects = authority.subjects(screen)?;
    let node = find_node(&args.dir, &mut subjects)?;
    if !hosts.is_empty() {
        let before = node.hosts.clone();
        node.hosts.truncate(1);
        node.hosts.extend(hosts);
        HOSTS.check("the node's certificate", [&before, &node.hosts], may_drop)?;
    }
    let expires_at = show::format_date(authority.renew(&subjects, args.days)?);
    changes::warn(&args.dir, &subjects, screen)?;
    let folders = folders(&args.dir, &subjects);
    let lines = [
        format!("Renewed {} until at least {expires_at}.", folders.join(", ")),
        "Copy each tls.crt to its nodes or client. The nodes need no restart.".to_owned(),
    ];
    print(screen, &lines, &json!({ "folders": folders, "expires_at": expires_at }))
}

fn rotate(args: &IssueArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let _lock = files::lock(&args.dir)?;
    let authority = Authority::open(&args.dir)?;
    let mut subjects = authority.subjects(screen)?;
    find_node(&args.dir, &mut subjects)?;
    let repeat = format!(
        "When every node has loaded its files, run `berth certs rotate {}` again.",
        shell::operand(&args.dir.to_string_lossy())
    );
    let (step, result, next) = match authority.rotate(&subjects, args.days)? {
        RotationStep::TrustNew => (1, "added a new authority", repeat.as_str()),
        RotationStep::Reissue => (2, "issued new keys and certificates", repeat.as_str()),
        RotationStep::RemoveOld => {
            (3, "removed the old authority", "The old certificates then stop working.")
        }
    };
    changes::warn(&args.dir, &subjects, screen)?;
    let folders = folders(&args.dir, &subjects);
    let lines = [
        format!("Step {step} of 3: {result} in {}.", folders.join(", ")),
        format!("Copy the folders to all nodes and clients. Clients with tokens need only {CA_FILE}."),
        next.to_owned(),
    ];
    print(screen, &lines, &json!({ "step": step, "folders": folders }))
}

/// Fails if the node's folder is missing, because the nodes would keep outdated files.
fn find_node<'a>(dir: &Path, subjects: &'a mut [Subject]) -> Result<&'a mut Subject, Failure> {
    let dir = dir.to_string_lossy();
    subjects.iter_mut().find(|subject| subject.is_node()).ok_or_else(|| {
        refused(format!(
            "{dir}/{NODE_FOLDER} has no certificate from this authority; copy the folder back from a node, or \
             remove it and run `berth certs create {}`", shell::operand(&dir)
        ))
    })
}

fn folders(dir: &Path, subjects: &[Subject]) -> Vec<String> {
    subjects.iter().map(|subject| dir.join(&subject.name).display().to_string()).collect()
}
