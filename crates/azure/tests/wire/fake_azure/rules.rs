//! Injectable bugs, and the signature, etag and merge rules of the fake.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};

use crate::test_bed::RecordedRequest;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InjectedBug {
    /// Enrollment reads include keys.
    KeysInReads,
    /// A create overwrites an existing enrollment.
    CreateReplaces,
    StaleEtagAccepted,
    /// The second page repeats the first.
    PageTwice,
    BulkHidesConflict,
    /// Signatures are not verified.
    AnyKey,
    /// Device IDs ignore case.
    DeviceCase,
    PatchReplaces,
    OfflineNotFound,
    /// An enrollment update changes the registration state immediately.
    MovesAtOnce,
    /// A moved device keeps its identity in the old hub.
    StaysInOldHub,
    /// A device moves although its reprovision policy forbids it.
    IgnoresNeverPolicy,
    /// Registrations never report `assigning`.
    NeverAssigning,
    DisabledRegisters,
    DeleteIgnored,
}

/// Each bug and the step that must detect it.
pub const BUGS: [(InjectedBug, &str); 15] = [
    (InjectedBug::KeysInReads, "dps_generates_enrollment_keys"),
    (InjectedBug::CreateReplaces, "dps_enforces_etags"),
    (InjectedBug::StaleEtagAccepted, "dps_enforces_etags"),
    (InjectedBug::PageTwice, "dps_lists_enrollments_page_by_page"),
    (InjectedBug::BulkHidesConflict, "dps_changes_enrollments_in_bulk"),
    (InjectedBug::AnyKey, "dps_rejects_wrong_key"),
    (InjectedBug::DeviceCase, "hub_keeps_identities"),
    (InjectedBug::PatchReplaces, "hub_keeps_twins"),
    (InjectedBug::OfflineNotFound, "hub_calls_methods"),
    (InjectedBug::MovesAtOnce, "device_moves_when_it_registers_again"),
    (InjectedBug::StaysInOldHub, "device_moves_when_it_registers_again"),
    (InjectedBug::IgnoresNeverPolicy, "device_moves_by_policy"),
    (InjectedBug::NeverAssigning, "device_polls_while_assigning"),
    (InjectedBug::DisabledRegisters, "device_is_refused"),
    (InjectedBug::DeleteIgnored, "resources_are_deleted"),
];

/// Returns `true` if the request is signed for `resource` with `key`.
pub fn is_signed(request: &RecordedRequest, resource: &str, key: &str) -> bool {
    let Some(rest) =
        request.header("authorization").and_then(|text| text.strip_prefix("SharedAccessSignature "))
    else {
        return false;
    };
    let field =
        |name: &str| rest.split('&').find_map(|part| part.split_once('=').filter(|(n, _)| *n == name));
    let decoded = |text: &str| percent_encoding::percent_decode_str(text).decode_utf8().unwrap().into_owned();
    let (Some((_, sr)), Some((_, sig)), Some((_, se))) = (field("sr"), field("sig"), field("se")) else {
        return false;
    };
    let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &STANDARD.decode(key).unwrap());
    let expected = ring::hmac::sign(&key, format!("{sr}\n{se}").as_bytes());
    decoded(sr).eq_ignore_ascii_case(resource)
        && STANDARD.decode(decoded(sig)).is_ok_and(|sig| sig == expected.as_ref())
}

pub enum Precondition {
    Satisfied,
    Exists,
    Missing,
    Stale,
}

pub fn check_if_match(
    request: &RecordedRequest,
    resource: Option<&Value>,
    accept_stale: bool,
) -> Precondition {
    let if_match = request.header("if-match").map(|text| text.trim_matches('"'));
    match (if_match, resource) {
        (None, None) => Precondition::Satisfied,
        (None, Some(_)) => Precondition::Exists,
        (Some(_), None) => Precondition::Missing,
        (Some("*"), Some(_)) => Precondition::Satisfied,
        (Some(if_match), Some(resource)) if resource["etag"] == if_match || accept_stale => {
            Precondition::Satisfied
        }
        _ => Precondition::Stale,
    }
}

/// Merges `patch` into `value`: null removes (RFC 7396).
pub fn merge(value: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        value.clone_from(patch);
        return;
    };
    if !value.is_object() {
        *value = Value::Object(Map::new());
    }
    let Some(object) = value.as_object_mut() else { return };
    for (name, change) in patch {
        if change.is_null() {
            object.remove(name);
        } else {
            merge(object.entry(name).or_insert(Value::Null), change);
        }
    }
}
