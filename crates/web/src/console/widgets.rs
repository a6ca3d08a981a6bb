//! Parts that several pages use.

use berth_json::migration::number;
use berth_json::names;
use berth_json::next_steps::awaited_command;
use berth_json::progress::Progress;
use berth_json::risk::Risk;
use berth_json::waiting::split_cause;
use berth_ops::review::{Review, Unaccepted};
use berth_proto::kinds::ConditionKind;
use berth_proto::v1;
use http::StatusCode;
use maud::{Html, ToHtml, html};

use super::Visit;
use super::text::{self, link, sentence_case, words};
use crate::api::query_with_token;
use crate::problem::Problem;

/// The color of a state. The state is always also written as a word.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Tone {
    Neutral,
    Good,
    Busy,
    Warning,
    Bad,
}

impl Tone {
    pub(super) fn class(self) -> &'static str {
        match self {
            Self::Neutral => "neutral",
            Self::Good => "good",
            Self::Busy => "busy",
            Self::Warning => "warning",
            Self::Bad => "bad",
        }
    }
}

pub(super) fn badge(tone: Tone, label: &str) -> Html {
    html! { span.badge.(tone.class()) { (label) } }
}

pub(super) fn state_badge(state: v1::AcceptState) -> Html {
    let tone = match state {
        v1::AcceptState::Active => Tone::Good,
        v1::AcceptState::Offline => Tone::Bad,
        _ => Tone::Warning,
    };
    badge(tone, &words(names::accept_state(state.into())))
}

pub(super) fn phase_badge(migration: &v1::Migration) -> Html {
    use v1::MigrationPhase::*;
    let (phase, progress) = (migration.phase(), Progress::of(migration));
    let tone = match phase {
        Completed if progress.is_all_confirmed() => Tone::Good,
        Completed if progress.confirmed + progress.without_dps == progress.members => Tone::Neutral,
        Completed => Tone::Warning,
        Staging | Moving | Settling | Completing => Tone::Busy,
        Paused | RollingBack | Cancelling => Tone::Warning,
        Unspecified | Planned | Staged | RolledBack | Cancelled => Tone::Neutral,
    };
    let phase = badge(tone, &words(names::migration_phase(phase.into())));
    html! { (phase) @if awaited_command(migration).is_some() { " " (badge(Tone::Warning, "Waiting for an operator")) } }
}

/// The top of a page. `parent` is the label and link of the page above it.
pub(super) fn heading(
    parent: Option<(&str, &str)>,
    title: impl ToHtml,
    details: Html,
    actions: Html,
) -> Html {
    html! {
        div.heading {
            div {
                @if let Some((label, href)) = parent { a.parent href=(href) { (label) } }
                h1 { (title) }
                div.details { (details) }
            }
            div.actions { (actions) }
        }
    }
}

pub(super) fn card(title: &str, content: Html) -> Html {
    html! { section.card { h2 { (title) } (content) } }
}

pub(super) fn stat(label: &str, value: impl ToHtml, note: impl ToHtml) -> Html {
    html! { div.stat { dt { (label) } dd.value { (value) } dd.note { (note) } } }
}

pub(super) fn fact(label: &str, value: impl ToHtml) -> Html {
    html! { div { dt { (label) } dd { (value) } } }
}

pub(super) struct Row {
    pub(super) class: Option<&'static str>,
    /// The first cell names the row. Cells beyond the table's columns are omitted.
    pub(super) cells: Vec<Html>,
}

pub(super) fn row(cells: &[&dyn ToHtml]) -> Row {
    Row { class: None, cells: cells.iter().map(|cell| cell.to_html()).collect() }
}

