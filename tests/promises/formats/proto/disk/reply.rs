use berth_core::{DiffAction, DiffEntry, FieldChange, ObjectKind, Outcome, Reply, Revision, SoftLimit};
use berth_proto::disk::{REPLY_BYTES_MAX, disk_outcome, encode_reply};
use berth_proto::internal::DiskOutcome;
use berth_proto::internal::disk_outcome::Kind;
use prost::Message;

/// The payload hash and the format byte precede the outcome.
pub(super) const HEADER_BYTES: usize = size_of::<u128>() + 1;

/// Drops one item at a time until the outcome fits: first field changes, then diff entries, then limits.
fn truncate_incrementally(mut disk: DiskOutcome) -> DiskOutcome {
    while HEADER_BYTES + disk.encoded_len() > REPLY_BYTES_MAX {
        let Some(Kind::TopologyEdited(edited)) = &mut disk.kind else { panic!("{disk:?}") };
        if let Some(entry) = edited.diff.iter_mut().rfind(|entry| !entry.fields.is_empty()) {
            entry.fields.clear();
        } else if edited.diff.pop().is_none() {
            disk.limits.pop();
        }
    }
    disk
}

#[test]
fn bulk_truncation_matches_incremental_truncation() {
    let entry = |n: u32| DiffEntry {
        kind: ObjectKind::Hub,
        name: if n.is_multiple_of(2) { n.to_string() } else { String::new() },
        action: DiffAction::Updated,
        fields: vec![FieldChange { field: "state".to_owned(), before: String::new(), after: String::new() }],
    };
    let limit = SoftLimit { kind: ObjectKind::Hub, name: String::new(), used: 0, limit: 0 };
    for (entries, limits) in [(0, 0), (3, 2), (60, 0), (600, 0), (600, 9), (3, 600), (600, 600)] {
        let (diff, over_capacity) = ((0..entries).map(entry).collect(), vec![limit.clone(); limits]);
        let outcome = Outcome::TopologyEdited { revision: Revision(7), diff, over_capacity };
        let incremental = truncate_incrementally(disk_outcome(&outcome));
        let bulk = encode_reply(&Reply { payload_hash: 0, outcome });
        assert_eq!(DiskOutcome::decode(&bulk[HEADER_BYTES..]).unwrap(), incremental, "{entries} entries");
    }
}
