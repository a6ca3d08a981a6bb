//! The frame around every page, and the error page.

use berth_proto::v1;
use http::StatusCode;
use maud::{DOCTYPE, Html, html};

use super::Page;
use super::cluster::health;
use super::session::Session;
use super::text::count;
use super::widgets::{empty, heading, message};
use crate::problem::Problem;

/// The cluster summary that every page shows.
pub(super) struct Overview {
    pub(super) caller: v1::WhoAmIResponse,
    pub(super) status: v1::StatusResponse,
    /// `None` if the leader did not respond.
    pub(super) drift: Option<Vec<v1::DriftCount>>,
}

impl Overview {
    pub(super) fn drift_total(&self) -> Option<u64> {
        Some(self.drift.as_ref()?.iter().map(|class| class.count).sum())
    }
}

/// What the navigation and the top bar show.
#[derive(Clone, Copy, Default)]
pub(super) struct Frame<'a> {
    pub(super) section: Section,
    pub(super) overview: Option<&'a Overview>,
    pub(super) session: Option<&'a Session>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Section {
    Fleet,
    Devices,
    Migrations,
    Drift,
    Cluster,
    #[default]
    None,
}

/// Each section's label, link and icon path.
const SECTIONS: [(Section, &str, &str, &str); 5] = [
    (Section::Fleet, "Fleet", "./", "M3 3h6v6H3zM11 3h6v6h-6zM3 11h6v6H3zM11 11h6v6h-6z"),
    (
        Section::Devices,
        "Devices",
        "devices",
        "M5 5h10v10H5zM8 2v3M12 2v3M8 15v3M12 15v3M2 8h3M2 12h3M15 8h3M15 12h3",
    ),
    (Section::Migrations, "Migrations", "migrations", "M3 6h13M13 3l3 3-3 3M17 14H4M7 11l-3 3 3 3"),
    (Section::Drift, "Drift", "drift", "M3 7h14M3 13h14M13 3 7 17"),
    (Section::Cluster, "Cluster", "cluster", "M3 3h14v6H3zM3 11h14v6H3zM6 6h1M6 14h1"),
];

pub(super) fn document(page: &Page, frame: Frame) -> Html {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (page.title) " · Berth" }
                link rel="icon" href="icon.svg";
                link rel="stylesheet" href="console.css";
                script type="module" src="console.js" {}
            }
            body data-live[page.is_live] {
                a.skip href="#main" { "Skip to content" }
                (sidebar(frame.section, frame.overview))
                (top_bar(frame))
                main #main tabindex="-1" {
                    div #connection role="status" {}
                    div #content data-refresh { (page.content) }
                }
            }
        }
    }
}

fn sidebar(current: Section, overview: Option<&Overview>) -> Html {
    let marker = |section| {
        let overview = overview?;
        let number = match section {
            Section::Migrations => overview.status.migrations.len() as u64,
            Section::Drift => overview.drift_total()?,
            Section::Cluster => {
                let (tone, label) = health(&overview.status);
                return Some(html! { span.health.(tone.class()) { (label) } });
            }
            _ => 0,
        };
        (number > 0).then(|| html! { span.count { (count(number)) } })
    };
    html! {
        nav #sections aria-label="Sections" data-refresh {
            a.brand href="./" { img src="icon.svg" alt="" width="28" height="28"; "Berth" }
            ul { @for (section, label, href, icon) in SECTIONS {
                li { a href=(href) aria-current=[(section == current).then_some("page")] {
                    svg viewBox="0 0 20 20" aria-hidden="true" { path d=(icon) {} }
                    span.name { (label) } " "
                    @if let Some(marker) = marker(section) { (marker) }
                } }
            } }
            @if let Some(overview) = overview {
                p.about { "Node " (overview.caller.served_by) " · version " (overview.status.version) }
            }
        }
    }
}

fn top_bar(Frame { overview, session, .. }: Frame) -> Html {
    html! {
        header.top {
            @if overview.is_some() {
                form role="search" action="device" {
                    input type="search" name="id" aria-label="Device ID or registration ID, hub or stamp" required
                        placeholder="Device, hub or stamp" autocomplete="off" spellcheck="false";
                    button { "Find" }
                }
            }
            button #live type="button" aria-pressed="true" hidden { "Live updates" }
            @if let Some(Overview { caller, .. }) = overview {
                p.caller { strong { (caller.name) } " " span.muted { (caller.roles.join(", ")) } }
            }
            @if let Some(session) = session { (session.button(overview)) }
        }
    }
}

pub(super) fn error_page(problem: &Problem) -> Page {
    let status = problem.status();
    let (title, next) = match status {
        StatusCode::UNAUTHORIZED => (
            "Credentials required",
            html! {
                "Run " code { "berth console" } " to open the console with the command line's credentials."
            },
        ),
        StatusCode::FORBIDDEN => ("Not allowed", html! {}),
        StatusCode::NOT_FOUND => ("Not found", html! { a.button href="./" { "Back to the fleet" } }),
        _ if status.is_server_error() => {
            ("The cluster cannot answer", html! { a.button href="cluster" { "Check the cluster" } })
        }
        _ => ("The request failed", html! {}),
    };
    let content = html! {
        (heading(None, title, html! {}, html! {}))
        div.card { (empty(&problem.reason, html! { p { (message(&problem.detail)) } p { (next) } })) }
    };
    // The page replaces itself when the cluster recovers.
    Page { title: title.to_owned(), content, is_live: status.is_server_error(), status }
}
