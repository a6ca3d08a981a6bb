//! `berth access`: checks the role file and creates static tokens.

use std::fs::OpenOptions;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use berth_auth::token::{StaticTokenHash, generate_static_token};
use berth_commands::failure::{EXIT_DONE, Failure};
use berth_commands::screen::{Format, Screen};
use berth_commands::table::{Column, cell};
use berth_edge::access::{AccessFileError, CallerEntry, IssuerEntry, Role, RoleFile, Roles, parse_name};
use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::json;

#[derive(Serialize)]
struct Issuer {
    name: String,
    kind: &'static str,
    audiences: Vec<String>,
    key_source: String,
    /// Number of signing keys, if they were fetched.
    keys: Option<usize>,
}

const CALLER_COLUMNS: [Column<CallerEntry>; 3] = [
    Column::new("CALLER", |caller| cell(&caller.name)),
    Column::new("ROLES", |caller| cell(&role_names(caller.roles))),
    Column::new("IS", |caller| cell(&caller.is)),
];
const ISSUER_COLUMNS: [Column<Issuer>; 5] = [
    Column::new("ISSUER", |issuer| cell(&issuer.name)),
    Column::new("KIND", |issuer| cell(&issuer.kind)),
    Column::new("AUDIENCES", |issuer| cell(&issuer.audiences)),
    Column::new("KEY SOURCE", |issuer| cell(&issuer.key_source)),
    Column::optional("KEYS", |issuer| cell(&issuer.keys)),
];

#[derive(Debug, Args)]
pub(crate) struct AccessArgs {
    #[command(subcommand)]
    command: AccessCommand,
}

#[derive(Debug, Subcommand)]
enum AccessCommand {
    /// Validate a role file, and show its callers and digest
    Check {
        /// The role file
        file: PathBuf,
        /// Also fetch each issuer's signing keys
        #[arg(long)]
        fetch_keys: bool,
    },
    /// Create a static token and print it once
    #[command(after_help = "\
The role file stores only the token's hash. Example:
  berth access token ci --role viewer --add-to access.toml > ci.token")]
    Token {
        /// The caller's name in the audit log
        #[arg(value_parser = parse_name)]
        name: String,
        /// Roles to grant: lookup, report, viewer, operator, topology or admin
        #[arg(long, value_name = "ROLE", required = true, value_delimiter = ',')]
        role: Vec<Role>,
        /// Append the caller to this role file, creating it if needed
        #[arg(long, value_name = "FILE")]
        add_to: Option<PathBuf>,
    },
}

pub(crate) async fn run(args: AccessArgs, screen: &mut Screen) -> Result<u8, Failure> {
    match args.command {
        AccessCommand::Check { file, fetch_keys } => check(&file, fetch_keys, screen).await?,
        AccessCommand::Token { name, role, add_to } => {
            create_token(&name, role.into_iter().collect(), add_to.as_deref(), screen)?;
        }
    }
    Ok(EXIT_DONE)
}

async fn check(path: &Path, fetch_keys: bool, screen: &mut Screen) -> Result<(), Failure> {
    let file = RoleFile::read(path).map_err(to_failure)?;
    let mut issuers = Vec::new();
    for issuer in &file.issuers {
        issuers.push(describe_issuer(issuer, fetch_keys).await?);
    }
    if screen.format != Format::Table {
        let caller = |entry: &CallerEntry| json!({ "name": entry.name, "roles": role_names(entry.roles), "is": entry.is });
        let (anonymous, callers) =
            (role_names(file.anonymous), Vec::from_iter(file.callers.iter().map(caller)));
        let object =
            json!({ "digest": file.digest, "anonymous": anonymous, "issuers": issuers, "callers": callers });
        return Ok(screen.print_object(&object)?);
    }
    screen.print_text(&format!("{} is valid (digest {}).", path.display(), file.digest))?;
    screen.print_text(&format!("Roles without credentials: {}", file.anonymous))?;
    screen.print_section(&ISSUER_COLUMNS, &issuers)?;
    screen.print_section(&CALLER_COLUMNS, &file.callers)?;
    Ok(())
}

async fn describe_issuer(issuer: &IssuerEntry, fetch_keys: bool) -> Result<Issuer, Failure> {
    let keys = if fetch_keys { Some(issuer.new_verifier().probe_keys().await) } else { None };
    let keys = keys.transpose().map_err(|problem| {
        Failure::refused(format!("cannot fetch the signing keys of issuer `{}`: {problem}", issuer.name))
    })?;
    Ok(Issuer {
        name: issuer.name.clone(),
        kind: issuer.kind.as_str(),
        audiences: issuer.config.audiences.clone(),
        key_source: issuer.keys.to_string(),
        keys,
    })
}

fn create_token(name: &str, roles: Roles, add_to: Option<&Path>, screen: &mut Screen) -> Result<(), Failure> {
    let token = generate_static_token()?;
    let (selector, roles) = (format!("token:{}", StaticTokenHash::of(token.expose())), role_names(roles));
    let entry = format!("[[callers]]\nname = {name:?}\nis = [{selector:?}]\nroles = {roles:?}\n");
    if let Some(path) = add_to {
        let file = append_entry(path, &entry)?;
        screen.print_note(&format!("Added `{name}` to {}. Copy the file to every node.", path.display()));
        if file.callers.iter().filter(|caller| caller.name == name).count() > 1 {
            screen.print_note(&format!("Earlier entries named `{name}` stay valid until you remove them."));
        }
    } else if screen.format == Format::Table {
        screen.print_note("Add this entry to the role file on every node:");
        format!("\n{entry}").split('\n').for_each(|line| screen.print_note(line));
    }
    let object = json!({ "name": name, "roles": roles, "token": token.expose(), "is": selector });
    Ok(screen.print_result(token.expose(), &object)?)
}

/// Appends in place, which preserves the file's owner, mode and bind mounts. Returns the new contents.
fn append_entry(path: &Path, entry: &str) -> Result<RoleFile, Failure> {
    let failed = |error: std::io::Error| Failure::file("append to", path, &error);
    let refused = |advice: &str| Failure::refused(format!("cannot append to {}: {advice}", path.display()));
    let mut file = OpenOptions::new().read(true).append(true).create(true).open(path).map_err(failed)?;
    if !file.metadata().map_err(failed)?.is_file() {
        return Err(refused("it is not a regular file; omit --add-to to print the entry"));
    }
    // Some file systems have no locks. That is no reason to fail.
    let _ = file.lock();
    let text = RoleFile::read_text(path).map_err(to_failure)?;
    if !text.trim().is_empty() {
        RoleFile::parse(&text, path).map_err(to_failure)?;
    }
    let mut original = String::new();
    file.read_to_string(&mut original).map_err(|_| refused("save it as UTF-8 first"))?;
    let addition = if text.is_empty() { entry.to_owned() } else { format!("\n{entry}") };
    RoleFile::parse(&(text + &addition), path)
        .map_err(|_| refused("`callers` is an inline array; use [[callers]] tables, or omit --add-to"))?;
    let addition = if original.contains("\r\n") { addition.replace('\n', "\r\n") } else { addition };
    let written = file.write_all(addition.as_bytes()).and_then(|()| file.sync_all()).map_err(failed);
    written.and_then(|()| RoleFile::read(path).map_err(to_failure)).inspect_err(|_| {
        // The caller reports the original error.
        let _ = file.set_len(original.len() as u64);
    })
}

fn role_names(roles: Roles) -> Vec<&'static str> {
    roles.iter().map(Role::as_str).collect()
}

fn to_failure(error: AccessFileError) -> Failure {
    Failure::refused(error.to_string())
}
