//! The lists of migrations and of their members.

use berth_core::migration::too_few_connected;
use berth_json::format::each;
use berth_json::migration::{may_be_blocked, number, phase_start};
use berth_json::names;
use berth_json::progress::{Progress, Returns};
use berth_json::risk::Risk;
use berth_json::standstill::is_stalled;
use berth_json::waiting::Reason;
use berth_proto::convert::NEWEST_FIRST;
use berth_proto::v1;
use futures_util::future::join_all;
use maud::{Html, html};
use serde::Deserialize;
use v1::{MemberOutcome, MemberPhase, MigrationPhase as Phase};

use super::migration::{self, route, title};
use super::migration_action::name_buttons;
use super::text::{count, counted, link, percent, words};
use super::widgets::{
    self, Row, Tone, badge, card, empty, heading, migration_link, object, phase_badge, row, table,
};
use super::{PAGE_SIZE, View, Visit};
use crate::problem::Problem;
use crate::queries;

/// The tabs of the member list: name, phases and outcomes.
const MEMBER_TABS: [(&str, &[MemberPhase], &[MemberOutcome]); 4] = [
    ("All", &[], &[]),
    ("Pending", &[MemberPhase::Staged, MemberPhase::Instructed, MemberPhase::Arrived], &[]),
    ("Settled", &[MemberPhase::Settled], &[MemberOutcome::Settled]),
    ("Stragglers", &[], &[MemberOutcome::Straggler, MemberOutcome::Diverted]),
];

#[derive(Default, Deserialize)]
#[serde(default)]
struct Query {
    show: String,
    page_token: String,
}

pub(super) async fn list(visit: &Visit) -> Result<View, Problem> {
    let Query { show, page_token } = visit.query()?;
    let open = show != "All";
    let page_token = if page_token.is_empty() { NEWEST_FIRST.to_owned() } else { page_token };
    let page = visit
        .rpc
        .call(v1::ListMigrationsRequest { page_size: PAGE_SIZE, page_token, open, ..Default::default() })
        .await?;
    let migration_table = table_of(&observe(visit, &page.migrations).await);
    let create =
        html! { @if visit.can_operate() { a.button.primary href="new-migration" { "New migration" } } };
    let tabs = [
        ("In progress", "migrations".to_owned(), open),
        ("All", link("migrations", &[("show", "All")]), !open),
    ];
    let content = html! {
        (heading(None, "Migrations", html! {}, create))
        section.card {
            (widgets::tabs("Migration filter", tabs))
            @if page.migrations.is_empty() {
                (empty(if open { "No migration is in progress" } else { "No migrations yet" }, html! {
                    p { "A migration moves devices to another hub in waves. You can roll it back until you complete it." }
                }))
            } @else {
                (migration_table)
                (widgets::next_page(visit, &page.next_page_token))
            }
        }
    };
    Ok(View::live("Migrations", content))
}

/// A migration, with what the leader has seen of it.
pub(super) struct Observed<'a> {
    entry: &'a v1::Migration,
    observed: v1::GetObservationsResponse,
    blocker: Option<Risk>,
}

pub(super) async fn observe<'a>(visit: &Visit, migrations: &'a [v1::Migration]) -> Vec<Observed<'a>> {
    let reads = migrations.iter().map(async |entry| {
        let observed = if may_be_blocked(entry) && !visit.is_cut_off() {
            queries::observations(&visit.rpc, entry).await
        } else {
            Default::default()
        };
        Observed { entry, blocker: observed.blocker.as_ref().map(Risk::new), observed }
    });
    join_all(reads).await
}

