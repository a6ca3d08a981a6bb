//! The devices that every system stores.

use std::sync::LazyLock;

pub const HUBS: u64 = 16;

pub fn device_id(device: u64) -> String {
    str::from_utf8(&id_bytes(device)).unwrap().to_owned()
}

/// Returns an ID in the form of a random GUID.
pub fn guid(device: u64) -> String {
    uuid::Uuid::from_u128(xxhash_rust::xxh3::xxh3_128(&device.to_le_bytes())).to_string()
}

/// Returns a device's ID without allocating or formatting, which would take much of the load generator's CPU time.
pub fn id_bytes(mut device: u64) -> [u8; 16] {
    let mut id = *b"device-000000000";
    for digit in id.iter_mut().rev().take(9) {
        *digit = b'0' + (device % 10) as u8;
        device /= 10;
    }
    id
}

/// Encodes a protobuf message that has only these IDs, in the string field `field`. Prost would allocate each ID.
pub fn encode_ids(field: u8, devices: &[u64]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(18 * devices.len());
    for &device in devices {
        // Wire type 2, and a length of 16.
        bytes.extend_from_slice(&[(field << 3) | 2, 16]);
        bytes.extend_from_slice(&id_bytes(device));
    }
    bytes
}

/// Returns the hub of a device.
pub fn hub(device: u64) -> &'static str {
    static NAMES: LazyLock<Vec<String>> =
        LazyLock::new(|| (0..HUBS).map(|hub| format!("hub-{hub}.example.net")).collect());
    &NAMES[(device % HUBS) as usize]
}

/// Returns the value that etcd and Redis store for a device: its hub, stamp, epoch and revision.
pub fn record(device: u64) -> String {
    format!("{},load,1,{device}", hub(device))
}

/// Panics unless `value` starts with the device's hub.
#[track_caller]
pub fn assert_hub(device: u64, value: &[u8]) {
    assert!(value.starts_with(hub(device).as_bytes()), "device {device}: {}", value.escape_ascii());
}
