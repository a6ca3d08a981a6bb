//! The embedded stylesheet, script and icon.

use http::header::{CACHE_CONTROL, ETAG, IF_NONE_MATCH};
use http::{HeaderMap, Response, StatusCode};
use xxhash_rust::xxh3::xxh3_64;

use crate::{Content, respond, set_header};

pub(super) fn serve(name: &str, headers: &HeaderMap) -> Option<Response<Content>> {
    let (content_type, text) = match name {
        "console.css" => ("text/css; charset=utf-8", include_str!("../../assets/console.css")),
        "console.js" => ("text/javascript; charset=utf-8", include_str!("../../assets/console.js")),
        "icon.svg" => ("image/svg+xml", include_str!("../../assets/icon.svg")),
        _ => return None,
    };
    let tag = format!("\"{:x}\"", xxh3_64(text.as_bytes()));
    let mut response = match headers.get(IF_NONE_MATCH).is_some_and(|known| *known == tag) {
        true => respond(StatusCode::NOT_MODIFIED, content_type, ""),
        false => respond(StatusCode::OK, content_type, text),
    };
    set_header(&mut response, ETAG, tag);
    // An upgrade changes these files, so the browser must revalidate them.
    set_header(&mut response, CACHE_CONTROL, "no-cache".to_owned());
    Some(response)
}
