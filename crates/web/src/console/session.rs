//! Sign-in with a token. The browser keeps the token in a cookie, so a node stores nothing and verifies it on every call.

use berth_auth::TOKEN_HEADER;
use berth_auth::token::bearer;
use berth_proto::v1;
use http::header::{AUTHORIZATION, COOKIE, HOST, ORIGIN, SET_COOKIE};
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use maud::{Html, html};
use percent_encoding::{percent_decode, utf8_percent_encode};
use serde::Deserialize;
use tonic::body::Body;

use super::layout::{Frame, Overview};
use super::text::QUERY_VALUE;
use super::widgets::{self, heading};
use super::{FORM_TYPE, Page, html, redirect};
use crate::problem::Problem;
use crate::rpc::Rpc;
use crate::{Content, input, set_header};

/// Browsers silently drop a cookie of more than 4,096 bytes, including its name.
const TOKEN_BYTES_MAX: usize = 4_000;
/// Without `Path`, the cookie covers only the console's folder, wherever a proxy mounts it. The prefix `__Host-` would
/// need `Path=/`, which sends the token with every request to any other port of the host.
const ATTRIBUTES: &str = "Secure; HttpOnly; SameSite=Strict";

/// The sign-in state of a request. It exists only under TLS, and only if no header carries a token.
#[derive(Clone)]
pub(super) struct Session {
    /// The cookie's name. Cookies ignore ports, so the name includes the port to keep clusters on one host apart.
    cookie: String,
    is_signed_in: bool,
    /// The requested page with its query, or an empty string for the fleet page.
    page: String,
    /// True if another site linked here. The browser then withholds the cookie.
    is_cross_site: bool,
    is_refresh: bool,
}

/// Has no `Debug`, because it holds a token.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Form {
    token: String,
    next: String,
}

