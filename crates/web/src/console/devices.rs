//! The device list, and the search by part of an ID.
//!
//! The directory is a hash table, so a search reads the devices one by one, and only a list that was read whole is
//! sorted across its pages.

use std::time::{Duration, Instant};

use berth_proto::v1;
use maud::{Html, html};
use serde::Deserialize;

use super::device::status_badge;
use super::text::{count, counted, link};
use super::widgets::{self, empty, heading, object, or_none, row, table};
use super::{PAGE_SIZE, View, Visit};
use crate::problem::Problem;
use crate::{input, queries};

/// Devices per call. Decoding more would delay the other requests of the thread.
const BATCH_SIZE: u32 = 2_000;
/// A longer list is sorted only within each page.
const SORTED_MAX: u64 = 10_000;
/// A search pauses after this many devices or this time, and offers to continue.
const SEARCHED_MAX: u64 = 1_000_000;
const SEARCH_TIME: Duration = Duration::from_secs(3);

#[derive(Default, Deserialize)]
#[serde(default)]
struct Query {
    /// Part of a device ID or registration ID.
    search: String,
    hub: String,
    stamp: String,
    /// A value of the place selector.
    place: String,
    labels: String,
    /// The last ID of the previous page, in a list that is read whole.
    after: String,
    page_token: String,
}

/// The result of reading a stretch of the directory.
#[derive(Default)]
struct Found {
    /// The first page of the matches, in order.
    devices: Vec<v1::Mapping>,
    /// True if further matches of this stretch follow `devices`.
    has_more: bool,
    matches: u64,
    searched: u64,
    /// Continues after the stretch. It is empty at the end of the directory.
    token: String,
}

impl Found {
    fn add(&mut self, page: v1::ListResponse, part: &str, after: &str) {
        let has_part = |id: &str| {
            part.is_empty()
                || id.as_bytes().windows(part.len()).any(|text| text.eq_ignore_ascii_case(part.as_bytes()))
        };
        self.searched += page.devices.len() as u64;
        for device in page.devices {
            if has_part(&device.device_id) || has_part(&device.registration_id) {
                self.matches += 1;
                let index = self.devices.partition_point(|other| other.device_id < device.device_id);
                if device.device_id.as_str() > after {
                    self.devices.insert(index, device);
                    self.has_more |= self.devices.len() > PAGE_SIZE as usize;
                    self.devices.truncate(PAGE_SIZE as usize);
                }
            }
        }
        self.token = page.next_page_token;
    }
}

async fn read(visit: &Visit, query: &Query) -> Result<Found, Problem> {
    let labels = input::labels("labels", input::words(&query.labels))?;
    let (hub, stamp) = (query.hub.clone(), query.stamp.clone());
    let filter = Some(v1::DeviceFilter { hub, stamp, labels, ..Default::default() });
    let list = |page_size, page_token: &str| {
        let (page_token, filter) = (page_token.to_owned(), filter.clone());
        visit.rpc.call(v1::ListRequest { page_size, page_token, filter, consistency: None })
    };
    let is_search = !query.search.is_empty();
    if is_search || query.page_token.is_empty() {
        let (start, limit) = (Instant::now(), if is_search { SEARCHED_MAX } else { SORTED_MAX });
        let mut found = Found { token: query.page_token.clone(), ..Found::default() };
        loop {
            found.add(list(BATCH_SIZE, &found.token).await?, &query.search, &query.after);
            if found.token.is_empty() || found.searched >= limit || start.elapsed() >= SEARCH_TIME {
                break;
            }
        }
        if is_search || found.token.is_empty() {
            return Ok(found);
        }
    }
    let mut found = Found::default();
    found.add(list(PAGE_SIZE, &query.page_token).await?, "", "");
    Ok(found)
}

