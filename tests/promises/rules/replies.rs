//! Request deduplication: a retry returns the first outcome, and an expired request is never executed.

use std::assert_matches;

use berth_core::model::Model;
use berth_core::{
    Assign, Command, Decision, EvidenceSource, Origin, Outcome, Precondition, Proposal, REPLIES_MAX,
    REQUEST_ID_AHEAD_MS_MAX, Rejection, Remove, Timestamp, View, decide,
};
use berth_tests::strategies::{HUBS, START_TIME, anonymous, request_id, small_world};

fn new_model(replies_max: u64) -> Model {
    let mut model = Model::with_replies_max(replies_max);
    model.propose(&anonymous(Command::Topology(small_world())), START_TIME).unwrap();
    model
}

fn assign(device: &str, hub: &str) -> Command {
    Command::Assign(Assign {
        device: device.parse().unwrap(),
        hub: Some(hub.parse().unwrap()),
        status: None,
        labels: None,
        merge_labels: false,
        provenance: None,
        scope: None,
        registration: None,
        precondition: Precondition::None,
        origin: Origin::Placed,
        evidence: EvidenceSource::Operator,
    })
}

fn remove(device: &str) -> Command {
    Command::Remove(Remove { device: device.parse().unwrap(), precondition: Precondition::None })
}

/// Wraps `command` with a request ID created `after_ms` after `START_TIME`.
fn request(after_ms: u64, command: Command) -> Proposal {
    Proposal { request_id: Some(request_id(at(after_ms), 1)), ..anonymous(command) }
}

fn at(after_ms: u64) -> Timestamp {
    Timestamp(START_TIME.0 + after_ms)
}

#[test]
fn retry_returns_first_outcome_after_other_writes() {
    let mut model = new_model(8);
    let first = request(1, assign("d1", HUBS[0]));
    let outcome = model.propose(&first, at(1)).unwrap();
    model.propose(&anonymous(remove("d1")), at(2)).unwrap();
    model.propose(&anonymous(assign("d1", HUBS[1])), at(3)).unwrap();
    let before = model.clone();
    assert_eq!(model.propose(&first, at(4)), Ok(outcome));
    assert_eq!(model, before, "a repeat writes nothing");
}

#[test]
fn reused_id_with_other_payload_is_rejected() {
    let mut model = new_model(8);
    model.propose(&request(1, assign("d1", HUBS[0])), at(1)).unwrap();
    let other = model.propose(&request(1, assign("d1", HUBS[1])), at(2));
    assert_matches!(other, Err(Rejection::RequestIdReused { .. }));
}

#[test]
fn retry_after_eviction_is_rejected() {
    let mut model = new_model(2);
    let first = request(1, remove("d1"));
    model.propose(&anonymous(assign("d1", HUBS[0])), at(0)).unwrap();
    model.propose(&first, at(1)).unwrap();
    // Recreate the device. The late retry must not remove it again.
    model.propose(&request(2, assign("d1", HUBS[1])), at(2)).unwrap();
    model.propose(&request(3, assign("d2", HUBS[1])), at(3)).unwrap();
    let retry = model.propose(&first, at(4));
    assert_matches!(retry, Err(Rejection::RequestIdExpired { .. }));
    assert!(model.device(&"d1".parse().unwrap()).is_some(), "the retry was run");
    // An unused ID of the same age is also rejected, because it could have been evicted.
    let unseen = Proposal { request_id: Some(request_id(at(1), 9)), ..anonymous(remove("d2")) };
    assert_matches!(model.propose(&unseen, at(5)), Err(Rejection::RequestIdExpired { .. }));
    // Newer replies are still stored.
    assert_matches!(model.propose(&request(3, assign("d2", HUBS[1])), at(6)), Ok(Outcome::Assigned { .. }));
}

#[test]
fn rejection_is_not_stored() {
    let mut model = new_model(8);
    let early = request(1, remove("d1"));
    assert_matches!(model.propose(&early, at(1)), Err(Rejection::DeviceUnknown { .. }));
    model.propose(&anonymous(assign("d1", HUBS[0])), at(2)).unwrap();
    assert_matches!(model.propose(&early, at(3)), Ok(Outcome::Removed { .. }));
}

#[test]
fn id_from_far_future_is_rejected() {
    // Evicting such an ID would make all current IDs look expired.
    let mut model = new_model(8);
    let ahead = request(REQUEST_ID_AHEAD_MS_MAX + 2, assign("d1", HUBS[0]));
    assert_matches!(model.propose(&ahead, at(1)), Err(Rejection::RequestIdAhead { .. }));
    assert!(model.propose(&ahead, at(2)).is_ok(), "an ID exactly at the limit is accepted");
}

#[test]
fn eviction_expires_ids_up_to_evicted_time() {
    let mut model = new_model(1);
    model.propose(&request(50, assign("d1", HUBS[0])), at(1)).unwrap();
    model.propose(&request(60, assign("d2", HUBS[0])), at(2)).unwrap();
    assert_eq!(model.replies_evicted_until(), Some(at(50)));
    assert_matches!(
        model.propose(&request(49, assign("d3", HUBS[0])), at(3)),
        Err(Rejection::RequestIdExpired { .. })
    );
    assert!(model.propose(&request(51, assign("d3", HUBS[0])), at(4)).is_ok());
}

#[test]
fn stored_diff_is_truncated() {
    let mut model = Model::with_replies_max(8);
    let edit = request(1, Command::Topology(small_world()));
    let Ok(Outcome::TopologyEdited { diff, .. }) = model.propose(&edit, at(1)) else { panic!("refused") };
    assert!(diff.len() > 4, "the first response is complete");
    let Decision::Repeated(Outcome::TopologyEdited { diff: stored, .. }) =
        decide(&model, &edit, model.revision.next(), at(2))
    else {
        panic!("not a repeat")
    };
    assert_eq!(stored.len(), 4);
    assert!(
        stored
            .iter()
            .zip(&diff)
            .all(|(stored, original)| stored.name == original.name && stored.fields.is_empty())
    );
}

#[test]
fn reply_limit_matches_documentation() {
    assert_eq!(REPLIES_MAX, 262_144);
    assert_eq!(Model::default().replies_max(), REPLIES_MAX);
}
