//! The web console. Pages are rendered on the server and work without JavaScript.
//!
//! All pages are in one folder and all links are relative, so a proxy can mount the console at any path.

mod action;
mod assets;
mod cluster;
mod device;
mod devices;
mod drift;
mod fleet;
mod layout;
mod migration;
mod migration_action;
mod migrations;
mod new_migration;
mod pace;
mod plan;
mod recent;
mod resolution;
mod session;
mod text;
mod timeline;
mod widgets;

use berth_proto::method::PLAN_MIGRATION;
use berth_proto::v1;
use http::header::{ALLOW, CONTENT_SECURITY_POLICY, LOCATION, REFERRER_POLICY};
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri};
use maud::Html;
use serde::de::DeserializeOwned;
use tonic::body::Body;

use crate::problem::Problem;
use crate::rpc::{Rpc, path};
use crate::{Content, input, respond, set_header};
use layout::{Frame, Overview, Section};
use session::Session;
pub(crate) use session::resume;

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";
const FORM_TYPE: &str = "application/x-www-form-urlencoded";
/// The script sends it with each refresh.
const SHOWN_HEADER: &str = "berth-shown";
/// Maximum rows of a table.
const PAGE_SIZE: u32 = 100;
/// The drift count needs the leader, and must not delay the pages that explain a missing leader.
const DRIFT_TIMEOUT_MS: u32 = 500;

/// One request and its caller.
struct Visit {
    rpc: Rpc,
    uri: Uri,
    /// The body of a POST request.
    form: Option<input::Buffered>,
    overview: Overview,
    /// The version of the history that the browser already shows.
    shown: Option<HeaderValue>,
}

impl Visit {
    fn query<T: DeserializeOwned>(&self) -> Result<T, Problem> {
        input::form(self.uri.query().unwrap_or_default().as_bytes())
    }

    /// Decides which buttons to show. The node checks the role again for each call.
    fn can_operate(&self) -> bool {
        self.overview.caller.roles.iter().any(|role| role == "operator" || role == "admin")
    }

    /// Avoids optional calls that the node would refuse and record.
    fn can_view(&self) -> bool {
        berth_ops::read::can_view(&self.overview.caller.roles)
    }

    /// Without a quorum, a page shows this node's data.
    fn consistency(&self) -> Option<v1::Consistency> {
        self.is_cut_off()
            .then_some(v1::Consistency { level: Some(v1::consistency::Level::Local(v1::Local {})) })
    }

    fn is_cut_off(&self) -> bool {
        !self.overview.status.serving_reads
    }
}

enum View {
    Page(Page),
    Redirect(String),
}

struct Page {
    title: String,
    content: Html,
    /// A live page reloads its content every few seconds.
    is_live: bool,
    status: StatusCode,
}

impl View {
    fn live(title: impl Into<String>, content: Html) -> Self {
        Self::Page(Page { title: title.into(), content, is_live: true, status: StatusCode::OK })
    }

    /// A page that does not reload. It has the status of `problem`, if it shows one.
    fn still(title: impl Into<String>, content: Html, problem: Option<&Problem>) -> Self {
        let status = problem.map_or(StatusCode::OK, Problem::status);
        Self::Page(Page { title: title.into(), content, is_live: false, status })
    }
}

pub(crate) fn serves(path: &str) -> bool {
    path == "/" || path == "/console" || path.starts_with("/console/")
}

/// Returns the call that a submitted form intends.
pub(crate) fn intended_call(request: &Request<Body>) -> Option<&'static str> {
    match (request.method() == Method::POST, request.uri().path()) {
        (true, "/console/action") => action::intended_call(request.uri().query()?),
        (true, "/console/new-migration") => Some(path::<v1::CreateMigrationRequest>()),
        _ => None,
    }
}