/// Shows the cause and the next step of at most `limit` blocked migrations.
pub(super) fn blocked_banner(visit: &Visit, migrations: &[Observed<'_>], limit: usize) -> Html {
    let blocked =
        Vec::from_iter(migrations.iter().filter_map(|seen| Some((seen.entry, seen.blocker.as_ref()?))));
    html! { @if !blocked.is_empty() { (widgets::notice(Tone::Bad, "Blocked", html! { ul {
        @for (entry, blocker) in blocked.iter().take(limit) { li {
            a href=(migration_link(&entry.name)) { (title(entry)) } " cannot proceed. "
            (widgets::explanation(&name_buttons(visit, entry, &blocker.text)))
        } }
        @if blocked.len() > limit { li { a href="migrations" { (blocked.len() - limit) " more" } } }
    } })) } }
}

pub(super) fn table_of(migrations: &[Observed<'_>]) -> Html {
    let columns = ["Migration", "Phase", "Source and target", "Confirmed by Azure", "#Lookups switched"];
    table("Migration list", &columns, migrations.iter().map(migration_row).collect())
}

fn migration_row(Observed { entry, observed, blocker }: &Observed<'_>) -> Row {
    let progress = Progress::of(entry);
    let time =
        |change: Option<&v1::MigrationPhaseChange>| widgets::time(change.and_then(|change| change.time));
    let phase_start = phase_start(entry);
    row(&[
        &html! { a href=(migration_link(&entry.name)) { (title(entry)) } small { "Created " (time(entry.history.first())) } },
        &html! {
            (phase_badge(entry))
            @if blocker.is_some() { " " (badge(Tone::Bad, "Blocked")) }
            @if is_stalled(entry, observed) { " " (badge(Tone::Warning, "Stalled")) }
            @if phase_start.is_some() { small { (time(phase_start)) } }
        },
        &route(entry),
        &html! {
            @if let Some(returns) = Returns::of(entry) {
                (returns.to_string())
            } @else if too_few_connected(observed.canaries_connected, observed.canaries_arrived) {
                (count(progress.confirmed)) " registered"
                small { (observed.canaries_connected) " of " (counted(observed.canaries_arrived.into(), "sampled device")) " connected" }
            } @else {
                div.meter { (migration::bar(entry, progress)) (percent(progress.confirmed, progress.members)) "%" }
            }
            @if entry.unreachable > 0 { small { (count(entry.unreachable)) " unreachable" } }
        },
        &format!("{} of {}", count(progress.switched), count(progress.members)),
    ])
}

pub(super) async fn members(visit: &Visit) -> Result<View, Problem> {
    let (Query { show, page_token }, entry) = (visit.query()?, migration::read(visit).await?);
    let (current, phases, outcomes) =
        MEMBER_TABS.into_iter().find(|tab| tab.0 == show).unwrap_or(MEMBER_TABS[0]);
    let waiting =
        if current == "Pending" { queries::waiting(&visit.rpc, &entry, None).await } else { Vec::new() };
    let request = v1::ListMembersRequest {
        parent: entry.name.clone(),
        page_size: PAGE_SIZE,
        page_token,
        phases: each(phases, |phase| (*phase).into()),
        outcomes: each(outcomes, |outcome| (*outcome).into()),
        consistency: None,
    };
    let mut page = visit.rpc.call(request).await?;
    page.members.sort_by(|a, b| (a.wave, &a.device_id).cmp(&(b.wave, &b.device_id)));
    let tab = |(name, ..): (&'static str, _, _)| {
        (name, link("members", &[("id", number(&entry.name)), ("show", name)]), name == current)
    };
    let content = html! {
        (heading(Some((&title(&entry), &migration_link(&entry.name))), "Members", phase_badge(&entry), html! {}))
        @if !waiting.is_empty() {
            (card("Why members are waiting", table("Reasons", &["Reason", "Example", "#In the sample"], waiting.iter().map(|group| {
                row(&[&widgets::message(&name_buttons(visit, &entry, &group.reason)), &object("device", &group.example), &count(group.members.into())])
            }).collect())))
        }
        section.card {
            (widgets::tabs("Member filter", MEMBER_TABS.map(tab)))
            @if page.members.is_empty() {
                (empty("No members on this page", html! {}))
            } @else {
                (table("Member list", &["Device", "#Wave", "State", "From", "To"], page.members.iter().map(|member| member_row(visit, &entry, member)).collect()))
            }
            (widgets::next_page(visit, &page.next_page_token))
        }
    };
    // Each listing pins a snapshot on the node, so this page does not reload itself.
    Ok(View::still("Members", content, None))
}

fn member_row(visit: &Visit, migration: &v1::Migration, member: &v1::MigrationMember) -> Row {
    let state = if member.outcome == 0 {
        names::describe_member_phase(member.phase, migration.phase() == Phase::RollingBack)
    } else {
        names::member_outcome(member.outcome)
    };
    let waiting = Reason::of(migration, member).map(|reason| reason.text).unwrap_or_default();
    let reason = names::describe_straggler(member.straggler_reason()).unwrap_or(&waiting);
    let state = html! {
        (words(state))
        @if !reason.is_empty() { small { (widgets::message(&name_buttons(visit, migration, reason))) } }
        @if member.twin != 0 {
            small { "Twin: " (words(names::member_twin(member.twin)).to_lowercase()) ". " (widgets::message(&member.twin_reason)) }
        }
    };
    row(&[&object("device", &member.device_id), &member.wave, &state, &member.from, &member.to])
}
