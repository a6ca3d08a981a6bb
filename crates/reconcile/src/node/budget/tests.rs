use proptest::prelude::*;

use super::*;

fn scope() -> Scope {
    Scope {
        no: ScopeNo(1),
        name: berth_core::ScopeName::parse("0ne00000001").unwrap(),
        service_host: String::new(),
        credential_ref: String::new(),
        linked_hubs: Vec::new(),
        budget_percent: 60,
        repair: berth_core::RepairRule::Adopt,
        read_through: true,
        revision: berth_core::Revision(1),
    }
}

const SCOPE: BudgetKey = BudgetKey::Scope(ScopeNo(1));
const SHARE: BudgetKey = BudgetKey::ReadThrough(ScopeNo(1));

proptest! {
    #[test]
    fn any_minute_stays_within_rate_plus_burst(
        steps in prop::collection::vec((0..400u64, 1..3u64, any::<bool>()), 1..600),
        per_minute in 1..2_000u64,
    ) {
        let (mut budgets, mut now, mut taken) = (Budgets::default().into_term(1, 1_000_000), 1_000_000, Vec::new());
        let rates = [(SCOPE, per_minute)];
        for (step, operations, needs_all) in steps {
            now += step;
            for _ in 0..40 {
                if budgets.take(&rates, operations, now).is_ok() {
                    let unused = u64::from(operations == 2 && !needs_all);
                    (0..unused).for_each(|_| budgets.refund(&rates));
                    (0..operations - unused).for_each(|_| taken.push(now));
                }
            }
        }
        let burst = (per_minute * u64::from(BURST_MS / 1_000)).div_ceil(60).max(OPERATIONS_MAX) + 1;
        for (at, first) in taken.iter().enumerate() {
            let in_minute = taken[at..].partition_point(|time| *time < first + 60_000) as u64;
            prop_assert!(in_minute <= per_minute + burst, "{in_minute} of {per_minute}");
        }
    }

    #[test]
    fn charge_succeeds_after_reported_wait(per_minute in 1..2_000u64, operations in 1..3u64) {
        let (mut budgets, now) = (Budgets::default(), 5_000);
        let rates = [(SCOPE, per_minute)];
        let wait = loop {
            if let Err(error) = budgets.take(&rates, operations, now) {
                let BudgetError::Spent(SCOPE, wait) = error else { panic!("{error:?}") };
                break wait;
            }
        };
        let then = now + millis(wait);
        prop_assert!(budgets.take(&rates, operations, then - 1).is_err());
        prop_assert!(budgets.take(&rates, operations, then).is_ok());
    }
}

proptest! {
    #[test]
    fn grants_use_a_tenth_of_the_scope_budget(
        steps in prop::collection::vec((0..20_000u64, 1..100u32, 0..20u64), 1..300),
        percent in 1..=100u8,
    ) {
        let scope = Scope { budget_percent: percent, ..scope() };
        let (quotas, per_minute) = (Quotas::default(), Quotas::default().scope_rate(&scope));
        let (mut budgets, mut now, mut granted, mut used) = (Budgets::default().into_term(1, 1_000_000), 1_000_000, Vec::new(), Vec::new());
        for (step, requested, own) in steps {
            now += step;
            let (got, retry_after) = budgets.grant(&quotas, &scope, requested, now);
            prop_assert_eq!(retry_after.is_none(), got == requested);
            granted.extend((0..got).map(|_| now));
            used.extend((0..got).map(|_| now));
            let rates = [(BudgetKey::Scope(scope.no), per_minute)];
            used.extend((0..own).filter(|_| budgets.take(&rates, 1, now).is_ok()).map(|_| now));
        }
        let within = |taken: &[u64], length: u64| {
            (0..taken.len()).map(|at| taken[at..].iter().take_while(|t| **t < taken[at] + length).count() as u64).max()
        };
        let ttl_ms = millis(GRANT_TTL);
        // Ten minutes at a tenth of the rate, plus the burst.
        let limit = per_minute + (per_minute / 10 * u64::from(BURST_MS / 1_000) / 60).max(OPERATIONS_MAX) + 1;
        prop_assert!(within(&granted, ttl_ms).unwrap_or(0) <= limit, "{limit}");
        let limit = per_minute + (per_minute * u64::from(BURST_MS / 1_000) / 60).max(OPERATIONS_MAX) + 1;
        prop_assert!(within(&used, 60_000).unwrap_or(0) <= limit, "{limit}");
    }
}