pub(crate) async fn serve(request: Request<Body>, rpc: Rpc) -> Response<Content> {
    let (parts, body) = request.into_parts();
    let Some(name) = parts.uri.path().strip_prefix("/console/") else {
        return redirect("console/".to_owned());
    };
    let is_post =
        parts.method == Method::POST && matches!(name, "action" | "new-migration" | "sign-in" | "sign-out");
    if !is_post && !parts.method.is_safe() {
        let detail = format!("this page does not support {}; open it with a link", parts.method);
        let mut response =
            refuse(&Problem::new(StatusCode::METHOD_NOT_ALLOWED, "METHOD_NOT_ALLOWED", detail));
        set_header(&mut response, ALLOW, "GET".to_owned());
        return response;
    }
    if let Some(location) = text::unnest(name) {
        return redirect(location);
    }
    if let Some(asset) = assets::serve(name, &parts.headers) {
        return asset;
    }
    let frame = Frame { session: parts.extensions.get::<Session>(), ..Frame::default() };
    if matches!(name, "sign-in" | "sign-out") {
        let response = Box::pin(session::serve(name, &parts, body, rpc)).await;
        return response.unwrap_or_else(|problem| fail(&problem, frame, false));
    }
    // A viewer may submit the form of a new migration to get a plan. Only the body shows which it is.
    let planner = (is_post && name == "new-migration").then(|| rpc.clone().intending(Some(PLAN_MIGRATION)));
    let reader = planner.as_ref().unwrap_or(&rpc);
    let form = match input::read_body(&parts.headers, body, FORM_TYPE, reader).await {
        Ok(form) => form,
        Err(problem) => return fail(&reader.fail(problem).await, frame, false),
    };
    let rpc = planner.filter(|_| !new_migration::creates(&form.data)).unwrap_or(rpc);
    let overview = match read_overview(&rpc).await {
        Ok(overview) => overview,
        Err(problem) => return fail(&problem, frame, !is_post),
    };
    let shown = parts.headers.get(SHOWN_HEADER).cloned();
    let visit = Visit { rpc, uri: parts.uri.clone(), form: is_post.then_some(form), overview, shown };
    let (section, view) = render(name, &visit).await;
    let frame = Frame { section, overview: Some(&visit.overview), ..frame };
    match view {
        Ok(View::Page(page)) => html(page, frame),
        Ok(View::Redirect(location)) => redirect(location),
        Err(problem) => fail(&visit.rpc.fail(problem).await, frame, !is_post),
    }
}

async fn render(name: &str, visit: &Visit) -> (Section, Result<View, Problem>) {
    match name {
        "" => (Section::Fleet, fleet::overview(visit).await),
        "hub" => (Section::Fleet, Box::pin(fleet::place(visit, v1::TopologyKind::Hub)).await),
        "stamp" => (Section::Fleet, Box::pin(fleet::place(visit, v1::TopologyKind::Stamp)).await),
        "devices" => (Section::Devices, Box::pin(devices::list(visit)).await),
        "device" => (Section::Devices, Box::pin(device::show(visit)).await),
        "migrations" => (Section::Migrations, migrations::list(visit).await),
        "migration" => (Section::Migrations, migration::show(visit).await),
        "members" => (Section::Migrations, Box::pin(migrations::members(visit)).await),
        "new-migration" => (Section::Migrations, Box::pin(new_migration::serve(visit)).await),
        "drift" => (Section::Drift, drift::list(visit).await),
        "cluster" => (Section::Cluster, Ok(cluster::show(&visit.overview.status))),
        "action" => (Section::None, Box::pin(action::serve(visit)).await),
        _ => {
            let path = visit.uri.query().filter(|_| name == "not-found").unwrap_or(name);
            let detail = format!("the console has no page `{path}`");
            (Section::None, Err(Problem::new(StatusCode::NOT_FOUND, "PATH_UNKNOWN", detail)))
        }
    }
}

async fn read_overview(rpc: &Rpc) -> Result<Overview, Problem> {
    let status = rpc.call(v1::StatusRequest {}).await?;
    let caller = rpc.call(v1::WhoAmIRequest {}).await?;
    let request = v1::GetDriftSummaryRequest::default();
    let drift = rpc.clone().with_timeout(DRIFT_TIMEOUT_MS).call(request).await.ok();
    Ok(Overview { status, caller, drift: drift.map(|summary| summary.counts) })
}

/// Renders a problem that prevents all pages.
pub(crate) fn refuse(problem: &Problem) -> Response<Content> {
    fail(problem, Frame::default(), true)
}

/// Renders a problem, or the sign-in page if a token would solve it.
fn fail(problem: &Problem, frame: Frame, may_reload: bool) -> Response<Content> {
    if let Some(session) = frame.session.filter(|_| problem.status() == StatusCode::UNAUTHORIZED) {
        return session.challenge(problem);
    }
    let page = layout::error_page(problem);
    html(Page { is_live: page.is_live && may_reload, ..page }, frame)
}

fn html(page: Page, frame: Frame) -> Response<Content> {
    // maud escapes markup, but not the characters that reorder a line.
    let document =
        berth_io::terminal::escape_page(&layout::document(&page, frame).into_string()).into_owned();
    let mut response = respond(page.status, "text/html; charset=utf-8", document);
    response.headers_mut().insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    // `no-referrer` would also hide the origin of the console's own forms.
    response.headers_mut().insert(REFERRER_POLICY, HeaderValue::from_static("same-origin"));
    response
}

fn redirect(location: String) -> Response<Content> {
    let mut response = respond(StatusCode::SEE_OTHER, "text/plain", "");
    set_header(&mut response, LOCATION, location);
    response
}
