//! The fleet overview, and the page of one hub or stamp.

use std::collections::BTreeMap;

use berth_core::limits::HUB_DEVICES_MAX;
use berth_core::{Capacity, pluralize};
use berth_json::cluster::outage;
use berth_json::format::amount;
use berth_json::migration::{Place, selector};
use berth_json::names;
use berth_ops::read;
use berth_proto::convert::NEWEST_FIRST;
use berth_proto::v1;
use http::StatusCode;
use maud::{Html, html};
use serde::Deserialize;

use super::text::{count, counted, link, percent};
use super::widgets::{
    self, Row, Tone, action, bar, card, empty, fact, heading, object, stat, state_badge, table,
};
use super::{PAGE_SIZE, View, Visit, cluster, migrations, recent, timeline};
use crate::problem::Problem;
use crate::queries;

/// Usage in percent of the hard limit at which a bar becomes a warning.
const NEARLY_FULL_PERCENT: u64 = 90;
/// Maximum number of conditions and of migrations on the overview, and of places in a search.
const HIGHLIGHTS_MAX: usize = 3;
const COLUMNS: [&str; 6] = ["Name", "State", "Usage", "#Devices", "#Reserved", "#Limit"];

#[derive(Default, Deserialize)]
#[serde(default)]
struct Query {
    /// The hub or stamp of a place's page.
    id: String,
    /// Part of a name.
    filter: String,
    /// The number of rows to skip.
    page_token: usize,
}

/// Shows the leader's findings about the fleet.
async fn warnings(visit: &Visit) -> Html {
    if visit.is_cut_off() {
        return html! {};
    }
    let observed = queries::observations(&visit.rpc, &v1::Migration::default()).await;
    let texts = Vec::from_iter(observed.findings.into_iter().map(|finding| finding.text));
    widgets::messages(Tone::Warning, "Found in Azure", &texts)
}

pub(super) async fn overview(visit: &Visit) -> Result<View, Problem> {
    let (query, status) = (visit.query::<Query>()?, &visit.overview.status);
    let places = read::capacity(
        &visit.rpc,
        v1::GetCapacityRequest { consistency: visit.consistency(), ..Default::default() },
    )
    .await?;
    let request = v1::ListMigrationsRequest {
        open: true,
        page_token: NEWEST_FIRST.to_owned(),
        page_size: PAGE_SIZE,
        consistency: visit.consistency(),
        ..Default::default()
    };
    let active = visit.rpc.call(request).await?.migrations;
    let observed = migrations::observe(visit, &active).await;
    let migration_table = migrations::table_of(&observed[..observed.len().min(HIGHLIGHTS_MAX)]);
    let revision = places.header.as_ref().map_or(0, |header| header.revision);
    let changes = match timeline::is_shown(visit, revision) {
        true => timeline::unchanged(),
        false => Box::pin(recent::card(visit, revision, &places)).await,
    };
    let warnings = warnings(visit).await;
    let (tone, health) = cluster::health(status);
    let reachable = status.nodes.iter().filter(|node| !node.unreachable).count();
    let size = format!(
        "on {} in {}",
        counted(places.hubs.len() as u64, "hub"),
        counted(places.stamps.len() as u64, "stamp")
    );
    let actions =
        html! { @if visit.can_operate() { a.button.primary href="new-migration" { "New migration" } } };
    let content = html! {
        (heading(None, "Fleet", html! {}, actions))
        (widgets::staleness(visit, places.header.as_ref()))
        (migrations::blocked_banner(visit, &observed, HIGHLIGHTS_MAX))
        (widgets::conditions(&status.conditions, HIGHLIGHTS_MAX))
        (warnings)
        dl.stats {
            (stat("Devices", count(status.devices), size))
            (stat("Migrations", count(status.migrations.len() as u64), html! { a href="migrations" { "in progress" } }))
            (stat("Drift", visit.overview.drift_total().map_or("–".to_owned(), count), html! { a href="drift" { (pluralize("difference", visit.overview.drift_total().unwrap_or(0))) " from Azure" } }))
            (stat("Cluster", html! { span.(tone.class()) { (health) } }, html! {
                a href="cluster" { (reachable) " of " (counted(status.nodes.len() as u64, "node")) " reachable" }
            }))
        }
        @if !active.is_empty() { (card("Migrations in progress", migration_table)) }
        section.card {
            div.toolbar {
                h2 { "Stamps and hubs" }
                form action="./" {
                    input #filter type="search" name="filter" value=(query.filter) aria-label="Filter by name" placeholder="Filter by name";
                    button { "Filter" }
                }
            }
            (places_table(visit, &places, &query))
        }
        (changes)
    };
    Ok(View::live("Fleet", content))
}

