//! `berth migrate members`. Its table has a few words for each reason, and notes below it explain them.

use std::collections::BTreeMap;

use berth_client::{Client, v1};
use berth_json::format::each;
use berth_json::migration::Member;
use berth_json::names::{UNCONFIRMED, describe_straggler, words};
use berth_json::waiting::{Reason, split_cause};
use clap::Args;

use super::NameArgs;
use crate::failure::{EXIT_DONE, Failure};
use crate::listing::Listing;
use crate::options::ReadArgs;
use crate::parse;
use crate::screen::{Format, Screen};
use crate::table::{Cell, Column, cell};

const PAGE_SIZE: u32 = 5_000;

#[derive(Debug, Args)]
pub(super) struct MembersArgs {
    #[command(flatten)]
    migration: NameArgs,
    /// List members in this phase: staged, instructed, arrived (switched, not confirmed) or settled (repeatable;
    /// adds to --outcome)
    #[arg(long = "phase", value_parser = parse::member_phase)]
    phases: Vec<v1::MemberPhase>,
    /// List members that left with this outcome, such as straggler or changed-elsewhere (repeatable; adds to
    /// --phase)
    #[arg(long = "outcome", value_parser = parse::member_outcome)]
    outcomes: Vec<v1::MemberOutcome>,
    /// Maximum number of members to list; 0 lists all
    #[arg(long, default_value_t = 0)]
    limit: u64,
    #[command(flatten)]
    read: ReadArgs,
}

const COLUMNS: [Column<Member>; 8] = [
    Column::new("DEVICE", |member| cell(&member.device_id)),
    Column::new("WAVE", |member| cell(&member.wave)),
    Column::new("FROM", |member| short_name(&member.from)),
    Column::new("TO", |member| short_name(&member.to)),
    Column::new("STATE", |member| match member.phase {
        Some(phase) if phase.number() == i32::from(v1::MemberPhase::Arrived) => cell(UNCONFIRMED),
        Some(phase) => Some(words(phase)),
        None => member.outcome.map(words),
    }),
    // The phase of a current member shows its hub.
    Column::optional("HUB", |member| member.outcome.and(short_name(member.hub.as_ref()?))),
    Column::optional("TWIN", |member| member.twin.map(words)),
    Column::new("REASON", |member| Some(reason(member)?.label)),
];

/// The phases describe the way to the target, so they would mislead in a rollback.
const ROLLBACK_COLUMNS: [Column<Member>; 8] = [
    Column::new("DEVICE", |member| cell(&member.device_id)),
    Column::new("WAVE", |member| cell(&member.wave)),
    Column::new("SOURCE", |member| short_name(&member.from)),
    Column::new("TARGET", |member| short_name(&member.to)),
    Column::new("HUB", |member| short_name(member.hub.as_ref()?)),
    Column::optional("OUTCOME", |member| member.outcome.map(words)),
    Column::optional("TWIN", |member| member.twin.map(words)),
    Column::new("REASON", |member| Some(reason(member)?.label)),
];

/// Commands accept this form of a host name too.
fn short_name(hub: &str) -> Cell {
    cell(hub.split('.').next()?)
}

fn reason(member: &Member) -> Option<Reason> {
    let Some(straggler) = member.reason else { return member.waiting.clone() };
    let kind = straggler.number().try_into().ok()?;
    let label = match kind {
        v1::StragglerReason::NotTold => "not redirected".to_owned(),
        v1::StragglerReason::NotCome => "not registered again".to_owned(),
        v1::StragglerReason::NotAgreed => "not confirmed".to_owned(),
        _ => words(straggler),
    };
    Some(Reason { label, text: describe_straggler(kind)?.to_owned() })
}

pub(super) async fn run(client: &Client, args: MembersArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let consistency = Some(args.read.consistency);
    let request =
        v1::GetMigrationRequest { name: args.migration.name.clone(), consistency: consistency.clone() };
    let migration = client.migration(request).await?.migration.unwrap_or_default();
    let columns =
        if migration.phase() == v1::MigrationPhase::RollingBack { &ROLLBACK_COLUMNS } else { &COLUMNS };
    let mut listing = Listing::new(columns, args.limit, screen).of_snapshot();
    let mut pages = client.members(v1::ListMembersRequest {
        parent: args.migration.name,
        page_size: listing.page_size(PAGE_SIZE),
        phases: args.phases.into_iter().map(i32::from).collect(),
        outcomes: args.outcomes.into_iter().map(i32::from).collect(),
        consistency,
        ..Default::default()
    });
    let mut notes = BTreeMap::new();
    while !listing.is_full()
        && let Some(page) = pages.next().await?
    {
        let members = each(&page.members, |member| Member::new(&migration, member));
        for member in &members {
            if let Some(reason) = &member.twin_reason {
                let key = ("twin stays behind".to_owned(), reason.clone());
                notes.entry(key).or_insert_with(|| format!("{}: {reason}", member.device_id));
            }
            if let Some(Reason { label, text }) = reason(member) {
                // Azure's text can differ for each member, so the note names its device.
                let key = (label, split_cause(&text).0.to_owned());
                notes.entry(key).or_insert_with(|| format!("{}: {text}", member.device_id));
            }
        }
        listing.add_page(members)?;
    }
    listing.finish()?;
    if screen.format == Format::Table {
        screen.flush()?;
        for ((label, _), example) in notes {
            screen.print_note(&format!("{label}, such as {example}"));
        }
    }
    Ok(EXIT_DONE)
}
