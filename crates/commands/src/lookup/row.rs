//! The result for one ID, in JSON and in tables.

use berth_client::{ApiError, v1};
use berth_json::device::Move;
use berth_json::lookup::{BatchRow, Lookup, Negative, Resolution};
use berth_json::names::Name;
use berth_json::topology::Endpoints;
use serde::Serialize;

use super::past::Past;
use crate::failure::{EXIT_DONE, EXIT_NOT_FOUND, EXIT_REFUSED};
use crate::table::{Column, cell};

#[derive(Serialize)]
#[serde(untagged)]
pub(super) enum Row {
    Single(Box<Lookup>),
    Batch(BatchRow),
    Past(Past),
    Ambiguous { device_id: String, hub: (), status: &'static str, problem: String },
}

impl Row {
    /// Converts an error that concerns only one ID, so that the other lookups can continue.
    pub(super) fn from_error(id: &str, error: &ApiError) -> Option<Self> {
        let (kind, epoch) = match error {
            ApiError::RegistrationUnknown { .. } => (v1::NegativeKind::Unknown, 0),
            ApiError::NoHub { kind, epoch, .. } => (*kind, *epoch),
            ApiError::RegistrationAmbiguous { .. } => {
                let (device_id, problem) = (id.to_owned(), error.to_string());
                return Some(Self::Ambiguous { device_id, hub: (), status: "AMBIGUOUS", problem });
            }
            _ => return None,
        };
        let negative = v1::Negative { kind: kind.into(), confirmed: true, epoch, ..Default::default() };
        Some(Self::Batch(BatchRow::Negative(Negative::new(id, &negative))))
    }

    pub(super) fn summary(&self) -> Summary<'_> {
        match self {
            Self::Single(lookup) => {
                Summary { routing: lookup.routing.as_ref(), ..Summary::of(&lookup.result) }
            }
            Self::Batch(BatchRow::Found(found)) => Summary {
                device_id: &found.device_id,
                hub: Some(&found.hub),
                stamp: &found.stamp,
                status: found.status.as_str(),
                epoch: Some(found.epoch),
                revision: Some(found.revision),
                routing: found.routing.as_ref(),
                active_move: found.r#move.as_ref(),
                doubt: found.doubt.as_ref().map(Name::as_str),
            },
            Self::Batch(BatchRow::Negative(negative)) => Summary::negative(negative),
            Self::Past(Past { device_id, hub, stamp, status, .. }) => {
                let (hub, stamp) = (hub.as_deref(), stamp.as_deref().unwrap_or_default());
                Summary { device_id, hub, stamp, status, ..Summary::default() }
            }
            Self::Ambiguous { device_id, status, .. } => Summary { device_id, status, ..Summary::default() },
        }
    }
}

/// The fields that tables and exit codes need from any kind of result.
#[derive(Default)]
pub(crate) struct Summary<'a> {
    pub(crate) device_id: &'a str,
    pub(crate) hub: Option<&'a str>,
    pub(super) stamp: &'a str,
    pub(crate) status: &'a str,
    pub(crate) epoch: Option<u64>,
    revision: Option<u64>,
    routing: Option<&'a Endpoints>,
    active_move: Option<&'a Move>,
    doubt: Option<&'a str>,
}

impl<'a> Summary<'a> {
    pub(crate) fn of(result: &'a Resolution) -> Self {
        match result {
            Resolution::Found(found) => Self {
                device_id: &found.device_id,
                hub: Some(&found.hub),
                stamp: &found.stamp,
                status: found.status.as_str(),
                epoch: Some(found.epoch),
                revision: Some(found.revision),
                routing: None,
                active_move: found.r#move.as_ref(),
                doubt: found.doubt.as_ref().map(Name::as_str),
            },
            Resolution::Negative(negative) => Self::negative(negative),
        }
    }

    fn negative(Negative { device_id, status, epoch, .. }: &'a Negative) -> Self {
        Self { device_id, status: status.as_str(), epoch: *epoch, ..Self::default() }
    }

    pub(crate) fn exit_code(&self) -> u8 {
        match (self.hub, self.status) {
            (Some(_), _) => EXIT_DONE,
            (None, "UNKNOWN") => EXIT_NOT_FOUND,
            (None, _) => EXIT_REFUSED,
        }
    }
}

pub(super) fn columns(has_routing: bool) -> Vec<Column<Row>> {
    let mut columns: Vec<Column<Row>> = vec![
        Column::new("DEVICE", |row| cell(row.summary().device_id)),
        Column::new("HUB", |row| cell(row.summary().hub?)),
        Column::new("STAMP", |row| cell(row.summary().stamp)),
        Column::new("STATUS", |row| cell(row.summary().status)),
        Column::new("EPOCH", |row| cell(&row.summary().epoch)),
        Column::new("REVISION", |row| cell(&row.summary().revision)),
    ];
    if has_routing {
        columns.push(Column::new("ROUTING", |row| cell(row.summary().routing?)));
    }
    columns.push(Column::optional("MIGRATION", |row| cell(&row.summary().active_move?.migration)));
    columns.push(Column::optional("SOURCE", |row| cell(&row.summary().active_move?.from)));
    columns.push(Column::optional("TARGET", |row| cell(&row.summary().active_move?.to)));
    columns.push(Column::optional("MOVE PHASE", |row| cell(row.summary().active_move?.describe_phase())));
    columns.push(Column::optional("DOUBT", |row| cell(row.summary().doubt?)));
    columns
}
