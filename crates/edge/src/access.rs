//! The role file. It maps certificates and tokens to named callers and their roles. `listener/access` enforces the
//! roles.

mod authenticator;
mod caller;
mod file;
mod issuer;
mod policy;
mod selector;

pub use authenticator::{Authenticator, Credential};
pub use caller::{Caller, CredentialKind, Origin, Role, Roles};
pub use file::{AccessFileError, CallerEntry, RoleFile, parse_name};
pub use issuer::IssuerEntry;

#[cfg(test)]
mod tests;
