use super::*;
use crate::{Epoch, EvidenceSource, LabelSetNo, Origin, Registration, Revision};

const MAPPED_MS: u64 = 5_000;
const RECORD_MS: u64 = 2_000;
const OTHER: HubNo = HubNo(1);

fn mapping() -> Mapping {
    Mapping {
        hub: Some(HubNo(0)),
        status: Status::Assigned,
        epoch: Epoch(1),
        revision: Revision(1),
        origin: Origin::Adopted,
        evidence: crate::Evidence { source: EvidenceSource::Dps, at: Timestamp(MAPPED_MS) },
        labels: LabelSetNo::EMPTY,
        scope: None,
        registration: Registration::None,
        member: None,
        mark: None,
    }
}

fn has(is_connected: bool, active_ms: Option<u64>) -> HubFact {
    HubFact::Has(HubIdentity {
        is_connected,
        last_active: active_ms.map(Timestamp),
        status: IdentityStatus::Enabled,
    })
}

#[test]
fn only_use_prevents_a_retirement_and_silence_postpones_it_only_without_a_record() {
    use Clearance::{Granted, InUse, Postponed};
    let disabled = HubIdentity {
        is_connected: false,
        last_active: Some(Timestamp(u64::MAX)),
        status: IdentityStatus::Disabled,
    };
    for (fact, with_record, without_record) in [
        (Some(HubFact::Lacks), Granted, Granted),
        (Some(has(false, None)), Granted, Granted),
        (Some(has(false, Some(RECORD_MS))), Granted, Granted),
        (Some(has(false, Some(MAPPED_MS))), InUse(OTHER), Granted),
        (Some(has(false, Some(MAPPED_MS + 1_000))), InUse(OTHER), InUse(OTHER)),
        (Some(has(true, None)), InUse(OTHER), InUse(OTHER)),
        (Some(HubFact::Has(disabled)), Granted, Granted),
        (Some(HubFact::Failed), Granted, Postponed(OTHER)),
        (None, Granted, Postponed(OTHER)),
    ] {
        let mut evidence = Evidence::default();
        if let Some(fact) = fact {
            evidence.add_hub(OTHER, Source::Twin, fact);
        }
        evidence.add_registration(&ObservedRegistration::Unassigned);
        assert_eq!(evidence.clearance(&mapping(), &[OTHER]), without_record, "{fact:?}");
        evidence.add_registration(&ObservedRegistration::Assigned {
            hub: "a.example".parse().unwrap(),
            device: "d".parse().unwrap(),
            updated: Some(Timestamp(RECORD_MS)),
        });
        assert_eq!(evidence.clearance(&mapping(), &[OTHER]), with_record, "{fact:?}");
    }
}

#[test]
fn missing_twin_counts_for_the_judge_only_after_an_earlier_miss() {
    let mut evidence = Evidence::default();
    evidence.add_hub(OTHER, Source::Twin, HubFact::Lacks);
    assert_eq!(evidence.identity(OTHER), None);
    evidence.add_earlier_miss();
    assert_eq!(evidence.identity(OTHER), Some(ObservedIdentity::Missing));
}

#[test]
fn identity_outranks_an_absence_in_either_order() {
    for facts in [[HubFact::Lacks, has(false, None)], [has(false, None), HubFact::Lacks]] {
        let mut evidence = Evidence::default();
        facts.into_iter().for_each(|fact| evidence.add_hub(OTHER, Source::Registry, fact));
        assert_eq!(evidence.identity(OTHER), Some(ObservedIdentity::Enabled));
    }
}
