//! `berth stamp`.

use berth_client::{Client, v1};
use berth_json::topology::Stamp;
use clap::Args;

use super::TopologyObject;
use super::calls::ObjectApi;
use super::flags::{CapacityFields, ObjectInput, UpdateArgs, mask_paths};
use super::state::{self, StateCommand};
use crate::device::WriteArgs;
use crate::failure::Failure;
use crate::options::ReadArgs;
use crate::parse;
use crate::replaced::{LABELS, SetKind, label_members, merge_labels};
use crate::screen::Screen;
use crate::table::{Cell, Column, cell, limit};

#[derive(Debug, Args)]
pub struct StampFields {
    /// Stamp name
    name: String,
    /// State: active, cordoned, draining or offline
    #[arg(long, value_parser = parse::accept_state)]
    state: Option<v1::AcceptState>,
    /// Label to set (repeatable); replaces all existing labels
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse::label)]
    labels: Vec<(String, String)>,
    #[command(flatten)]
    capacity: CapacityFields,
    /// URL of the application endpoint; an empty value clears it
    #[arg(long, value_name = "URL")]
    app_endpoint: Option<String>,
    /// Currency, such as EUR; requires --fixed-per-month and --per-device-month
    #[arg(long, value_name = "CODE", requires = "fixed_per_month", requires = "per_device_month")]
    currency: Option<String>,
    /// Fixed monthly cost; requires --currency
    #[arg(long, value_name = "AMOUNT", requires = "currency", value_parser = parse::micros)]
    fixed_per_month: Option<u64>,
    /// Monthly cost per device; requires --currency
    #[arg(long, value_name = "AMOUNT", requires = "currency", value_parser = parse::micros)]
    per_device_month: Option<u64>,
    #[command(flatten)]
    write: WriteArgs,
}

#[derive(Debug, Args)]
pub struct StampUpdate {
    #[command(flatten)]
    stamp: StampFields,
    /// Add each --label to the existing labels instead of replacing them
    #[arg(long, requires = "labels")]
    keep_labels: bool,
    /// Let --label drop stored labels: LABELS_REMOVED
    #[arg(long, value_name = "KIND", value_parser = |text: &str| LABELS.parse_loss(text))]
    accept: Option<String>,
}

impl From<StampUpdate> for ObjectInput<v1::Stamp> {
    fn from(update: StampUpdate) -> Self {
        update.stamp.into()
    }
}

impl From<StampFields> for ObjectInput<v1::Stamp> {
    fn from(fields: StampFields) -> Self {
        let paths = mask_paths([
            ("capacity.soft", fields.capacity.soft.is_some()),
            ("capacity.hard", fields.capacity.hard.is_some()),
            ("state", fields.state.is_some()),
            ("labels", !fields.labels.is_empty()),
            ("app_endpoint", fields.app_endpoint.is_some()),
            ("cost", fields.currency.is_some()),
        ]);
        let object = v1::Stamp {
            name: fields.name,
            state: fields.state.unwrap_or_default().into(),
            labels: fields.labels.into_iter().collect(),
            capacity: fields.capacity.capacity(),
            app_endpoint: fields.app_endpoint.unwrap_or_default(),
            cost: fields.currency.map(|currency| v1::Cost {
                currency,
                fixed_micros_per_month: fields.fixed_per_month.unwrap_or_default(),
                device_micros_per_month: fields.per_device_month.unwrap_or_default(),
            }),
            revision: 0,
        };
        Self { object, paths, write: fields.write }
    }
}

impl TopologyObject for v1::Stamp {
    const NOUN: &'static str = "stamp";
    const UPDATE_HELP: &'static str = "Update the specified fields of a stamp";
    const DELETE_HELP: &'static str = "Delete an unused stamp";
    const COLUMNS: &'static [Column<Stamp>] = &[
        Column::new("STAMP", |stamp| cell(&stamp.name)),
        Column::new("STATE", |stamp| cell(&stamp.state)),
        Column::new("SOFT LIMIT", |stamp| limit(stamp.capacity.soft)),
        Column::new("HARD LIMIT", |stamp| limit(stamp.capacity.hard)),
        Column::new("LABELS", |stamp| cell(&stamp.labels)),
        Column::new("APP ENDPOINT", |stamp| cell(&stamp.app_endpoint)),
    ];
    const SET: Option<(&'static str, SetKind)> = Some(("labels", LABELS));

    type List = ReadArgs;
    type New = StampFields;
    type Fields = StampUpdate;
    type Extra = StateCommand;

    fn place(&self) -> Option<(v1::set_state_request::Target, v1::AcceptState)> {
        Some((v1::set_state_request::Target::Stamp(self.name.clone()), self.state()))
    }

    fn capacity(stamp: &Stamp) -> Option<[Cell; 2]> {
        Some([stamp.capacity.soft, stamp.capacity.hard].map(limit))
    }

    fn members(&self, stored: &Stamp) -> [Vec<String>; 2] {
        [&stored.labels, &self.labels].map(label_members)
    }

    fn may_drop(update: &StampUpdate) -> bool {
        update.accept.is_some()
    }

    async fn keep_stored(client: &Client, args: &mut UpdateArgs<StampUpdate>) -> Result<(), Failure> {
        let StampFields { name, labels, .. } = &mut args.fields.stamp;
        if args.fields.keep_labels
            && let Some(stored) = Self::get(client, name.clone(), v1::Consistency::default()).await?
        {
            let merged = merge_labels(&format!("stamp `{name}`"), stored.labels, labels.drain(..).collect())?;
            labels.extend(merged);
            // The write must not drop a label that was added after the read.
            if args.expected.if_revision == 0 {
                args.expected.if_revision = stored.revision;
            }
        }
        Ok(())
    }

    async fn run_extra(client: &Client, command: StateCommand, screen: &mut Screen) -> Result<(), Failure> {
        state::set::<Self>(client, command, v1::set_state_request::Target::Stamp, screen).await
    }
}
