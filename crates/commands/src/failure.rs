//! Exit codes and the error type of all commands.

use std::io;

use berth_client::ApiError;
use berth_proto::error::FieldViolation;

pub const EXIT_DONE: u8 = 0;
/// The cluster rejected the request, or the command failed.
pub const EXIT_REFUSED: u8 = 1;
pub const EXIT_USAGE: u8 = 2;
pub const EXIT_NOT_FOUND: u8 = 3;
/// No node could serve the request.
pub const EXIT_UNAVAILABLE: u8 = 4;
/// A benchmark ran correctly, but a result missed its target.
pub const EXIT_MISSED: u8 = 5;

/// An exit code and a one-line error message.
#[derive(Debug)]
pub struct Failure {
    pub code: u8,
    pub message: String,
}

impl Failure {
    pub fn refused(message: impl Into<String>) -> Self {
        Self { code: EXIT_REFUSED, message: message.into() }
    }

    pub fn usage(message: impl Into<String>) -> Self {
        Self { code: EXIT_USAGE, message: message.into() }
    }

    pub fn file(action: &str, path: &std::path::Path, error: &io::Error) -> Self {
        Self::refused(format!("cannot {action} `{}`: {error}", path.display()))
    }

    /// Returns true if the reader closed stdout, which is not an error.
    pub fn is_silent(&self) -> bool {
        self.message.is_empty()
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Self { code: EXIT_DONE, message: String::new() };
        }
        Self::refused(format!("cannot write the result: {error}"))
    }
}

impl From<berth_client::CredentialError> for Failure {
    fn from(error: berth_client::CredentialError) -> Self {
        Self::refused(error.to_string())
    }
}

const QUORUM_ADVICE: &str = "try again, or run `berth cluster status` to see the unreachable nodes";

/// Prefix of request fields that come from a topology file.
const TOPOLOGY_FILE_PREFIX: &str = "desired.";

impl From<berth_client::Error> for Failure {
    fn from(error: berth_client::Error) -> Self {
        let malformed = match error.api_error() {
            Some(ApiError::Invalid(violations)) => violations.first(),
            _ => None,
        };
        let code = match &error {
            berth_client::Error::Endpoint(_) => EXIT_USAGE,
            // An invalid value in a file is not a usage error.
            _ if malformed.is_some_and(|violation| !violation.field.starts_with(TOPOLOGY_FILE_PREFIX)) => {
                EXIT_USAGE
            }
            error if error.is_not_found() => EXIT_NOT_FOUND,
            error if error.is_unavailable() => EXIT_UNAVAILABLE,
            _ => EXIT_REFUSED,
        };
        let message = match (&error, malformed) {
            (_, Some(violation)) => describe_violation(violation),
            (berth_client::Error::Unavailable { tried, last, .. }, None) => format!(
                "no node is available at {tried} ({last}); start one with `berth server`, or set \
                 --endpoints or BERTH_ENDPOINTS"
            ),
            (error, None) => match error.api_error() {
                Some(ApiError::NoQuorum { cause }) => format!("no quorum: {cause}; {QUORUM_ADVICE}"),
                // The client follows redirects, so this error means that it could not reach the leader.
                Some(ApiError::NotLeader { leader: Some(leader) }) => format!(
                    "cannot reach the leader `{}` at {}, so the cluster may have no quorum; {QUORUM_ADVICE}",
                    leader.name, leader.address
                ),
                Some(ApiError::NotLeader { leader: None }) => {
                    format!("no leader is known, so the cluster may have no quorum; {QUORUM_ADVICE}")
                }
                // A proxy's message needs no status code.
                Some(ApiError::Foreign { message, .. }) if error.is_access_denied() => message.clone(),
                // Migrations store the rejection's text, so only the displayed advice changes.
                Some(ApiError::Rejected(berth_core::Rejection::Closed { hub, kind, name, state })) => {
                    let operand = berth_io::shell::operand(name);
                    format!(
                        "hub `{hub}` accepts no new devices: the {kind} `{name}` is {state}; choose another hub or run \
                         `berth {kind} uncordon {operand}`"
                    )
                }
                _ => error.to_string(),
            },
        };
        // A server message can contain line breaks.
        let message = message.split_whitespace().collect::<Vec<_>>().join(" ");
        Self { code, message }
    }
}

/// Describes an invalid value without its protobuf field path.
fn describe_violation(violation: &FieldViolation) -> String {
    let problem = &violation.problem;
    if let Some(path) = violation.field.strip_prefix(TOPOLOGY_FILE_PREFIX) {
        return format!("{path}: {problem}");
    }
    let field = violation.field.rsplit('.').next().unwrap_or_default();
    let field = field.split('[').next().unwrap_or_default().replace('_', " ");
    // A violation on `name` describes the object of the command, not its name.
    let field = if field == "name" { "it".to_owned() } else { field };
    let field = field.strip_suffix(" id").map_or(field.clone(), |name| format!("{name} ID"));
    let starts_with_verb = ["is ", "has ", "takes ", "must "].iter().any(|verb| problem.starts_with(verb));
    match problem.starts_with('`') || starts_with_verb {
        true => format!("{field} {problem}"),
        // The problem already names the field, as in "device ID `a b` has ...".
        false if problem.contains('`') => problem.clone(),
        false => format!("{field}: {problem}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn violation_omits_protobuf_path() {
        for (field, problem, expected) in [
            ("assignment.device_id", "device ID `a b` has ' '", "device ID `a b` has ' '"),
            ("request_id", "`foo` is not a UUID", "request ID `foo` is not a UUID"),
            ("desired.hubs[0].units", "7,000 units are too many", "hubs[0].units: 7,000 units are too many"),
            ("page_size", "7,000; 1 to 100 are allowed", "page size: 7,000; 1 to 100 are allowed"),
            ("start.import_id", "is missing", "import ID is missing"),
        ] {
            let violation = FieldViolation { field: field.to_owned(), problem: problem.to_owned() };
            assert_eq!(describe_violation(&violation), expected);
        }
    }
}
