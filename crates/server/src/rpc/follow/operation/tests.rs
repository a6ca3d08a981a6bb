//! Runs the loop against hubs that always fail, and arbitrary answers to its reports.

use berth_proto::convert::duration_message;
use berth_proto::v1::{DriftClass, Evidence, Negative};
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;

/// The hub's answer, a lookup's result, and the response to a report. A lookup without a result says "enrolling".
type Answers = (HubObservation, Option<LookupResult>, ReportResponse);

fn mapping() -> impl Strategy<Value = LookupResult> {
    let moving = (0..5, option::of(Just(duration_message(DEFAULT_DELAY))))
        .prop_map(|(phase, retry_after)| Move { to: "b".to_owned(), phase, retry_after, ..Move::default() });
    (select(vec!["a", "a", "a", "b"]), 1..3u64, option::of(moving)).prop_map(|(hub, epoch, r#move)| {
        let evidence = Some(Evidence { time: Some(SystemTime::UNIX_EPOCH.into()), ..Evidence::default() });
        LookupResult { hub: hub.to_owned(), epoch, revision: 2, evidence, r#move, ..LookupResult::default() }
    })
}

fn answers() -> impl Strategy<Value = Answers> {
    let negative = (0..7).prop_map(|kind| ReportResult::Negative(Negative { kind, ..Negative::default() }));
    let result = prop_oneof![mapping().prop_map(ReportResult::Found), negative];
    let drift = select(vec![DriftClass::Unspecified, DriftClass::Pending, DriftClass::WrongHub]);
    let delay_us = option::of(select(vec![0, 1, 2_000_000, 3_600_000_000]));
    let report =
        (result, 0..8, drift, "c?", delay_us).prop_map(|(result, finding, drift, other_hub, delay_us)| {
            let retry_after = delay_us.map(Duration::from_micros).map(duration_message);
            ReportResponse {
                result: Some(result),
                finding,
                drift: drift.into(),
                other_hub,
                retry_after,
                ..Default::default()
            }
        });
    (
        select(vec![HubObservation::NotFound, HubObservation::Offline]),
        option::weighted(0.9, mapping()),
        report,
    )
}

fn step(last: &FollowResponse, (seen, found, report): Answers, now: Timestamp) -> FollowResponse {
    let mut operation = Operation::from_token(&last.token, 1).unwrap();
    let has_called = matches!(last.next, Some(Next::Call(_)));
    operation.observe(if has_called { seen } else { HubObservation::Unspecified }, now).unwrap();
    let next = match found {
        _ if has_called => None,
        Some(found) => operation.after_lookup(found, now),
        None => Some(operation.after_no_hub(NegativeKind::Enrolling, now)),
    };
    let next = next.unwrap_or_else(|| operation.after_report(report, now));
    operation.into_response(next)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn loop_ends_and_never_floods_a_hub(first in mapping(), script in prop::collection::vec(answers(), 1..4)) {
        let mut operation = Operation::new(1);
        let call = operation.call(first);
        let mut response = operation.into_response(call);
        let mut now_ms = 0;
        let mut calls = Vec::new();
        for answers in script.into_iter().cycle() {
            match response.next.clone().unwrap() {
                Next::Call(found) => calls.push((found.hub, found.epoch, now_ms)),
                Next::WaitMs(wait_ms) => {
                    prop_assert!((250..=8_000).contains(&wait_ms));
                    now_ms += u64::from(wait_ms);
                }
                Next::Stop(_) => break,
            }
            prop_assert!(calls.len() <= 32 && now_ms <= 300_000);
            response = step(&response, answers, Timestamp(now_ms));
        }
        let is_hasty = |pair: &&[(String, u64, u64)]| {
            let [(hub, epoch, at_ms), (next_hub, next_epoch, next_ms)] = pair else { return false };
            let pause_min_ms = if epoch == next_epoch { 1_000 } else { 250 };
            hub == next_hub && next_ms - at_ms < pause_min_ms
        };
        prop_assert!(calls.windows(2).filter(is_hasty).count() <= 1, "{calls:?}");
    }
}
