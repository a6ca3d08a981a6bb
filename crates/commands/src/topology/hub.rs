//! `berth hub`.

use berth_client::{Client, v1};
use berth_json::cluster::outage;
use berth_json::topology::Hub;
use clap::Args;

use super::TopologyObject;
use super::flags::{CapacityFields, ObjectInput, StampFilterArgs, mask_paths};
use super::state::{self, StateCommand};
use crate::device::WriteArgs;
use crate::failure::Failure;
use crate::screen::Screen;
use crate::table::{Cell, Column, cell, hub_limit};
use crate::{observations, parse};

#[derive(Debug, Args)]
pub struct HubFields {
    /// Host name of the hub
    name: String,
    /// State: active, cordoned, draining or offline
    #[arg(long, value_parser = parse::accept_state)]
    state: Option<v1::AcceptState>,
    #[command(flatten)]
    capacity: CapacityFields,
    /// Tier: f1, b1, b2, b3, s1, s2 or s3
    #[arg(long, value_parser = parse::tier)]
    tier: Option<v1::HubTier>,
    /// Number of IoT Hub units
    #[arg(long)]
    units: Option<u32>,
    #[command(flatten)]
    write: WriteArgs,
}

#[derive(Debug, Args)]
pub struct NewHub {
    #[command(flatten)]
    fields: HubFields,
    /// Stamp that the hub belongs to
    #[arg(long)]
    stamp: String,
}

impl From<HubFields> for ObjectInput<v1::Hub> {
    fn from(fields: HubFields) -> Self {
        let paths = mask_paths([
            ("capacity.soft", fields.capacity.soft.is_some()),
            ("capacity.hard", fields.capacity.hard.is_some()),
            ("state", fields.state.is_some()),
            ("tier", fields.tier.is_some()),
            ("units", fields.units.is_some()),
        ]);
        let object = v1::Hub {
            name: fields.name,
            stamp: String::new(),
            state: fields.state.unwrap_or_default().into(),
            capacity: fields.capacity.capacity(),
            tier: fields.tier.unwrap_or_default().into(),
            units: fields.units.unwrap_or_default(),
            revision: 0,
        };
        Self { object, paths, write: fields.write }
    }
}

impl From<NewHub> for ObjectInput<v1::Hub> {
    fn from(new: NewHub) -> Self {
        let mut input = Self::from(new.fields);
        input.object.stamp = new.stamp;
        input
    }
}

impl TopologyObject for v1::Hub {
    const NOUN: &'static str = "hub";
    const UPDATE_HELP: &'static str = "Update the specified fields of a hub";
    const DELETE_HELP: &'static str = "Delete an unused hub";
    const COLUMNS: &'static [Column<Hub>] = &[
        Column::new("HUB", |hub| cell(&hub.name)),
        Column::new("STAMP", |hub| cell(&hub.stamp)),
        Column::new(
            "STATE",
            |hub| if hub.down { Some(format!("{} (down)", hub.state)) } else { cell(&hub.state) },
        ),
        Column::new("SOFT LIMIT", |hub| cell(&hub.capacity.soft)),
        Column::new("HARD LIMIT", |hub| hub_limit(&hub.capacity)),
        Column::new("TIER", |hub| cell(&hub.tier)),
        Column::new("UNITS", |hub| cell(&hub.units)),
        Column::optional("ROUTING", |hub| cell(&hub.routing)),
    ];

    type List = StampFilterArgs;
    type New = NewHub;
    type Fields = HubFields;
    type Extra = StateCommand;

    fn place(&self) -> Option<(v1::set_state_request::Target, v1::AcceptState)> {
        Some((v1::set_state_request::Target::Hub(self.name.clone()), self.state()))
    }

    fn capacity(hub: &Hub) -> Option<[Cell; 2]> {
        Some([cell(&hub.capacity.soft).or(cell("none")), hub_limit(&hub.capacity)])
    }

    async fn run_extra(client: &Client, command: StateCommand, screen: &mut Screen) -> Result<(), Failure> {
        state::set::<Self>(client, command, v1::set_state_request::Target::Hub, screen).await
    }
}

pub(super) async fn mark_outages(client: &Client, mut hubs: Vec<Hub>) -> Vec<Hub> {
    let status =
        client.with_deadline(observations::TIMEOUT).status(v1::StatusRequest {}).await.unwrap_or_default();
    for hub in &mut hubs {
        hub.down = outage(&status, &hub.name).is_some();
    }
    hubs
}