/// Turns the cookie of a console request into its `Authorization` header. The API never accepts the cookie.
pub(crate) fn resume(request: &mut Request<Body>, is_tls: bool) {
    let (uri, headers) = (request.uri(), request.headers());
    let Some(page) = uri.path_and_query().and_then(|page| page.as_str().strip_prefix("/console/")) else {
        return;
    };
    if !is_tls || headers.contains_key(AUTHORIZATION) || headers.contains_key(TOKEN_HEADER) {
        return;
    }
    let host = uri.authority().cloned().or_else(|| Authority::try_from(headers.get(HOST)?.as_bytes()).ok());
    let cookie = format!("__Secure-berth-{}", host.and_then(|host| host.port_u16()).unwrap_or(443));
    let mut pairs =
        headers.get_all(COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    let token = pairs.find_map(|pair| pair.trim_ascii().strip_prefix(cookie.as_bytes())?.strip_prefix(b"="));
    let header = token.and_then(|token| authorization(&percent_decode(token).decode_utf8().ok()?));
    let session = Session {
        cookie,
        is_signed_in: header.is_some(),
        page: return_page(page).to_owned(),
        is_cross_site: headers.get("sec-fetch-site").is_some_and(|site| site == "cross-site"),
        is_refresh: headers.contains_key(super::SHOWN_HEADER),
    };
    request.extensions_mut().insert(session);
    request.headers_mut().extend(header.map(|header| (AUTHORIZATION, header)));
}

fn authorization(token: &str) -> Option<HeaderValue> {
    let mut header = HeaderValue::try_from(format!("Bearer {token}")).ok().filter(|_| !token.is_empty())?;
    header.set_sensitive(true);
    Some(header)
}

/// Returns `page` if it is in the console's folder, so that a sign-in cannot lead to another site.
fn return_page(page: &str) -> &str {
    let name = page.split('?').next().unwrap_or_default();
    let is_page =
        name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-') && !name.starts_with("sign-");
    if is_page && page.bytes().all(|byte| byte.is_ascii_graphic()) { page } else { "" }
}

/// Serves `sign-in` and `sign-out`.
pub(super) async fn serve(
    name: &str,
    parts: &Parts,
    body: Body,
    rpc: Rpc,
) -> Result<Response<Content>, Problem> {
    // A proxy can serve plain HTTP to the browser, and use TLS only towards the node.
    let is_plain = parts.headers.get(ORIGIN).is_some_and(|origin| origin.as_bytes().starts_with(b"http:"));
    let Some(session) = parts.extensions.get::<Session>().filter(|_| !is_plain) else {
        if rpc.transport.is_tls() && !is_plain {
            return Ok(redirect("./".to_owned()));
        }
        let detail = "signing in needs TLS; open this node with `https://`, or run `berth console`";
        return Err(Problem::new(StatusCode::FORBIDDEN, "TLS_REQUIRED", detail));
    };
    if parts.method != Method::POST {
        return Ok(session.form(StatusCode::OK, "", html! {}));
    }
    if name == "sign-out" {
        return Ok(session.set_cookie(redirect("sign-in".to_owned()), ""));
    }
    let form: Form = input::form(&input::read_body(&parts.headers, body, FORM_TYPE, &rpc).await?.data)?;
    let (token, next) = (form.token.trim(), return_page(&form.next));
    Ok(match verify(bearer(token).unwrap_or(token), rpc).await {
        Ok(value) => session.set_cookie(redirect(format!("./{next}")), &value),
        Err(problem) => session.form(problem.status(), next, widgets::problem("Sign-in failed", &problem)),
    })
}

/// Returns the cookie's value if the node accepts `token`.
async fn verify(token: &str, rpc: Rpc) -> Result<String, Problem> {
    let refuse = |status, detail: &str| Err(Problem::new(status, "UNAUTHENTICATED", detail));
    let value = utf8_percent_encode(token, QUERY_VALUE).to_string();
    if value.len() > TOKEN_BYTES_MAX {
        let detail =
            format!("a cookie cannot hold a token of more than {TOKEN_BYTES_MAX} bytes; use `berth console`");
        return refuse(StatusCode::BAD_REQUEST, &detail);
    }
    let Some(header) = authorization(token) else {
        return refuse(
            StatusCode::BAD_REQUEST,
            "the token is empty or has a control character; paste it again",
        );
    };
    let caller = rpc.with_authorization(header).call(v1::WhoAmIRequest {}).await?;
    if matches!(caller.credential.as_str(), "none" | "certificate") {
        return refuse(StatusCode::BAD_REQUEST, "this node ignores tokens; start it with `--access FILE`");
    }
    if caller.roles.is_empty() {
        let detail = format!("caller `{}` has no role; ask an administrator to grant one", caller.name);
        return refuse(StatusCode::FORBIDDEN, &detail);
    }
    Ok(value)
}

impl Session {
    /// Replaces a page that needs a valid credential.
    pub(super) fn challenge(&self, problem: &Problem) -> Response<Content> {
        let notice = html! {
            @if self.is_signed_in { (widgets::problem("You were signed out", problem)) }
            @if self.is_cross_site { p { "Already signed in? " a href={ "./" (self.page) } { "Continue to the page" } } }
        };
        let response = self.form(StatusCode::UNAUTHORIZED, &self.page, notice);
        // After a failed refresh, the script loads the page again. That request needs the cookie to show the cause.
        if self.is_signed_in && !self.is_refresh { self.set_cookie(response, "") } else { response }
    }

    /// The top bar's button. `overview` is `None` if the node has refused the caller.
    pub(super) fn button(&self, overview: Option<&Overview>) -> Html {
        html! {
            @if self.is_signed_in {
                form method="post" action="sign-out" { button { "Sign out" } }
            } @else if overview.is_none_or(|overview| overview.caller.credential == "none") {
                a.button href="sign-in" { "Sign in" }
            }
        }
    }

    /// An empty value deletes the cookie. Otherwise the browser keeps it until it closes.
    fn set_cookie(&self, mut response: Response<Content>, value: &str) -> Response<Content> {
        let expiry = if value.is_empty() { "; Max-Age=0" } else { "" };
        set_header(&mut response, SET_COOKIE, format!("{}={value}; {ATTRIBUTES}{expiry}", self.cookie));
        response
    }

    fn form(&self, status: StatusCode, next: &str, notice: Html) -> Response<Content> {
        let content = html! { div.sign-in {
            (heading(None, "Sign in", html! {}, html! {}))
            (notice)
            form.card.body method="post" action="sign-in" {
                input type="hidden" name="next" value=(next);
                div.field {
                    label for="token" { "Token" }
                    input #token type="password" name="token" required autofocus autocomplete="off" aria-describedby="token-hint";
                    small #token-hint { "From " code { "berth access token" } " or from your identity provider." }
                }
                button.primary { "Sign in" }
            }
            p.muted { code { "berth console" } " uses the command line's credentials instead." }
        } };
        html(Page { title: "Sign in".to_owned(), content, is_live: false, status }, Frame::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sign_in_returns_only_to_a_console_page() {
        for page in ["", "?filter=a", "new-migration", "device?id=a%2Fb:c/d"] {
            assert_eq!(return_page(page), page);
        }
        for page in ["//other.example", "https://other.example", "../v1/x", "\\x", "a?\r\nb", "sign-out"] {
            assert_eq!(return_page(page), "");
        }
    }

    #[test]
    fn cookie_counts_only_for_its_port_and_the_console_under_tls() {
        let header = |uri: &str, is_tls, (name, value): (&str, &str)| {
            let cookies =
                Request::get(uri).header(COOKIE, "a=b; __Secure-berth-74=t%3B1").header(name, value);
            let mut request = cookies.body(Body::empty()).unwrap();
            resume(&mut request, is_tls);
            request.headers().get(AUTHORIZATION).cloned()
        };
        assert_eq!(header("/console/", true, ("host", "n:74")).unwrap(), "Bearer t;1");
        assert_eq!(
            header("https://n:7/console/", true, ("cookie", "__Secure-berth-7=u")).unwrap(),
            "Bearer u"
        );
        assert_eq!(header("https://n:74/console/", true, ("authorization", "Bearer v")).unwrap(), "Bearer v");
        assert_eq!(header("/console/", true, ("host", "n:740")), None);
        assert_eq!(header("/console/", false, ("host", "n:74")), None);
        assert_eq!(header("/v1/devices", true, ("host", "n:74")), None);
    }
}
