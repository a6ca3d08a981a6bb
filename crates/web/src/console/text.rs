//! Formats numbers, times, names and links for people.

use std::fmt::Display;
use std::time::SystemTime;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use prost_types::Timestamp;

pub(super) use berth_core::counted;

pub(super) const QUERY_VALUE: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// Builds a relative link. Empty values are omitted.
pub(super) fn link(page: &str, query: &[(&str, &str)]) -> String {
    let pairs = query.iter().filter(|(_, value)| !value.is_empty());
    let pairs: Vec<_> =
        pairs.map(|(key, value)| format!("{key}={}", utf8_percent_encode(value, QUERY_VALUE))).collect();
    if pairs.is_empty() { page.to_owned() } else { format!("{page}?{}", pairs.join("&")) }
}

/// Returns the page for a nested path, such as the resource name `migrations/5`. Relative links fail at such a path.
pub(super) fn unnest(path: &str) -> Option<String> {
    let (first, rest) = path.split_once('/')?;
    let id = percent_decode_str(rest.trim_end_matches('/')).decode_utf8_lossy();
    let page = match first.trim_end_matches('s') {
        _ if id.is_empty() => first.to_owned(),
        page @ ("migration" | "device" | "hub" | "stamp") => link(page, &[("id", &id)]),
        _ => format!("not-found?{path}"),
    };
    Some("../".repeat(path.matches('/').count()) + &page)
}

/// Adds thousands separators.
pub(super) fn count(number: u64) -> String {
    match number {
        0..1_000 => number.to_string(),
        _ => format!("{},{:03}", count(number / 1_000), number % 1_000),
    }
}

/// Returns `part` as a percentage of `whole`, rounded down.
pub(super) fn percent(part: u64, whole: u64) -> u64 {
    (u128::from(part) * 100).checked_div(whole.into()).and_then(|share| share.try_into().ok()).unwrap_or(0)
}

pub(super) fn bytes(bytes: u64) -> String {
    match bytes {
        0..0x10_0000 => format!("{} KiB", bytes.div_ceil(1 << 10)),
        0x10_0000..0x4000_0000 => format!("{} MiB", bytes >> 20),
        _ => format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30)),
    }
}

pub(super) fn duration(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds} s"),
        60..3_600 => format!("{} min", seconds / 60),
        3_600..172_800 => format!("{} h {} min", seconds / 3_600, seconds / 60 % 60),
        _ => format!("{} days", seconds / 86_400),
    }
}

pub(super) fn seconds_since(time: Timestamp) -> u64 {
    SystemTime::try_from(time).ok().and_then(|time| time.elapsed().ok()).map_or(0, |age| age.as_secs())
}

pub(super) fn seconds_between(first: Option<Timestamp>, second: Option<Timestamp>) -> u64 {
    first.unwrap_or_default().seconds.abs_diff(second.unwrap_or_default().seconds)
}

/// Formats a time as `2026-01-31 09:00:00 UTC`.
pub(super) fn utc(time: Timestamp) -> String {
    Timestamp { nanos: 0, ..time }.to_string().replace('T', " ").replace('Z', " UTC")
}

/// Converts `ROLLING_BACK` to `Rolling back`, and keeps `DPS`.
pub(super) fn words(name: impl Display) -> String {
    sentence_case(&berth_json::names::words(name))
}

/// Capitalizes the first letter.
pub(super) fn sentence_case(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().into_iter().flat_map(char::to_uppercase).chain(letters).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_encodes_values_and_omits_empty_ones() {
        assert_eq!(
            link("device", &[("id", "a:b%c#1&x=+"), ("scope", "")]),
            "device?id=a%3Ab%25c%231%26x%3D%2B"
        );
    }

    #[test]
    fn numbers_are_grouped_and_rounded_down() {
        assert_eq!((count(999), count(1_000_050)), ("999".to_owned(), "1,000,050".to_owned()));
        assert_eq!((percent(999, 1_000), percent(5, 0), percent(u64::MAX, u64::MAX)), (99, 0, 100));
    }
}
