//! The inputs that many routes share: the path parameter, headers and query parameters.

use std::borrow::Cow;

use berth_json::parse;
use berth_proto::v1;
use http::{HeaderMap, Uri};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer};
use v1::precondition::Condition;

use crate::problem::Problem;
use crate::rpc::Rpc;

pub(super) const IF_MATCH: &str = "If-Match";
pub(super) const IF_NONE_MATCH: &str = "If-None-Match";
pub(super) const LAST_EVENT_ID: &str = "Last-Event-ID";
pub(super) const IDEMPOTENCY_KEY: &str = "Idempotency-Key";

pub(super) struct Call {
    pub(super) rpc: Rpc,
    /// The decoded path parameter.
    pub(super) id: String,
    pub(super) uri: Uri,
    pub(super) headers: HeaderMap,
}

impl Call {
    /// Returns the header's value without quotes.
    pub(super) fn header(&self, name: &str) -> Option<String> {
        let value = String::from_utf8_lossy(self.headers.get(name)?.as_bytes());
        Some(value.trim_matches('"').to_owned())
    }

    pub(super) fn request_id(&self) -> String {
        self.header(IDEMPOTENCY_KEY).unwrap_or_default()
    }

    /// Returns the epoch or revision in `If-Match`.
    pub(super) fn if_match(&self) -> Result<Option<u64>, Problem> {
        let Some(tag) = self.header(IF_MATCH) else { return Ok(None) };
        // Proxies that compress a response make its ETag weak.
        match tag.trim_start_matches("W/\"").parse() {
            // The gRPC API takes 0 for "no condition".
            Ok(version @ 1..) => Ok(Some(version)),
            _ => {
                Err(Problem::invalid(IF_MATCH, format_args!("`{tag}` is not an ETag; use one such as \"3\"")))
            }
        }
    }

    pub(super) fn precondition(&self) -> Result<Option<v1::Precondition>, Problem> {
        let condition = match (self.if_match()?, self.header(IF_NONE_MATCH).as_deref()) {
            (None, None) => return Ok(None),
            (Some(epoch), None) => Condition::Epoch(epoch),
            (None, Some("*")) => Condition::Absent(v1::Absent {}),
            _ => {
                return Err(Problem::invalid(IF_NONE_MATCH, "must be `*`, and cannot be used with If-Match"));
            }
        };
        Ok(Some(v1::Precondition { condition: Some(condition) }))
    }

    /// Returns the resource name of the migration in the path.
    pub(super) fn migration(&self) -> Result<String, Problem> {
        parse::migration(&self.id).map_err(|problem| Problem::invalid("number", problem))
    }
}

/// Defines inputs that refuse unknown fields.
macro_rules! inputs {
    ($($(#[$meta:meta])* $visibility:vis struct $name:ident { $($fields:tt)* })+) => {$(
        #[derive(serde::Deserialize, schemars::JsonSchema)]
        #[serde(deny_unknown_fields)]
        $(#[$meta])*
        $visibility struct $name { $($fields)* }
    )+};
}
pub(super) use inputs;

inputs! {
    /// An empty query string or body.
    pub(super) struct Empty {}

    #[derive(Default)]
    #[serde(default)]
    pub(super) struct Read {
        pub(super) consistency: Consistency,
    }

    #[derive(Default)]
    #[serde(default)]
    pub(super) struct Write {
        /// Checks the request and writes nothing.
        pub(super) dry_run: bool,
        /// Recorded in the audit log and in a migration's history. At most 256 bytes.
        pub(super) reason: String,
    }
}

/// A consistency level in the words of `--consistency`.
#[derive(Default)]
pub(super) struct Consistency(pub(super) Option<v1::Consistency>);

impl<'de> Deserialize<'de> for Consistency {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let level = parse::consistency(&String::deserialize(deserializer)?);
        level.map(Some).map(Self).map_err(serde::de::Error::custom)
    }
}

impl JsonSchema for Consistency {
    fn schema_name() -> Cow<'static, str> {
        "Consistency".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "description": "`linearizable` (the default), `local`, `bounded:5s` or `at-least:TOKEN`.",
            "type": "string",
            "pattern": "^(linearizable|local|bounded:[0-9]+(ms|s|m|h)|at-least:[0-9a-fA-F]+)$",
        })
    }
}
