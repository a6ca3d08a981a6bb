//! Parses and validates the role file.

use std::path::{Path, PathBuf};

use serde::Deserialize;
use toml::Spanned;

use super::caller::{Caller, Role, Roles};
use super::issuer::{IssuerEntry, IssuerSettings};
use super::selector::Selector;
use crate::config_file::{from_toml, read_text};

const ISSUERS_MAX: usize = 16;
/// Leaves space for the subject in a caller's name.
const NAME_BYTES_MAX: usize = 40;
/// An error does not quote a longer value, which may be a misplaced token.
const QUOTED_BYTES_MAX: usize = 20;

#[derive(Debug, thiserror::Error)]
pub enum AccessFileError {
    #[error("cannot read the role file `{path}`: {source}")]
    Read { path: PathBuf, source: std::io::Error },
    #[error("invalid role file `{path}`: {problem}")]
    Invalid { path: PathBuf, problem: String },
}

/// A validated role file. The default grants no roles.
#[derive(Debug, Default)]
pub struct RoleFile {
    /// A hash of the text. It does not depend on the encoding or the line endings.
    pub digest: String,
    pub anonymous: Roles,
    pub issuers: Vec<IssuerEntry>,
    pub callers: Vec<CallerEntry>,
}

/// A `[[callers]]` entry.
#[derive(Debug)]
pub struct CallerEntry {
    pub name: String,
    pub roles: Roles,
    /// The selectors as written.
    pub is: Vec<String>,
    pub(super) selectors: Vec<Selector>,
}

/// Unknown keys are errors. Ignoring a key that restricts a caller would grant too much.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Document {
    anonymous: Vec<Spanned<String>>,
    issuers: Vec<Spanned<IssuerSettings>>,
    callers: Vec<CallerSettings>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CallerSettings {
    name: Spanned<String>,
    is: Vec<Spanned<String>>,
    roles: Vec<Spanned<String>>,
}

/// A byte offset in the text, and the problem there.
type LocatedError = (usize, String);

impl RoleFile {
    pub fn read(path: &Path) -> Result<Self, AccessFileError> {
        Self::parse(&Self::read_text(path)?, path)
    }

    pub fn read_text(path: &Path) -> Result<String, AccessFileError> {
        read_text(path).map_err(|source| AccessFileError::Read { path: path.to_owned(), source })
    }

    /// Parses the text of the file at `path`. It opens no files and contacts no issuers.
    pub fn parse(text: &str, path: &Path) -> Result<Self, AccessFileError> {
        let invalid = |problem: String| AccessFileError::Invalid { path: path.to_owned(), problem };
        // A failed copy leaves an empty file, which would revoke every caller.
        if text.trim().is_empty() {
            return Err(invalid("the file is empty; to grant no roles, write `anonymous = []`".to_owned()));
        }
        let document: Document = from_toml(text).map_err(invalid)?;
        document.resolve(digest(text), path.parent().unwrap_or(path)).map_err(|(offset, problem)| {
            let line = 1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
            invalid(format!("line {line}: {problem}"))
        })
    }
}

pub(super) fn digest(text: &str) -> String {
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(text.trim().as_bytes()))
}

impl Document {
    fn resolve(self, digest: String, folder: &Path) -> Result<RoleFile, LocatedError> {
        let mut issuers: Vec<IssuerEntry> = Vec::new();
        for settings in self.issuers {
            let (offset, settings) = (settings.span().start, settings.into_inner());
            let name = parse_name(&settings.name).map_err(|problem| (offset, problem))?;
            let is_taken =
                matches!(name.as_str(), "cert" | "token") || issuers.iter().any(|other| other.name == name);
            let issuer = if is_taken {
                Err("the name is already in use; choose another".to_owned())
            } else if issuers.len() == ISSUERS_MAX {
                Err(format!("too many issuers (maximum {ISSUERS_MAX})"))
            } else {
                settings.resolve(folder)
            };
            issuers.push(issuer.map_err(|problem| (offset, format!("issuer `{name}`: {problem}")))?);
        }
        let callers =
            self.callers.into_iter().map(|caller| caller.resolve(&issuers)).collect::<Result<_, _>>()?;
        Ok(RoleFile { digest, anonymous: parse_roles(&self.anonymous)?, issuers, callers })
    }
}

impl CallerSettings {
    fn resolve(self, issuers: &[IssuerEntry]) -> Result<CallerEntry, LocatedError> {
        let name = parse_name(self.name.get_ref()).map_err(|problem| (self.name.span().start, problem))?;
        let mut selectors = Vec::new();
        for (number, text) in (1..).zip(&self.is) {
            selectors.push(Selector::parse(text.get_ref(), issuers).map_err(|problem| {
                (text.span().start, format!("caller `{name}`, value {number} of `is`: {problem}"))
            })?);
        }
        let is = self.is.into_iter().map(Spanned::into_inner).collect();
        Ok(CallerEntry { name, roles: parse_roles(&self.roles)?, is, selectors })
    }
}

/// Validates the name of a caller or an issuer.
pub fn parse_name(name: &str) -> Result<String, String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.@".contains(&byte);
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_allowed) {
        return Err(format!(
            "invalid name {}; use 1 to {NAME_BYTES_MAX} of A-Z a-z 0-9 - _ . @",
            quote(name)
        ));
    }
    // The audit log records the cluster's own changes as `berth`.
    if [Caller::NODE, Caller::ANONYMOUS, "berth"].contains(&name) {
        return Err(format!("the name `{name}` is reserved; choose another"));
    }
    Ok(name.to_owned())
}

fn parse_roles(names: &[Spanned<String>]) -> Result<Roles, LocatedError> {
    let parse = |name: &Spanned<String>| {
        let role = name.get_ref().parse::<Role>();
        role.map_err(|expected| {
            (name.span().start, format!("unknown role {}; {expected}", quote(name.get_ref())))
        })
    };
    names.iter().map(parse).collect()
}

fn quote(value: &str) -> String {
    if value.len() > QUOTED_BYTES_MAX { format!("of {} bytes", value.len()) } else { format!("{value:?}") }
}
