//! The recorded cases. Add a situation or a deviation here if a new rule depends on something that none of them varies.

use berth_core::{RepairRule, Status};

use super::case::Identity::{Asleep, Connected, Disabled, Hidden, Marked, Missing, Revoked};
use super::case::{A, B, Budget, C, Case, Fault, Listed, Mapped, Move, Record, Trigger};

type Deviation = (&'static str, fn(&mut Case));

/// Returns each situation alone, with each deviation, and with the pairs that rules combine. It omits repeats.
pub(super) fn all() -> Vec<(String, Case)> {
    let singles = [TRIGGERS, DIRECTORY, RECORDS, IDENTITIES, FAULTS, MEMORY].concat();
    let mut combinations = vec![Vec::new()];
    combinations.extend(singles.iter().map(|deviation| vec![*deviation]));
    let named = |name: &str| *singles.iter().find(|deviation| deviation.0 == name).expect(name);
    combinations.extend(PAIRS.iter().map(|pair| pair.map(named).to_vec()));

    let mut cases = Vec::new();
    for (situation, base) in situations() {
        let first = cases.len();
        for deviations in &combinations {
            let mut case = base.clone();
            let mut name = situation.to_owned();
            for (deviation, apply) in deviations {
                apply(&mut case);
                name = format!("{name}, {deviation}");
            }
            if is_possible(&case) && cases[first..].iter().all(|(_, earlier)| *earlier != case) {
                cases.push((name, case));
            }
        }
    }
    cases.extend(timeouts().map(|(name, case)| (name.to_owned(), case)));
    cases
}

fn is_possible(case: &Case) -> bool {
    let is_plain = case.migration == Move::None && case.status == Status::Assigned;
    match case.mapping {
        Mapped::Not => is_plain && matches!(case.trigger, Trigger::Lookup | Trigger::Operator),
        Mapped::ByHook | Mapped::WithoutHub => case.migration == Move::None && case.has_scope,
        _ => true,
    }
}

fn situations() -> [(&'static str, Case); 27] {
    let at_a = Case::default;
    let member = |migration| Case { migration, ..at_a() };
    let without_dps = |migration| Case { has_scope: false, mapping: Mapped::ByImport, ..member(migration) };
    let retired = |migration| Case { status: Status::Unassigned, ..member(migration) };
    let nowhere = [Missing; 3];
    let at_b = [Missing, Connected, Missing];
    let lookup = |mapping, status| Case { mapping, status, trigger: Trigger::Lookup, ..at_a() };
    let mut evacuee = member(Move::Evacuation).azure(Record::Unused, [Asleep, Asleep, Missing]);
    evacuee.hubs[A].is_offline = true;
    let mut promoted = at_a().azure(Record::Old(A), at_b);
    promoted.add_scope(Record::New(B));
    let mut emptied = without_dps(Move::Straggler).azure(Record::NotEnrolled, nowhere);
    emptied.hubs[A].is_offline = true;
    let stranded = |case: Case| {
        let mut case = case.azure(Record::NotEnrolled, [Asleep, Missing, Missing]);
        case.hubs[A].is_offline = true;
        case.hubs[A].fault = Fault::Down;
        case
    };
    [
        ("at home", at_a()),
        ("moved", at_a().azure(Record::New(B), at_b)),
        ("registering", at_a().azure(Record::Assigning, nowhere)),
        ("deleted", at_a().azure(Record::Old(A), nowhere)),
        ("deleted with its record", at_a().azure(Record::Unused, nowhere)),
        (
            "revoked",
            Case { status: Status::Disabled, ..at_a().azure(Record::Old(A), [Disabled, Missing, Missing]) },
        ),
        ("retired", retired(Move::None).azure(Record::Unused, nowhere)),
        ("on a copy", at_a().azure(Record::Unused, [Asleep, Connected, Missing])),
        ("in a second scope", promoted),
        (
            "placed by the hook",
            lookup(Mapped::ByHook, Status::Enrolling).azure(Record::New(A), [Asleep, Missing, Missing]),
        ),
        ("unknown", lookup(Mapped::Not, Status::Assigned)),
        ("imported without a scope, moved", without_dps(Move::None).azure(Record::New(B), at_b)),
        ("no DPS", without_dps(Move::None).azure(Record::NotEnrolled, [Connected, Missing, Missing])),
        ("no DPS, deleted", without_dps(Move::None).azure(Record::NotEnrolled, nowhere)),
        (
            "no DPS, in a handover",
            without_dps(Move::Instructed).azure(Record::NotEnrolled, [Disabled, Asleep, Missing]),
        ),
        ("member that has left", member(Move::Instructed).azure(Record::Old(A), nowhere)),
        ("member that has arrived", member(Move::Instructed).azure(Record::New(B), at_b)),
        (
            "member that has returned",
            member(Move::Returning).azure(Record::New(A), [Connected, Missing, Missing]),
        ),
        ("settled member, deleted", member(Move::Arrived).azure(Record::New(B), nowhere)),
        ("cut over, still at a", member(Move::CutOver)),
        ("evacuee with a copy", evacuee),
        ("left behind, arrives late", member(Move::LeftBehind).azure(Record::New(B), at_b)),
        ("straggler", member(Move::Straggler).azure(Record::Unused, nowhere)),
        ("retired with a copy", retired(Move::Straggler).azure(Record::Unused, [Missing, Asleep, Missing])),
        ("group's sleeper at a lost hub", stranded(member(Move::Evacuated))),
        ("no DPS, at a lost hub", stranded(without_dps(Move::Evacuated))),
        ("no DPS, deleted after a planned cut-over", emptied),
    ]
}

/// Each of these waits for its time limit in real time, so they are not crossed.
fn timeouts() -> [(&'static str, Case); 2] {
    let mut slow_hub = Case::default().azure(Record::NotEnrolled, [Missing; 3]);
    slow_hub.has_scope = false;
    let mut slow_scope = slow_hub.clone();
    slow_hub.hubs[C].fault = Fault::Hangs;
    slow_scope.scopes[0].fault = Fault::Hangs;
    [("no DPS, deleted, c hangs", slow_hub), ("no DPS, deleted, DPS hangs", slow_scope)]
}

const TRIGGERS: &[Deviation] = &[
    ("report", |case| case.trigger = Trigger::Report),
    ("lookup", |case| case.trigger = Trigger::Lookup),
    ("sweep", |case| case.trigger = Trigger::Sweep),
    ("operator", |case| case.trigger = Trigger::Operator),
    ("revocation check", |case| case.trigger = Trigger::Revocation),
    ("poll", |case| case.trigger = Trigger::Poll),
    ("find copy", |case| case.trigger = Trigger::FindCopy),
    ("stray check", |case| case.trigger = Trigger::StrayIdentity),
    ("scope check", |case| {
        case.trigger = Trigger::OtherScope(false);
        case.scopes[1].exists = true;
    }),
    ("first scope check", |case| {
        case.trigger = Trigger::OtherScope(true);
        case.add_scope(Record::New(B));
    }),
];

const DIRECTORY: &[Deviation] = &[
    ("imported", |case| case.mapping = Mapped::ByImport),
    ("assigned", |case| case.mapping = Mapped::ByOperator),
    ("mapped to no hub", |case| case.mapping = Mapped::WithoutHub),
    ("mapped as disabled", |case| case.status = Status::Disabled),
    ("just mapped", |case| case.is_recent = true),
    ("staged", |case| case.migration = Move::Staged),
    ("cut over", |case| case.migration = Move::CutOver),
    ("enforced", |case| case.repair = RepairRule::Enforce),
    ("a offline", |case| case.hubs[A].is_offline = true),
    ("b offline", |case| case.hubs[B].is_offline = true),
    ("b unlinked", |case| case.hubs[B].is_linked = false),
    ("overtaken", |case| case.is_overtaken = true),
];

const RECORDS: &[Deviation] = &[
    ("not enrolled", |case| case.scopes[0].record = Record::NotEnrolled),
    ("no record", |case| case.scopes[0].record = Record::Unused),
    ("enrollment disabled", |case| case.scopes[0].record = Record::Disabled),
    ("assigning", |case| case.scopes[0].record = Record::Assigning),
    ("old record of b", |case| case.scopes[0].record = Record::Old(B)),
    ("new record of c", |case| case.scopes[0].record = Record::New(C)),
    ("registration failed", |case| case.scopes[0].record = Record::Failed(None)),
    ("registration failed at b", |case| case.scopes[0].record = Record::Failed(Some(B))),
    ("record of another device", |case| case.scopes[0].record = Record::OfOtherDevice),
    ("record of an unknown hub", |case| case.scopes[0].record = Record::AtUnknownHub),
    ("other registration ID", |case| case.scopes[0].has_other_id = true),
    ("registers meanwhile", |case| case.scopes[0].next_record = Some(Record::New(C))),
    ("second scope has b", |case| case.add_scope(Record::New(B))),
    ("second scope had b", |case| case.add_scope(Record::Old(B))),
    ("second scope assigning", |case| case.add_scope(Record::Assigning)),
];

const IDENTITIES: &[Deviation] = &[
    ("a lacks it", |case| case.hubs[A].identity = Missing),
    ("asleep at a", |case| case.hubs[A].identity = Asleep),
    ("connected to a", |case| case.hubs[A].identity = Connected),
    ("disabled at a", |case| case.hubs[A].identity = Disabled),
    ("revoked at a", |case| case.hubs[A].identity = Revoked),
    ("hidden at a", |case| case.hubs[A].identity = Hidden),
    ("marked at a", |case| case.hubs[A].identity = Marked),
    ("b lacks it", |case| case.hubs[B].identity = Missing),
    ("asleep at b", |case| case.hubs[B].identity = Asleep),
    ("connected to b", |case| case.hubs[B].identity = Connected),
    ("disabled at b", |case| case.hubs[B].identity = Disabled),
    ("connected to c", |case| case.hubs[C].identity = Connected),
];

const FAULTS: &[Deviation] = &[
    ("DPS down", |case| case.scopes[0].fault = Fault::Down),
    ("DPS refuses", |case| case.scopes[0].fault = Fault::Refuses),
    ("DPS throttles", |case| case.scopes[0].fault = Fault::Throttles),
    ("DPS on reserve", |case| case.scopes[0].budget = Budget::Reserve),
    ("DPS spent", |case| case.scopes[0].budget = Budget::Spent),
    ("second scope down", |case| {
        case.scopes[1].exists = true;
        case.scopes[1].fault = Fault::Down;
    }),
    ("a down", |case| case.hubs[A].fault = Fault::Down),
    ("a lost", |case| {
        case.hubs[A].is_offline = true;
        case.hubs[A].fault = Fault::Down;
    }),
    ("a refuses", |case| case.hubs[A].fault = Fault::Refuses),
    ("a without credential", |case| case.hubs[A].has_credential = false),
    ("a without twins", |case| case.hubs[A].is_basic = true),
    ("a on reserve", |case| case.hubs[A].budget = Budget::Reserve),
    ("a spent", |case| case.hubs[A].budget = Budget::Spent),
    ("b down", |case| case.hubs[B].fault = Fault::Down),
    ("b without credential", |case| case.hubs[B].has_credential = false),
    ("b without twins", |case| case.hubs[B].is_basic = true),
    ("b spent", |case| case.hubs[B].budget = Budget::Spent),
    ("c down", |case| case.hubs[C].fault = Fault::Down),
];

const MEMORY: &[Deviation] = &[
    ("1 s after a check", |case| case.earlier = &[1]),
    ("6 s after a check", |case| case.earlier = &[6]),
    ("after two checks", |case| case.earlier = &[6, 9]),
    ("6 min after a report", |case| {
        case.earlier = &[360];
        case.was_reported = true;
    }),
    ("11 min after two checks", |case| case.earlier = &[6, 660]),
    ("after a spent registry", |case| {
        case.earlier = &[3];
        case.was_spent = true;
    }),
    ("listed at b", |case| case.listed = Some(Listed::WrongHub(B))),
    ("duplicate listed at b", |case| case.listed = Some(Listed::Duplicate(B))),
    ("pending at b", |case| case.listed = Some(Listed::Pending(B))),
    ("listed in the second scope", |case| {
        case.listed = Some(Listed::OtherScope(B));
        case.scopes[1].exists = true;
    }),
];

const PAIRS: &[[&str; 2]] = &[
    ["lookup", "a down"],
    ["lookup", "b down"],
    ["lookup", "asleep at b"],
    ["lookup", "after two checks"],
    ["sweep", "a lacks it"],
    ["sweep", "disabled at a"],
    ["sweep", "connected to b"],
    ["sweep", "a down"],
    ["sweep", "a without credential"],
    ["sweep", "a offline"],
    ["sweep", "b down"],
    ["sweep", "DPS spent"],
    ["sweep", "registers meanwhile"],
    ["sweep", "second scope has b"],
    ["sweep", "1 s after a check"],
    ["sweep", "6 s after a check"],
    ["operator", "6 s after a check"],
    ["registration failed", "6 s after a check"],
    ["sweep", "6 min after a report"],
    ["sweep", "duplicate listed at b"],
    ["sweep", "mapped as disabled"],
    ["sweep", "a lost"],
    ["poll", "connected to b"],
    ["poll", "second scope has b"],
    ["operator", "not enrolled"],
    ["a lost", "not enrolled"],
    ["find copy", "asleep at b"],
    ["stray check", "second scope has b"],
    ["after two checks", "DPS down"],
    ["after two checks", "DPS on reserve"],
    ["after two checks", "a spent"],
    ["after two checks", "c down"],
    ["after two checks", "registers meanwhile"],
    ["6 s after a check", "a spent"],
    ["after a spent registry", "connected to a"],
    ["listed at b", "b down"],
    ["assigned", "just mapped"],
    ["imported", "no record"],
    ["imported", "second scope has b"],
    ["second scope has b", "b down"],
    ["second scope has b", "b spent"],
    ["second scope has b", "overtaken"],
];
