//! How a command ends: an exit code, and one clear sentence.

use std::io;

use berth_client::ApiError;
use berth_proto::error::FieldViolation;

/// Everything was done.
pub const EXIT_DONE: u8 = 0;
/// The cluster refused, or something failed.
pub const EXIT_REFUSED: u8 = 1;
/// The command line is wrong.
pub const EXIT_USAGE: u8 = 2;
/// What was asked for does not exist.
pub const EXIT_NOT_FOUND: u8 = 3;
/// Nobody could serve the call now.
pub const EXIT_UNAVAILABLE: u8 = 4;
/// All went as it should, but a figure that was measured misses what is expected of it, as on a busy machine.
pub const EXIT_MISSED: u8 = 5;

/// Why a command did not do all it was asked to.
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

    pub fn file(what: &str, path: &std::path::Path, error: &io::Error) -> Self {
        Self::refused(format!("cannot {what} `{}`: {error}", path.display()))
    }

    /// True where the reader of stdout is gone: there is nobody to tell, and nothing wrong.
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

/// Where the fields of a topology file stand on the wire.
const DESIRED: &str = "desired.";

impl From<berth_client::Error> for Failure {
    fn from(error: berth_client::Error) -> Self {
        let malformed = match error.api_error() {
            Some(ApiError::Invalid(violations)) => violations.first(),
            _ => None,
        };
        let code = match &error {
            berth_client::Error::Endpoint(_) => EXIT_USAGE,
            // What a file says is no usage.
            _ if malformed.is_some_and(|violation| !violation.field.starts_with(DESIRED)) => EXIT_USAGE,
            error if error.is_not_found() => EXIT_NOT_FOUND,
            error if error.is_unavailable() => EXIT_UNAVAILABLE,
            _ => EXIT_REFUSED,
        };
        let message = match (&error, malformed) {
            (_, Some(violation)) => told(violation),
            (berth_client::Error::Unavailable { tried, last, .. }, None) => format!(
                "no node answers at {tried} ({last}); start one with `berth server`, or say with --endpoints or \
                 BERTH_ENDPOINTS where they are"
            ),
            (error, None) => error.to_string(),
        };
        // One line, whatever a server puts into its message.
        let message = message.split_whitespace().collect::<Vec<_>>().join(" ");
        Self { code, message }
    }
}

/// What is wrong with a value, without the path that its field has on the wire.
fn told(violation: &FieldViolation) -> String {
    let problem = &violation.problem;
    if let Some(place) = violation.field.strip_prefix(DESIRED) {
        return format!("{place}: {problem}");
    }
    let field = violation.field.rsplit('.').next().unwrap_or_default();
    let field = field.split('[').next().unwrap_or_default().replace('_', " ");
    // What has a name and was named is the command's object.
    let field = if field == "name" { "it".to_owned() } else { field };
    let field = field.strip_suffix(" id").map_or(field.clone(), |name| format!("{name} ID"));
    let says_what = ["is ", "has ", "takes ", "must "].iter().any(|verb| problem.starts_with(verb));
    match problem.starts_with('`') || says_what {
        true => format!("{field} {problem}"),
        // The value's own kind stands in front: device ID `a b` …
        false if problem.contains('`') => problem.clone(),
        false => format!("{field}: {problem}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_malformed_value_is_told_as_people_call_it() {
        for (field, problem, expected) in [
            ("assignment.device_id", "device ID `a b` has ' '", "device ID `a b` has ' '"),
            ("request_id", "`foo` is not a UUID", "request ID `foo` is not a UUID"),
            ("desired.hubs[0].units", "7,000 units are too many", "hubs[0].units: 7,000 units are too many"),
            ("page_size", "7,000; 1 to 100 are allowed", "page size: 7,000; 1 to 100 are allowed"),
            ("start.import_id", "is missing", "import ID is missing"),
        ] {
            let violation = FieldViolation { field: field.to_owned(), problem: problem.to_owned() };
            assert_eq!(told(&violation), expected);
        }
    }
}