/// Lists each stamp with its hubs.
fn places_table(visit: &Visit, places: &v1::GetCapacityResponse, query: &Query) -> Html {
    let filter = query.filter.trim().to_lowercase();
    let mut groups: BTreeMap<_, _> = places.stamps.iter().map(|stamp| (&stamp.name, vec![stamp])).collect();
    for hub in places.hubs.iter().filter(|hub| hub.name.contains(&filter) || hub.stamp.contains(&filter)) {
        groups.entry(&hub.stamp).or_default().push(hub);
    }
    groups.retain(|stamp, rows| rows.len() > 1 || stamp.contains(&filter));
    let mut rows = groups.into_values().flatten().skip(query.page_token);
    let shown: Vec<_> = rows.by_ref().take(PAGE_SIZE as usize).collect();
    let next = rows.next().map(|_| (query.page_token + shown.len()).to_string()).unwrap_or_default();
    html! {
        @if places.stamps.is_empty() {
            (empty("No stamps yet", html! {
                p { "Describe your stamps and hubs with " (widgets::code("berth apply -f topology.toml")) "." }
                p { "Then load the devices with " code { "berth import" } "." }
            }))
        } @else if shown.is_empty() {
            (empty("No stamp or hub matches", html! { p { a href="./" { "Show all" } } }))
        } @else {
            (table("Capacity", &COLUMNS, shown.into_iter().map(|usage| row(visit, usage, &places.hubs)).collect()))
            (widgets::next_page(visit, &next))
        }
    }
}

/// Lists the first stamps and hubs whose name contains `part`, if there are any.
pub(super) fn named(visit: &Visit, places: &v1::GetCapacityResponse, part: &str) -> Html {
    let found = places.stamps.iter().chain(&places.hubs).filter(|place| place.name.contains(part));
    let rows = Vec::from_iter(
        found.take(HIGHLIGHTS_MAX).map(|place| Row { class: None, ..row(visit, place, &places.hubs) }),
    );
    html! { @if !part.is_empty() && !rows.is_empty() { section.card {
        div.toolbar { h2 { "Matching stamps and hubs" } a href=(link("./", &[("filter", part)])) { "Show all matches" } }
        (table("Capacity", &COLUMNS, rows))
    } } }
}

/// Returns the outage of a hub, or those of a stamp's hubs.
fn outages(visit: &Visit, usage: &v1::Usage, hubs: &[v1::Usage]) -> Vec<v1::Condition> {
    let of_hub = |hub: &v1::Usage| outage(&visit.overview.status, &hub.name).cloned();
    match usage.kind() {
        v1::TopologyKind::Stamp => {
            hubs.iter().filter(|hub| hub.stamp == usage.name).filter_map(of_hub).collect()
        }
        _ => Vec::from_iter(of_hub(usage)),
    }
}

fn state(usage: &v1::Usage, hubs_down: usize) -> Html {
    let label = match usage.kind() {
        v1::TopologyKind::Stamp => format!("{} down", counted(hubs_down as u64, "hub")),
        _ => "Down".to_owned(),
    };
    html! {
        @if hubs_down > 0 { (widgets::badge(Tone::Bad, &label)) " " }
        @if hubs_down == 0 || usage.state() != v1::AcceptState::Active { (state_badge(usage.state())) }
    }
}

