use berth_core::migration::Member;
use berth_core::{
    Epoch, Evidence, EvidenceSource, HubNo, LabelSetNo, Mapping, MigrationNo, Origin, Registration, Revision,
    ScopeNo, Status, Timestamp, WaveNo,
};
use berth_proto::disk::*;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

use super::{mark, registration, status};

fn mapping() -> impl Strategy<Value = Mapping> {
    let registration = prop_oneof![
        Just(Registration::None),
        Just(Registration::SameAsDevice),
        registration().prop_map(Registration::Explicit)
    ];
    let numbers = (option::of(0u32..0xff_ffff), 0u64..1 << 48, 0u64..1 << 48, any::<u32>());
    let kinds = (status(), select(Origin::ALL), select(EvidenceSource::ALL));
    let sets = (any::<u16>(), option::of(0..u16::MAX));
    (numbers, kinds, registration, sets, option::of(member()), option::of(mark())).prop_map(
        |(
            (hub, epoch, revision, seconds),
            (status, origin, source),
            registration,
            (labels, scope),
            member,
            mark,
        )| Mapping {
            hub: hub.map(HubNo),
            status,
            epoch: Epoch(epoch),
            revision: Revision(revision),
            origin,
            evidence: Evidence { source, at: Timestamp::from_seconds(seconds) },
            scope: scope.map(ScopeNo),
            registration,
            labels: LabelSetNo(labels),
            member,
            mark,
        },
    )
}

fn member() -> impl Strategy<Value = Member> {
    let hub = || (0u32..0xff_ffff).prop_map(HubNo);
    let flags = (any::<[bool; 4]>(), select(Origin::ALL));
    (any::<(u32, u16, u16)>(), hub(), hub(), flags).prop_map(
        |(
            (migration, wave, flips_seen),
            source,
            target,
            ([is_instructed, is_settled, came_online, is_retired], source_origin),
        )| Member {
            migration: MigrationNo(migration),
            wave: WaveNo(wave),
            source,
            target,
            flips_seen,
            is_instructed,
            is_settled,
            came_online,
            is_retired,
            source_origin,
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn mapping_round_trips(mapping in mapping()) {
        let mut bytes = Vec::new();
        encode_mapping(&mapping, &mut bytes).unwrap();
        prop_assert!(bytes.len() <= MAPPING_BYTES_MAX);
        prop_assert_eq!(decode_mapping(&bytes).unwrap(), mapping);
    }

    #[test]
    fn mapping_encoding_is_canonical(bytes in vec(any::<u8>(), 21..60)) {
        if let Ok(mapping) = decode_mapping(&bytes) {
            let mut encoded = Vec::new();
            encode_mapping(&mapping, &mut encoded).unwrap();
            prop_assert_eq!(encoded, bytes);
        }
    }

    #[test]
    fn corrupt_mapping_is_rejected_or_canonical(
        mapping in mapping(), at in any::<prop::sample::Index>(), byte in any::<u8>()
    ) {
        let mut bytes = Vec::new();
        encode_mapping(&mapping, &mut bytes).unwrap();
        let at = at.index(bytes.len());
        bytes[at] = byte;
        if let Ok(mapping) = decode_mapping(&bytes) {
            let mut encoded = Vec::new();
            encode_mapping(&mapping, &mut encoded).unwrap();
            prop_assert_eq!(encoded, bytes);
        }
    }
}

#[test]
fn out_of_range_numbers_are_rejected() {
    let mapping = Mapping {
        hub: Some(HubNo(0xff_ffff)),
        status: Status::Assigned,
        epoch: Epoch(1),
        revision: Revision(1),
        origin: Origin::Placed,
        evidence: Evidence { source: EvidenceSource::Operator, at: Timestamp(1_000) },
        scope: None,
        registration: Registration::None,
        labels: LabelSetNo::EMPTY,
        member: None,
        mark: None,
    };
    let encode_error = |mapping: &Mapping| encode_mapping(mapping, &mut Vec::new()).unwrap_err().to_string();
    assert!(encode_error(&mapping).contains("16777215"));
    assert!(encode_error(&Mapping { hub: None, epoch: Epoch(1 << 48), ..mapping.clone() }).contains("epoch"));
    let fractional = Evidence { source: EvidenceSource::Operator, at: Timestamp(1_001) };
    assert!(
        encode_error(&Mapping { hub: None, evidence: fractional, ..mapping.clone() }).contains("1001 ms")
    );
    let member = Member {
        migration: MigrationNo(1),
        wave: WaveNo(0),
        source: HubNo(1),
        target: HubNo(0x100_0000),
        flips_seen: 0,
        is_instructed: false,
        is_settled: false,
        came_online: false,
        is_retired: false,
        source_origin: Origin::Placed,
    };
    let with_member = |member| Mapping { hub: None, member: Some(member), ..mapping.clone() };
    assert!(encode_error(&with_member(member)).contains("16777216"));
    assert!(
        encode_error(&with_member(Member { source: HubNo(0xff_ffff), target: HubNo(2), ..member }))
            .contains("16777215")
    );
}
