use super::*;

const NOW_MS: u64 = 2 * PROOF_KEPT_MS;
const RECENT_PROOF: Option<u64> = Some(PROOF_KEPT_MS + 1);
const OLD_MISS_MS: u64 = NOW_MS - DPS_LAG_MS - 1;

fn vary<T: Copy>(cases: &mut Vec<Readings>, values: &[T], field: fn(&mut Readings) -> &mut T) {
    for mut readings in std::mem::take(cases) {
        for value in values {
            *field(&mut readings) = *value;
            cases.push(readings);
        }
    }
}

fn every_combination() -> Vec<Readings> {
    use DpsReading::{Absent, Assigning, Exempt, Failed, Recorded, Unread};
    let hubs = [HubReading::Unread, HubReading::Exempt, HubReading::Absent, HubReading::Failed];
    let movements = [Movement::None, Movement::Member, Movement::BetweenHubs, Movement::Expected];
    let mut cases = vec![Readings { started_ms: NOW_MS, ..Readings::default() }];
    vary(&mut cases, &[Unread, Exempt, Absent, Recorded, Failed, Assigning], |case| &mut case.dps);
    vary(&mut cases, &hubs, |case| &mut case.mapped_hub);
    vary(&mut cases, &hubs, |case| &mut case.other_hubs);
    vary(&mut cases, &[false, true], |case| &mut case.is_seen_elsewhere);
    vary(&mut cases, &movements, |case| &mut case.movement);
    vary(&mut cases, &[NOW_MS, OLD_MISS_MS + 1, OLD_MISS_MS], |case| &mut case.first_miss_ms);
    vary(&mut cases, &[None, Some(PROOF_KEPT_MS), RECENT_PROOF], |case| &mut case.proven_ms);
    cases
}

fn lacks_a_reading(case: &Readings) -> bool {
    let hubs = [case.mapped_hub, case.other_hubs];
    [DpsReading::Unread, DpsReading::Failed].contains(&case.dps)
        || hubs.contains(&HubReading::Unread)
        || hubs.contains(&HubReading::Failed)
}

#[test]
fn readings_that_nobody_took_prove_nothing() {
    assert_eq!(conclude(&Readings { started_ms: NOW_MS, ..Readings::default() }, NOW_MS), Conclusion::Unread);
}

#[test]
fn proof_is_repeated_only_by_a_successful_reading_after_the_lag() {
    for case in every_combination() {
        let Conclusion::Gone(gone) = conclude(&case, NOW_MS) else { continue };
        assert_eq!(
            gone.is_repeated(),
            !lacks_a_reading(&case) && case.first_miss_ms == OLD_MISS_MS,
            "{case:?}"
        );
    }
}

#[test]
fn device_is_gone_exactly_if_no_doubt_remains() {
    for case in every_combination() {
        let has_failed = lacks_a_reading(&case);
        let doubts = [
            case.dps == DpsReading::Assigning,
            case.is_seen_elsewhere,
            matches!(case.movement, Movement::BetweenHubs | Movement::Expected),
            has_failed && case.proven_ms != RECENT_PROOF,
            has_failed && case.movement == Movement::Member,
            !has_failed && case.dps == DpsReading::Recorded && case.first_miss_ms != OLD_MISS_MS,
        ];
        let is_gone = matches!(conclude(&case, NOW_MS), Conclusion::Gone(_));
        assert_eq!(is_gone, !doubts.contains(&true), "{case:?}");
    }
}

#[test]
fn absence_is_unproven_only_if_everything_is_exempt() {
    for case in every_combination() {
        let Conclusion::Gone(gone) = conclude(&case, NOW_MS) else { continue };
        let is_exempt =
            case.dps == DpsReading::Exempt && [case.mapped_hub, case.other_hubs] == [HubReading::Exempt; 2];
        assert_eq!(gone.is_proven(), !is_exempt, "{case:?}");
    }
}

#[test]
fn strongest_sign_of_life_decides() {
    let mut case =
        Readings { dps: DpsReading::Recorded, mapped_hub: HubReading::Absent, ..Readings::default() };
    case.other_hubs = HubReading::Exempt;
    assert_eq!(conclude(&case, 0), Conclusion::TooEarly);
    case.other_hubs = HubReading::Failed;
    assert_eq!(conclude(&case, 0), Conclusion::Unread);
    case.is_seen_elsewhere = true;
    assert_eq!(conclude(&case, 0), Conclusion::Elsewhere { is_complete: false });
    case.movement = Movement::Expected;
    assert_eq!(conclude(&case, 0), Conclusion::Expected);
    case.dps = DpsReading::Assigning;
    assert_eq!(conclude(&case, 0), Conclusion::Registering);
}