pub(super) async fn list(visit: &Visit) -> Result<View, Problem> {
    let mut query: Query = visit.query()?;
    query.search = query.search.trim().to_owned();
    visit.rpc.expand_field(&mut query.place).await?;
    visit.rpc.expand_hub(&mut query.hub).await?;
    match query.place.split_once(':') {
        Some(("hub", name)) => query.hub = name.to_owned(),
        Some((_, name)) => query.stamp = name.to_owned(),
        None if query.hub.is_empty() => query.place = format!("stamp:{}", query.stamp),
        None => query.place = format!("hub:{}", query.hub),
    }
    let (found, places) = (read(visit, &query).await, queries::capacity(&visit.rpc, "").await?);
    let content = html! {
        (heading(None, "Devices", html! {}, html! {}))
        (super::fleet::named(visit, &places, &query.search.to_lowercase()))
        section.card {
            form.inline action="devices" {
                (widgets::field("search", "Part of an ID", &query.search, ""))
                (widgets::place_select(("place", "Hub or stamp"), &query.place, &places, true))
                (widgets::field("labels", "Labels, as key=value", &query.labels, ""))
                button { "Filter" }
            }
            @match &found {
                Err(problem) => div.body { (widgets::problem("The devices cannot be listed", problem)) },
                Ok(found) => (results(visit, &query, found)),
            }
        }
    };
    // Each listing pins a snapshot on the node, so this page does not reload itself.
    Ok(View::still("Devices", content, found.as_ref().err()))
}

fn results(visit: &Visit, query: &Query, found: &Found) -> Html {
    let Query { search, hub, stamp, labels, page_token, .. } = query;
    let (is_search, is_whole) = (!search.is_empty(), page_token.is_empty() && found.token.is_empty());
    let is_filtered = !(hub.is_empty() && stamp.is_empty() && labels.is_empty());
    let next = |label: &str, position: (&str, &str)| {
        let href = link(
            "devices",
            &[("search", search), ("hub", hub), ("stamp", stamp), ("labels", labels), position],
        );
        html! { div.pager { a.button href=(href) { (label) } } }
    };
    let rows = found.devices.iter().map(|device| {
        let (id, registration) = (&device.device_id, &device.registration_id);
        let is_other = is_search && !registration.is_empty() && !registration.eq_ignore_ascii_case(id);
        let name =
            html! { (object("device", id)) @if is_other { small { "Registration ID " (registration) } } };
        row(&[
            &name,
            &status_badge(device),
            &object("hub", &device.hub),
            &or_none(&device.stamp),
            &widgets::labels(&device.labels),
        ])
    });
    html! {
        p.summary {
            @if is_search {
                "Found " code { (search) } " in " (count(found.matches)) " of "
                @if !page_token.is_empty() { "the next " } @else if !is_whole { "the first " }
                (counted(found.searched, "device")) @if is_filtered { " within the filter" } "."
                @if !found.token.is_empty() { " The search is not finished. The directory has " (counted(visit.overview.status.devices, "device")) "." }
                @if found.has_more && !is_whole { " This page shows " (PAGE_SIZE) " of the matches. Enter more of the ID to see the others." }
            } @else if is_whole {
                (counted(found.matches, "device"))
            } @else {
                "This list is long, so each page is sorted on its own."
            }
        }
        @if !found.devices.is_empty() {
            (table("Device list", &["Device", "Status", "Hub", "Stamp", "Labels"], rows.collect()))
        } @else if !is_whole {
            (empty("No match in this part of the directory", html! {}))
        } @else if is_search {
            (empty("No device matches", html! { p { "Berth searched the device IDs and registration IDs, ignoring case. It did not query Azure." } }))
        } @else {
            (empty("No devices", html! { p { "Change the filter, or load devices with " code { "berth import" } "." } }))
        }
        @if !found.token.is_empty() {
            (next(if is_search { "Continue the search" } else { "Next page" }, ("page_token", &found.token)))
        } @else if let Some(last) = found.devices.last().filter(|_| is_whole && found.has_more) {
            (next("Next page", ("after", &last.device_id)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_list_each_match_once_and_in_order() {
        let device =
            |n: u32| v1::Mapping { device_id: format!("Dev-{}", n * 389 % 1_000), ..Default::default() };
        let all = Vec::from_iter((0..1_000).map(device));
        let mut listed = Vec::<String>::new();
        loop {
            let mut found = Found::default();
            for batch in all.chunks(300) {
                let page = v1::ListResponse { devices: batch.to_vec(), ..Default::default() };
                found.add(page, "V-1", listed.last().map_or("", String::as_str));
            }
            assert_eq!((found.matches, found.searched), (111, 1_000));
            listed.extend(found.devices.into_iter().map(|device| device.device_id));
            if !found.has_more {
                break;
            }
            assert_eq!(listed.len(), 100);
        }
        assert!(listed.len() == 111 && listed.is_sorted_by(|a, b| a < b));
    }
}