proptest! {
    #[test]
    fn leader_changes_add_no_budget_and_keep_back_offs(terms in prop::collection::vec(0..3_000u64, 1..50)) {
        let (mut budgets, mut now, mut taken) = (Budgets::default(), 0, 0);
        budgets.back_off(SHARE, Some(Duration::from_secs(600)), now);
        for (term, length) in (2..).zip(terms) {
            budgets = budgets.into_term(term, now);
            now += length;
            while budgets.take(&[(SCOPE, 600)], 1, now).is_ok() {
                taken += 1;
            }
            prop_assert!(taken <= now / 100);
            prop_assert_eq!(budgets.throttled_for(SHARE, now), Some(Duration::from_millis(600_000 - now)));
        }
    }
}

const FIRST: ReportRank = ReportRank::First(Reporter::Fleet);
const STAMP_A: Reporter = Reporter::Stamp(StampNo(1));
const STAMP_B: Reporter = Reporter::Stamp(StampNo(2));

/// Charges one report. Returns false if the budget refuses it.
fn report(budgets: &mut Budgets, budget: Rate, rank: ReportRank, operations: u64, now: u64) -> bool {
    let Ok(mut rates) = budgets.admit_report(budget, rank, operations, now) else { return false };
    rates.push(budget);
    budgets.take(&rates, operations, now).unwrap();
    true
}

/// Charges as many reports as the budget admits, and returns their number.
fn flood(budgets: &mut Budgets, budget: Rate, priority: ReportRank, now: u64) -> u64 {
    let mut reports = 0;
    while report(budgets, budget, priority, 1, now) {
        reports += 1;
    }
    reports
}

/// Returns the percentages of a budget that a flood of reports and a migration get in 100 minutes.
fn shares(budget: Rate, priority: ReportRank, has_migration: bool) -> (u64, u64) {
    let mut budgets = Budgets::default().into_term(1, 0);
    let mut reports = 0;
    let mut moves = 0;
    for now in (0..6_000_000).step_by(100) {
        reports += flood(&mut budgets, budget, priority, now);
        while has_migration && budgets.spare(budget, 1, now).is_ok() {
            budgets.take(&[budget], 1, now).unwrap();
            moves += 1;
        }
    }
    let percent = |operations: u64| (operations + budget.1 / 2) / budget.1;
    (percent(reports), percent(moves))
}

/// The default budgets of a DPS instance and of an S1 hub.
const BUDGETS: [Rate; 2] = [(SCOPE, 600), (BudgetKey::Hub(HubNo(1)), 60)];

#[test]
fn flood_leaves_half_of_a_budget_to_a_migration() {
    for budget in BUDGETS {
        assert_eq!(shares(budget, FIRST, true), (50, 50), "{budget:?}");
    }
}

#[test]
fn flood_of_the_last_priority_leaves_a_budget_to_a_migration() {
    for budget in BUDGETS {
        assert_eq!(shares(budget, ReportRank::Last, true), (0, 100), "{budget:?}");
    }
}

#[test]
fn flood_gets_a_budget_that_nothing_else_uses() {
    for budget in BUDGETS {
        assert_eq!(shares(budget, FIRST, false), (100, 0), "{budget:?}");
        assert_eq!(shares(budget, ReportRank::Last, false), (100, 0), "{budget:?}");
    }
}

#[test]
fn flood_of_one_stamp_gets_what_other_stamps_leave() {
    for budget in BUDGETS {
        assert_eq!(shares(budget, ReportRank::First(STAMP_A), false), (100, 0), "{budget:?}");
        assert_eq!(shares(budget, ReportRank::First(STAMP_A), true), (50, 50), "{budget:?}");
    }
}

