use berth_core::migration::{MemberOutcome, MemberPhase, Mode, Phase};
use berth_core::reconcile::{DriftClass, NoHubReason};
use berth_core::{EvidenceSource, Origin, PlaceState, Status, Tier};
use berth_proto::convert::*;
use berth_proto::v1;

#[test]
fn enum_values_round_trip() {
    for status in Status::ALL {
        assert_eq!(status_from(status_message(*status) as i32), Ok(Some(*status)));
    }
    for origin in Origin::ALL {
        assert_eq!(origin_from(origin_message(*origin) as i32), Ok(Some(*origin)));
    }
    for source in EvidenceSource::ALL {
        assert_eq!(evidence_from(evidence_message(*source) as i32), Ok(Some(*source)));
    }
    for state in PlaceState::ALL {
        assert_eq!(state_from(state_message(*state) as i32), Ok(Some(*state)));
    }
    for tier in Tier::ALL {
        assert_eq!(tier_from(tier_message(*tier) as i32), Ok(Some(*tier)));
    }
    for class in DriftClass::ALL {
        assert_eq!(drift_from(drift_message(*class) as i32), Ok(Some(*class)));
    }
    for phase in Phase::ALL {
        assert_eq!(phase_from(phase_message(*phase) as i32), Ok(Some(*phase)));
    }
    for phase in MemberPhase::ALL {
        assert_eq!(member_phase_from(member_phase_message(*phase) as i32), Ok(Some(*phase)));
    }
    for outcome in MemberOutcome::ALL {
        let (message, reason) = outcome_message(*outcome);
        let is_missing = outcome.is_straggler() && *outcome != MemberOutcome::StragglerFound;
        assert_eq!(reason != v1::StragglerReason::Unspecified, is_missing);
        assert_eq!(message == v1::MemberOutcome::Straggler, outcome.is_straggler());
    }
    for mode in [Mode::Handover, Mode::CutOver] {
        assert_eq!(mode_from(mode_message(mode) as i32), Ok(Some(mode)));
    }
    assert_eq!(absence_from(absence_message(NoHubReason::Missing) as i32), Ok(Some(NoHubReason::Missing)));
    assert_eq!(status_from(0), Ok(None));
    assert!(status_from(99).unwrap_err().contains("99"));
}