/// A column name that starts with `#` is for numbers, which are aligned to the right. A narrow screen shows each row as
/// a block, so each cell carries its column's name.
pub(super) fn table(name: &str, columns: &[&str], rows: Vec<Row>) -> Html {
    let columns = Vec::from_iter(
        columns.iter().map(|name| (name.trim_start_matches('#'), name.starts_with('#').then_some("n"))),
    );
    html! {
        // A keyboard must be able to scroll a wide table.
        div.scroll tabindex="0" role="region" aria-label=(name) {
            table {
                thead { tr { @for (label, class) in &columns { th class=[class] scope="col" { (label) } } } }
                tbody { @for row in rows { tr class=[row.class] {
                    @for (index, (cell, (label, class))) in row.cells.iter().zip(&columns).enumerate() {
                        @if index == 0 { th scope="row" { (cell) } } @else { td class=[class] data-label=(label) { (cell) } }
                    }
                } } }
            }
        }
    }
}

/// A bar with a solid part and a lighter part after it. The figures must also appear as text.
pub(super) fn bar(tone: Tone, solid: u64, light: u64, whole: u64) -> Html {
    let width = |part: u64| format!("{}%", text::percent(part, whole).clamp((part > 0).into(), 100));
    html! {
        svg.bar.(tone.class()) aria-hidden="true" {
            @if light > 0 { rect.light width=(width(solid + light)) {} }
            rect width=(width(solid)) {}
        }
    }
}

pub(super) fn empty(title: &str, explanation: Html) -> Html {
    html! { div.empty { p.title { (title) } (explanation) } }
}

pub(super) fn notice(tone: Tone, title: &str, content: Html) -> Html {
    html! { div.notice.(tone.class()) { strong { (title) } (content) } }
}

pub(super) fn problem(title: &str, problem: &Problem) -> Html {
    html! { div role="alert" { (notice(Tone::Bad, title, html! { p { (explanation(&problem.detail)) } })) } }
}

/// A hub that is down does not affect the cluster, but its devices are unreachable.
fn is_red(condition: &v1::Condition) -> bool {
    condition.critical || condition.kind == ConditionKind::HubDown
}

/// Shows the critical conditions, then the others. Each group lists at most `limit`.
pub(super) fn conditions(conditions: &[v1::Condition], limit: usize) -> Html {
    html! { @for (is_critical, tone, title) in [(true, Tone::Bad, "Critical"), (false, Tone::Warning, "Warning")] {
        @let group = Vec::from_iter(conditions.iter().filter(|condition| is_red(condition) == is_critical));
        @if !group.is_empty() {
            (notice(tone, title, html! { ul {
                @for entry in group.iter().take(limit) { li { (explanation(&entry.problem)) " " (message(&entry.fix)) (subject_link(entry)) } }
                @if group.len() > limit { li { a href="cluster" { (group.len() - limit) " more" } } }
            } }))
        }
    } }
}

/// Links to the hub of a condition. A condition about a migration has the link in its fix.
fn subject_link(condition: &v1::Condition) -> Html {
    use ConditionKind::{
        DevicesDisabled, EvacuatedHubDown, HubCredentialRefused, HubDown, HubEmptied, HubReturned,
        MigrationHubDown, PlaceFull,
    };
    let href = if [
        HubDown,
        EvacuatedHubDown,
        HubReturned,
        HubEmptied,
        HubCredentialRefused,
        MigrationHubDown,
        DevicesDisabled,
    ]
    .iter()
    .any(|kind| condition.kind == *kind)
    {
        link("hub", &[("id", &condition.subject)])
    } else if condition.kind == PlaceFull {
        // The subject is a hub or a stamp.
        link("./", &[("filter", &condition.subject)])
    } else {
        return html! {};
    };
    html! { " " a href=(href) { "Open " (condition.subject) } }
}

/// Shows related messages in one notice.
pub(super) fn messages(tone: Tone, title: &str, messages: &[String]) -> Html {
    html! { @if !messages.is_empty() { (advice(tone, title, messages, &[])) } }
}

/// Like [`messages`], with further choices folded away.
pub(super) fn advice(tone: Tone, title: &str, messages: &[String], choices: &[String]) -> Html {
    let items = |texts: &[String]| html! { @for text in texts { li { (explanation(text)) } } };
    notice(
        tone,
        title,
        html! { ul {
            (items(messages))
            @if !choices.is_empty() { li { details { summary { "Other choices" } ul { (items(choices)) } } } }
        } },
    )
}

