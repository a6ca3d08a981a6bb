//! `berth route`.

use berth_client::{Client, v1};
use berth_json::topology::{Route, RouteLookup};
use clap::{Args, Subcommand};

use super::TopologyObject;
use super::flags::{GetArgs, ObjectInput, StampFilterArgs};
use crate::device::WriteArgs;
use crate::failure::Failure;
use crate::screen::Screen;
use crate::table::{Column, cell};

#[derive(Debug, Subcommand)]
pub enum RouteCommand {
    /// Look up the stamp and application endpoint of a host or tenant
    // Listed next to `get` in the help, because both take a key.
    #[command(display_order = 1)]
    Lookup(GetArgs),
}

#[derive(Debug, Args)]
pub struct RouteFields {
    /// Route key: a host or tenant
    key: String,
    /// Stamp that serves the key
    #[arg(long)]
    stamp: String,
    #[command(flatten)]
    write: WriteArgs,
}

impl From<RouteFields> for ObjectInput<v1::Route> {
    fn from(fields: RouteFields) -> Self {
        let object = v1::Route { key: fields.key, stamp: fields.stamp, revision: 0 };
        Self { object, paths: vec!["stamp"], write: fields.write }
    }
}

impl TopologyObject for v1::Route {
    const NOUN: &'static str = "route";
    const KEY: &'static str = "key";
    const UPDATE_HELP: &'static str = "Point a route at another stamp";
    const DELETE_HELP: &'static str = "Delete a route";
    const COLUMNS: &'static [Column<Route>] = &[
        Column::new("KEY", |route| cell(&route.key)),
        Column::new("STAMP", |route| cell(&route.stamp)),
        Column::new("REVISION", |route| cell(&route.revision)),
    ];

    type List = StampFilterArgs;
    type New = RouteFields;
    type Fields = RouteFields;
    type Extra = RouteCommand;

    async fn run_extra(client: &Client, command: RouteCommand, screen: &mut Screen) -> Result<(), Failure> {
        let RouteCommand::Lookup(get) = command;
        let response = client.lookup_route(&get.name, Some(get.read.consistency)).await?;
        screen.print_object(&RouteLookup::new(&response))?;
        Ok(())
    }
}