fn row(visit: &Visit, usage: &v1::Usage, hubs: &[v1::Usage]) -> Row {
    let hubs_down = outages(visit, usage, hubs).len();
    let kind = kind_name(usage.kind());
    let cells = vec![
        object(kind, &usage.name),
        state(usage, hubs_down),
        usage_bar(usage),
        html! { (count(usage.devices)) },
        html! { @if usage.reserved > 0 { (count(usage.reserved)) } },
        html! { @if let Some(limit) = limit(usage) { (count(limit)) } },
    ];
    Row {
        class: Some(if hubs_down > 0 && usage.kind() == v1::TopologyKind::Hub { "hub down" } else { kind }),
        cells,
    }
}

fn kind_name(kind: v1::TopologyKind) -> &'static str {
    if kind == v1::TopologyKind::Stamp { "stamp" } else { "hub" }
}

/// The hard limit, or else the soft one, or else Azure's limit for a hub.
fn limit(usage: &v1::Usage) -> Option<u64> {
    usage.capacity.and_then(|capacity| capacity.hard.or(capacity.soft)).or(hard_limit(usage))
}

fn hard_limit(usage: &v1::Usage) -> Option<u64> {
    let v1::Capacity { soft, hard } = usage.capacity.unwrap_or_default();
    if usage.kind() == v1::TopologyKind::Hub { Some(Capacity { soft, hard }.hub_limit()) } else { hard }
}

fn usage_bar(usage: &v1::Usage) -> Html {
    let Some(limit) = limit(usage) else { return html! { span.muted { "No limit" } } };
    let (used, capacity) = (usage.devices + usage.reserved, usage.capacity.unwrap_or_default());
    let soft = capacity.soft.unwrap_or(u64::MAX);
    let (tone, note) = match () {
        () if hard_limit(usage).is_some_and(|hard| used >= hard) => (Tone::Bad, "Full".to_owned()),
        () if used > soft => {
            (Tone::Warning, format!("{} over the soft limit of {}", count(used - soft), count(soft)))
        }
        () if percent(used, limit) >= NEARLY_FULL_PERCENT => (Tone::Warning, "Nearly full".to_owned()),
        () => (Tone::Busy, String::new()),
    };
    html! {
        div.meter { (bar(tone, usage.devices, usage.reserved, limit.max(1))) @if limit > 0 { (percent(used, limit)) "%" } }
        @if !note.is_empty() { small { (note) } }
    }
}

/// Returns the open migrations whose source or target is this place, its stamp or one of its hubs.
async fn migrations_of(
    visit: &Visit,
    usage: &v1::Usage,
    hubs: &[v1::Usage],
) -> Result<Vec<v1::Migration>, Problem> {
    if !visit.can_view() || visit.overview.status.migrations.is_empty() {
        return Ok(Vec::new());
    }
    let is_stamp = usage.kind() == v1::TopologyKind::Stamp;
    let stamp = if is_stamp { &usage.name } else { &usage.stamp };
    let has_hub =
        |name: &str| if is_stamp { hubs.iter().any(|hub| hub.name == name) } else { usage.name == name };
    let mut migrations = read::open_migrations(&visit.rpc).await?;
    migrations.retain(|migration| {
        let Some(spec) = &migration.spec else { return false };
        let is_target = match spec.target.as_ref().and_then(Place::from_message) {
            Some(Place::Hub(name)) => has_hub(&name),
            Some(Place::Stamp(name)) => name == *stamp,
            None => false,
        };
        is_target
            || migration.source_hubs.iter().any(|hub| has_hub(hub))
            || selector(spec)
                .is_some_and(|from| has_hub(&from.hub) || (from.hub.is_empty() && from.stamp == *stamp))
    });
    Ok(migrations)
}