/// Renders the cause of a message as one sentence, and the rest below it.
pub(super) fn explanation(text: &str) -> Html {
    let (cause, rest) = split_cause(text);
    html! { (message(cause)) @if !rest.is_empty() { " " span.rest { (message(rest)) } } }
}

/// Renders a message as a sentence, with its `quoted` parts as code.
pub(super) fn message(message: &str) -> Html {
    // A name at the start keeps its case.
    let is_word = message
        .split([' ', ':'])
        .next()
        .is_some_and(|word| word.bytes().all(|byte| byte.is_ascii_lowercase()));
    let sentence = if is_word { sentence_case(message) } else { message.to_owned() };
    let sentence = format!("{}.", sentence.trim_end_matches('.'));
    html! {
        @for (index, part) in sentence.split('`').enumerate() {
            @if index % 2 == 1 { (command(part, index == 1 && sentence.starts_with('`'))) } @else { (part) }
        }
    }
}

/// Renders a command, or a link to the page that does the same.
fn command(text: &str, starts_sentence: bool) -> Html {
    let (href, label) = match Vec::from_iter(text.split(' '))[..] {
        ["berth", "migrate", "status", id] => {
            (link("migration", &[("id", id)]), format!("the page of migration {id}"))
        }
        ["berth", "migrate", "members", id, "--phase", ..] => {
            (link("members", &[("id", id), ("show", "Pending")]), "the list of members".to_owned())
        }
        ["berth", "reconcile", "drift"] => ("drift".to_owned(), "the drift page".to_owned()),
        _ => return code(text),
    };
    html! { a href=(href) { @if starts_sentence { (sentence_case(&label)) } @else { (label) } } }
}

/// Renders code that does not wrap inside a flag.
pub(super) fn code(text: &str) -> Html {
    html! { code { @for (index, word) in text.split(' ').enumerate() {
        @if index > 0 { " " }
        @if word.starts_with('-') { span.flag { (word) } } @else { (word) }
    } } }
}

/// Shows the commands of some findings, each on its own line.
pub(super) fn commands(findings: &[Risk]) -> Html {
    let undo = Vec::from_iter(findings.iter().flat_map(|risk| &risk.undo_commands));
    let required = Vec::from_iter(findings.iter().flat_map(|risk| &risk.commands));
    html! {
        @for (tone, title, commands) in [(Tone::Neutral, "To restore the setting", undo), (Tone::Bad, "To let the devices move", required)] {
            @if !commands.is_empty() { (notice(tone, title, html! { ul { @for command in commands { li { (code(command)) } } } })) }
        }
    }
}

pub(super) fn review(title: &str, review: &Review) -> Html {
    html! { (messages(Tone::Warning, title, &review.warnings)) (commands(&review.risks)) }
}

/// Refuses a move on a page that has a box for its risks.
pub(super) fn refusal(refusal: &Unaccepted) -> Problem {
    let detail =
        format!("these risks are not accepted: {}; remove the causes, or tick their box", refusal.risks);
    Problem::new(StatusCode::CONFLICT, "RISK_NOT_ACCEPTED", detail)
}

/// Warns that a page has only this node's data.
pub(super) fn staleness(visit: &Visit, header: Option<&v1::ResponseHeader>) -> Html {
    let age =
        header.and_then(|header| header.age_bound).map(|age| text::duration(age.seconds.unsigned_abs() + 1));
    html! {
        @if visit.is_cut_off() {
            (notice(Tone::Warning, "No quorum", html! {
                p { "This page shows one node's data. " @match age { Some(age) => { "It is up to " (age) " old." } None => "Its age is unknown." } }
            }))
        }
    }
}

/// A link that looks like a button, and leads to the dry run of an action.
pub(super) fn action(label: &str, class: &str, query: &[(&str, &str)]) -> Html {
    html! { a.button.(class) href=(link("action", query)) { (label) "…" } }
}