proptest! {
    /// Stamp B needs a fifth of the budget, which is less than it owns.
    #[test]
    fn flood_of_one_stamp_leaves_budget_for_another(
        steps in prop::collection::vec((0..700u64, 0..60u32, 1..3u64), 1..400),
        per_minute in 300..6_000u64,
        flooder in prop::sample::select(vec![STAMP_A, Reporter::Unmapped]),
        has_migration in any::<bool>(),
    ) {
        let budget = (SCOPE, per_minute);
        let mut budgets = Budgets::default().into_term(2, 0);
        let mut now = 10_000;
        let mut due = now;
        for (step, reports, operations) in steps {
            now += step;
            while has_migration && budgets.spare(budget, 1, now).is_ok() {
                budgets.take(&[budget], 1, now).unwrap();
            }
            for _ in 0..reports {
                report(&mut budgets, budget, ReportRank::First(flooder), operations, now);
            }
            if now >= due {
                prop_assert!(report(&mut budgets, budget, ReportRank::First(STAMP_B), 2, now), "at {now}");
                due = now + 2 * 5 * 60_000 / per_minute;
            }
        }
    }
}

#[test]
fn deleted_devices_of_one_stamp_leave_read_through_for_another() {
    let mut budgets = Budgets::default().into_term(1, 0);
    let shared = [(SCOPE, 600), (SHARE, 120)];
    let mut read = |reporter, now| {
        let Ok(own) = budgets.admit_to_share(shared, reporter, 2, now) else { return false };
        budgets.take(&Vec::from_iter(shared.into_iter().chain(own)), 2, now).is_ok()
    };
    for now in (10_000..100_000).step_by(100) {
        while read(STAMP_A, now) {}
        assert!(now % 2_500 != 0 || read(STAMP_B, now), "at {now}");
    }
}

#[test]
fn report_of_a_stamp_waits_for_a_new_leader() {
    let mut budgets = Budgets::default().into_term(2, 0);
    let rates = budgets.admit_report((SCOPE, 600), ReportRank::First(STAMP_A), 2, 0).unwrap();
    let error = budgets.take(&rates, 2, 0).unwrap_err();
    assert!(budgets.is_warming_up(error, 0));
    assert!(budgets.take(&rates, 2, millis(error.wait())).is_ok());
}

#[test]
fn reports_may_empty_a_full_bucket() {
    let mut budgets = Budgets::default().into_term(1, 0);
    assert_eq!(flood(&mut budgets, (SCOPE, 600), ReportRank::Last, 60_000), 12);
    assert_eq!(flood(&mut budgets, (SCOPE, 600), FIRST, 60_000), 38);
}

#[test]
fn refused_charge_takes_from_no_bucket() {
    let mut budgets = Budgets::default().into_term(1, 1_000);
    // The buckets start with ten and two operations.
    let rates = [(SCOPE, 600), (SHARE, 120)];
    assert_eq!(budgets.take(&rates, 2, 1_000), Ok(8));
    assert_eq!(budgets.take(&rates, 2, 1_000), Err(BudgetError::Spent(SHARE, Duration::from_secs(1))));
    assert_eq!(budgets.take(&rates[..1], 1, 1_000), Ok(7));
    budgets.refund(&rates);
    assert_eq!(budgets.take(&rates, 1, 1_000), Ok(7));
}

#[test]
fn write_budget_starts_empty_and_fills_during_fence() {
    let (writes, now) = ([(SCOPE, 600), (BudgetKey::Writes(ScopeNo(1)), 600)], 1_000_000);
    let mut budgets = Budgets::default().into_term(1, now);
    let spent = BudgetError::Spent(BudgetKey::Writes(ScopeNo(1)), Duration::from_millis(100));
    assert_eq!(budgets.take(&writes, 1, now), Err(spent));
    // Reads have an initial budget.
    assert_eq!(budgets.take(&writes[..1], 2, now), Ok(8));
    // A bucket that is first used later has been filling since the term began.
    let mut budgets = Budgets::default().into_term(1, now);
    let later = now + millis(berth_consensus::fence::NEW_LEADER_DELAY);
    let taken = (0..100).take_while(|_| budgets.take(&writes[1..], 1, later).is_ok()).count();
    assert_eq!(taken, 27, "2.7 s at ten per second");
}

