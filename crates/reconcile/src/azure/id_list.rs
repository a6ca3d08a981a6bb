//! Builds a hub's query about a list of devices.

use berth_core::DeviceId;

/// A hub returns this many rows in a page (IoT Hub, query language).
pub const QUERY_DEVICES_MAX: usize = 100;
/// Maximum length of a query (IoT Hub, quotas and throttling).
const QUERY_BYTES_MAX: usize = 8_192;

/// Limits `select` to the first devices. Also returns their number, because long IDs may not all fit.
pub fn query_of_devices<'d>(
    select: &str,
    devices: impl IntoIterator<Item = &'d DeviceId>,
) -> (String, usize) {
    let start = format!("{select} WHERE deviceId IN [");
    let mut ids = Vec::new();
    let mut length = start.len();
    for device in devices.into_iter().take(QUERY_DEVICES_MAX) {
        // An ID can contain a single quote, but no double quote.
        let id = format!("\"{device}\"");
        length += id.len() + 1;
        if length > QUERY_BYTES_MAX {
            break;
        }
        ids.push(id);
    }
    (format!("{start}{}]", ids.join(",")), ids.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_of_long_ids_stays_within_the_length_limit() {
        let device: DeviceId = "d".repeat(128).parse().unwrap();
        let (text, count) = query_of_devices("SELECT deviceId FROM devices", [&device; QUERY_DEVICES_MAX]);
        assert_eq!(count, 62);
        assert!(text.len() <= QUERY_BYTES_MAX);
    }
}