pub(super) fn tabs<'a>(name: &str, tabs: impl IntoIterator<Item = (&'a str, String, bool)>) -> Html {
    html! {
        nav.tabs aria-label=(name) {
            @for (label, href, is_current) in tabs { a href=(href) aria-current=[is_current.then_some("true")] { (label) } }
        }
    }
}

pub(super) fn next_page(visit: &Visit, token: &str) -> Html {
    html! { @if !token.is_empty() { div.pager { a.button href=(query_with_token(&visit.uri, token)) { "Next page" } } } }
}

pub(super) fn labels(labels: &std::collections::BTreeMap<String, String>) -> Html {
    html! { @for (key, value) in labels { span.label { (key) "=" (value) } " " } }
}

pub(super) fn time(time: Option<prost_types::Timestamp>) -> Html {
    html! { @match time { Some(time) => time datetime=(time) { (text::utc(time)) }, None => (none()) } }
}

pub(super) fn none() -> Html {
    html! { span.muted { "–" } }
}

pub(super) fn or_none(text: &str) -> Html {
    html! { @if text.is_empty() { (none()) } @else { (text) } }
}

/// Links to the page of a `device`, `hub` or `stamp`.
pub(super) fn object(page: &str, name: &str) -> Html {
    html! { @if name.is_empty() { (none()) } @else { a href=(link(page, &[("id", name)])) { (name) } } }
}

pub(super) fn migration_link(name: &str) -> String {
    link("migration", &[("id", number(name))])
}

/// A labelled text input.
pub(super) fn field(name: &str, label: &str, value: &str, hint: &str) -> Html {
    let hint_id = (!hint.is_empty()).then(|| format!("{name}-hint"));
    html! {
        div.field {
            label for=(name) { (label) }
            input id=(name) name=(name) value=(value) aria-describedby=[&hint_id] autocomplete="off" spellcheck="false";
            @if let Some(id) = &hint_id { small id=(id) { (hint) } }
        }
    }
}

pub(super) fn checkbox(name: &str, label: &str, is_checked: bool) -> Html {
    html! { label.check { input type="checkbox" name=(name) value="true" checked[is_checked]; span { (label) } } }
}

/// Selects a hub, or a stamp if `with_stamps` is set. The values are `hub:NAME` and `stamp:NAME`.
pub(super) fn place_select(
    (name, label): (&str, &str),
    selected: &str,
    places: &v1::GetCapacityResponse,
    with_stamps: bool,
) -> Html {
    let groups = [("Hubs", "hub", &places.hubs[..]), ("Stamps", "stamp", &places.stamps[..])];
    html! {
        div.field {
            label for=(name) { (label) }
            select id=(name) name=(name) {
                option value="" { "Choose…" }
                @for (group, kind, entries) in groups.iter().take(1 + usize::from(with_stamps)) {
                    optgroup label=(group) { @for entry in *entries {
                        @let value = format!("{kind}:{}", entry.name);
                        option value=(value) selected[value == selected] { (entry.name) }
                    } }
                }
            }
        }
    }
}

/// Parses a value of [`place_select`].
pub(super) fn parse_place(field: &str, value: &str) -> Result<berth_json::migration::Place, Problem> {
    match value.split_once(':') {
        Some(("hub", name)) => Ok(berth_json::migration::Place::Hub(name.to_owned())),
        Some(("stamp", name)) => Ok(berth_json::migration::Place::Stamp(name.to_owned())),
        _ => Err(Problem::invalid(field, "choose a hub or stamp")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_keeps_each_flag_whole() {
        assert_eq!(
            code("az --dps-name a").into_string(),
            r#"<code>az <span class="flag">--dps-name</span> a</code>"#
        );
    }

    #[test]
    fn explanation_ends_its_cause_outside_code() {
        assert_eq!(
            explanation("`a; b` failed; status 500; retry").into_string(),
            r#"<code>a; b</code> failed. <span class="rest">Status 500; retry.</span>"#
        );
    }

    #[test]
    fn message_keeps_markup_as_text() {
        assert_eq!(message("no `<b>` & <i>").into_string(), "No <code>&lt;b&gt;</code> &amp; &lt;i&gt;.");
    }
}