#[test]
fn spare_keeps_half_the_bucket_and_reports_exact_wait() {
    let (mut budgets, mut now) = (Budgets::default(), 1_000_000);
    for per_minute in [1, 10, 60, 600, 3_000] {
        let rate = (BudgetKey::Hub(HubNo(u32::try_from(per_minute).unwrap())), per_minute);
        for _ in 0..200 {
            while let Err(wait) = budgets.spare(rate, 2, now) {
                assert!(budgets.spare(rate, 2, now + millis(wait) - 1).is_err());
                now += millis(wait);
            }
            assert!(budgets.take(&[rate], 1, now).is_ok());
            let full = per_minute * u64::from(BURST_MS / 1_000) / 60;
            let (left, _) = budgets.left(rate.0, per_minute, now);
            assert!(left >= full / 2 || full <= 2, "{left} of {full}");
        }
    }
}

#[test]
fn throttled_bucket_honours_retry_after() {
    let (mut budgets, rates) = (Budgets::default(), [(SCOPE, 600)]);
    assert!(budgets.take(&rates, 1, 1_000).is_ok());
    assert_eq!(budgets.back_off(SCOPE, Some(Duration::from_secs(30)), 1_000), Duration::from_secs(30));
    // A concurrent call returns a shorter delay.
    assert_eq!(budgets.back_off(SCOPE, Some(Duration::from_secs(2)), 2_000), Duration::from_secs(29));
    let throttled = BudgetError::Throttled(SCOPE, Duration::from_millis(1));
    assert_eq!(budgets.take(&rates, 1, 30_999), Err(throttled));
    assert_eq!(budgets.throttled_for(SCOPE, 30_999), Some(Duration::from_millis(1)));
    assert_eq!(budgets.left(SCOPE, 600, 30_999).1, Some(31_000));
    assert_eq!(budgets.left(SCOPE, 600, 31_000), (50, None));
    assert!(budgets.take(&rates, 1, 31_000).is_ok());
    assert_eq!(budgets.back_off(SCOPE, Some(Duration::from_secs(86_400)), 31_000), THROTTLED_MAX);
    assert!(budgets.take(&rates, 1, 31_000 + millis(THROTTLED_MAX)).is_ok());
    // A large clock step backwards does not extend the back-off.
    assert_eq!(budgets.back_off(SCOPE, None, 9_000_000), THROTTLED_DEFAULT);
    assert!(budgets.take(&rates, 1, 9_000_000 - millis(THROTTLED_MAX)).is_ok());
    assert_eq!(budgets.throttled_for(SCOPE, 9_000_000 - millis(THROTTLED_MAX)), None);
}

#[test]
fn early_reads_get_one_burst_and_then_their_share() {
    let mut budgets = Budgets::default().into_term(2, 0);
    let share = [(BudgetKey::EarlyReads(ScopeNo(1)), 6)];
    let mut take_all = |now_ms| (0..1_000).filter(|_| budgets.take(&share, 1, now_ms).is_ok()).count();
    assert_eq!(take_all(0), 50);
    assert_eq!(take_all(60_000), 6);
}

#[test]
fn pause_of_twins_doubles_only_while_throttling_repeats() {
    let (mut budgets, twins) = (Budgets::default(), BudgetKey::HubTwins(HubNo(1)));
    let pauses =
        [0, 0, 1_000, 3_000, 7_000, 15_000, 35_000].map(|now_ms| budgets.back_off(twins, None, now_ms));
    assert_eq!(pauses.map(|pause| pause.as_secs()), [1, 1, 2, 4, 8, 10, 1]);
    assert_eq!(budgets.back_off(SCOPE, None, 0), THROTTLED_DEFAULT);
}

proptest! {
    #[test]
    fn backlog_leaves_no_surplus_for_unknown_ids(per_minute in 10..20_000u64) {
        let (mut budgets, rate) = (Budgets::default(), (SCOPE, per_minute));
        for round_ms in (60_000..70_000).step_by(200) {
            while budgets.admit_report(rate, ReportRank::Last, 2, round_ms).is_ok() {
                budgets.take(&[rate], 1, round_ms).unwrap();
            }
            prop_assert!(!budgets.has_surplus(rate, 2, round_ms + 200));
        }
    }
}
