//! `berth scope`.

use berth_client::{Client, v1};
use berth_core::HubName;
use berth_json::topology::Scope;
use clap::Args;

use super::TopologyObject;
use super::flags::{ObjectInput, mask_paths};
use crate::device::WriteArgs;
use crate::failure::Failure;
use crate::options::ReadArgs;
use crate::parse;
use crate::replaced::SetKind;
use crate::screen::Screen;
use crate::table::{Column, cell};

pub(crate) const LINKS_REMOVED: &str = "LINKS_REMOVED";
const LINKS: SetKind = SetKind {
    noun: "linked hub",
    loss: LINKS_REMOVED,
    advice: "--linked-hub replaces all links, so repeat it for each hub",
};

#[derive(Debug, Args)]
pub struct ScopeFields {
    /// ID scope, such as 0ne00112233
    name: String,
    /// Host name of the DPS service API
    #[arg(long, value_name = "HOST")]
    service_host: Option<String>,
    /// DPS credential: file:PATH or env:NAME (connection string), token-file:PATH, managed-identity or
    /// workload-identity (both take an optional :CLIENT_ID); never the secret itself
    #[arg(long, value_name = "REFERENCE")]
    credential_ref: Option<String>,
    /// Linked hub (repeatable); replaces all existing links
    #[arg(long = "linked-hub", value_name = "HUB")]
    linked_hubs: Vec<String>,
    /// Percentage of the DPS quota that Berth may use
    #[arg(long, value_name = "PERCENT")]
    budget_percent: Option<u32>,
    /// Drift repair rule: adopt (update the directory) or enforce (update DPS)
    #[arg(long, value_parser = parse::repair)]
    repair: Option<v1::RepairRule>,
    /// Query DPS when a lookup finds no device [default for a new scope: true]
    #[arg(long, value_name = "BOOL")]
    read_through: Option<bool>,
    #[command(flatten)]
    write: WriteArgs,
}

#[derive(Debug, Args)]
pub struct ScopeUpdate {
    #[command(flatten)]
    scope: ScopeFields,
    /// Let --linked-hub drop stored links: LINKS_REMOVED
    #[arg(long, value_name = "KIND", value_parser = |text: &str| LINKS.parse_loss(text))]
    accept: Option<String>,
}

impl From<ScopeUpdate> for ObjectInput<v1::Scope> {
    fn from(update: ScopeUpdate) -> Self {
        update.scope.into()
    }
}

impl From<ScopeFields> for ObjectInput<v1::Scope> {
    fn from(fields: ScopeFields) -> Self {
        let paths = mask_paths([
            ("service_host", fields.service_host.is_some()),
            ("credential_ref", fields.credential_ref.is_some()),
            ("linked_hubs", !fields.linked_hubs.is_empty()),
            ("budget_percent", fields.budget_percent.is_some()),
            ("repair", fields.repair.is_some()),
            ("read_through", fields.read_through.is_some()),
        ]);
        let object = v1::Scope {
            name: fields.name,
            service_host: fields.service_host.unwrap_or_default(),
            credential_ref: fields.credential_ref.unwrap_or_default(),
            linked_hubs: fields.linked_hubs,
            budget_percent: fields.budget_percent.unwrap_or_default(),
            repair: fields.repair.unwrap_or_default().into(),
            read_through: fields.read_through.unwrap_or_default(),
            revision: 0,
        };
        Self { object, paths, write: fields.write }
    }
}

impl TopologyObject for v1::Scope {
    const NOUN: &'static str = "scope";
    const UPDATE_HELP: &'static str = "Update the specified fields of a scope";
    const DELETE_HELP: &'static str = "Delete a scope that no device refers to";
    const COLUMNS: &'static [Column<Scope>] = &[
        Column::new("SCOPE", |scope| cell(&scope.name)),
        Column::new("SERVICE HOST", |scope| cell(&scope.service_host)),
        Column::new("LINKED HUBS", |scope| cell(&scope.linked_hubs)),
        Column::new("REPAIR", |scope| cell(&scope.repair)),
        Column::new("READ THROUGH", |scope| cell(&scope.read_through)),
    ];
    const SET: Option<(&'static str, SetKind)> = Some(("linked_hubs", LINKS));

    type List = ReadArgs;
    type New = ScopeFields;
    type Fields = ScopeUpdate;
    type Extra = !;

    fn members(&self, stored: &Scope) -> [Vec<String>; 2] {
        let given = Vec::from_iter(self.linked_hubs.iter().flat_map(|name| HubName::parse(name)));
        let mut kept = stored.linked_hubs.clone();
        kept.retain(|name| {
            HubName::parse(name).is_ok_and(|hub| given.iter().any(|other| other.same_hub(&hub)))
        });
        [stored.linked_hubs.clone(), kept]
    }

    fn may_drop(update: &ScopeUpdate) -> bool {
        update.accept.is_some()
    }

    async fn run_extra(_: &Client, command: !, _: &mut Screen) -> Result<(), Failure> {
        match command {}
    }
}