pub(super) async fn place(visit: &Visit, kind: v1::TopologyKind) -> Result<View, Problem> {
    let mut query: Query = visit.query()?;
    let noun = kind_name(kind);
    let is_stamp = kind == v1::TopologyKind::Stamp;
    if !is_stamp {
        visit.rpc.expand_hub(&mut query.id).await?;
    }
    let places = queries::capacity(&visit.rpc, if is_stamp { &query.id } else { "" }).await?;
    let candidates = if is_stamp { &places.stamps } else { &places.hubs };
    let Some(usage) = candidates.iter().find(|usage| usage.name.eq_ignore_ascii_case(&query.id)) else {
        let (reason, detail) =
            (format!("{}_UNKNOWN", noun.to_uppercase()), format!("there is no {noun} `{}`", query.id));
        return Err(Problem::new(StatusCode::NOT_FOUND, &reason, detail));
    };
    let (place, capacity) = (format!("{noun}:{}", usage.name), usage.capacity.unwrap_or_default());
    let actions = html! {
        a.button href=(link("devices", &[(noun, &usage.name)])) { "List devices" }
        @if visit.can_operate() {
            @if usage.state() == v1::AcceptState::Active {
                (action("Cordon", "", &[("do", "cordon"), ("id", &place)]))
            } @else {
                (action("Uncordon", "", &[("do", "uncordon"), ("id", &place)]))
            }
            a.button href=(link("new-migration", &[("from", &place)])) { "Move devices…" }
            (action("Evacuate", "danger", &[("do", "evacuate"), ("id", &place)]))
        }
    };
    let outages = outages(visit, usage, &places.hubs);
    let details = html! {
        (state(usage, outages.len()))
        @if is_stamp { span { "Stamp" } } @else { span { "Hub in stamp " (object("stamp", &usage.stamp)) } }
    };
    let hub = match !is_stamp && visit.can_view() {
        true => visit.rpc.call(v1::GetHubRequest { name: usage.name.clone(), consistency: None }).await?.hub,
        false => None,
    };
    let active = migrations_of(visit, usage, &places.hubs).await?;
    let migration_table = migrations::table_of(&migrations::observe(visit, &active).await);
    let or_unlimited = |limit: Option<u64>| limit.map_or("Unlimited".to_owned(), count);
    let content = html! {
        (heading(Some(("Fleet", "./")), &usage.name, details, actions))
        (widgets::conditions(&outages, HIGHLIGHTS_MAX))
        dl.stats {
            (stat("Devices", count(usage.devices), "mapped here"))
            (stat("Reserved", count(usage.reserved), "by migrations"))
            (stat("Headroom", or_unlimited(usage.headroom), "below the hard limit"))
        }
        @if !active.is_empty() { (card("Migrations in progress", migration_table)) }
        (card("Capacity", html! { dl.facts {
            (fact("Usage", usage_bar(usage)))
            (fact("Soft limit", capacity.soft.map_or("Not set".to_owned(), count)))
            (fact("Hard limit", or_unlimited(hard_limit(usage))))
            @if !is_stamp { (fact("Azure's limit", count(HUB_DEVICES_MAX))) }
            @if let Some(v1::Hub { tier, units, name: _, stamp: _, state: _, capacity: _, revision: _ }) = hub {
                (fact("Tier", if tier == 0 { "Not set" } else { names::tier(tier) }))
                (fact("Units", if units == 0 { "Not set".to_owned() } else { count(units.into()) }))
            }
            @if let Some(cost) = usage.cost.as_ref().filter(|_| usage.total_micros_per_month > 0) {
                (fact("Cost per month", format!("{} {}", amount(usage.total_micros_per_month), cost.currency)))
            }
        } }))
        @if is_stamp { (card("Hubs", places_table(visit, &places, &query))) }
    };
    Ok(View::live(&usage.name, content))
}
