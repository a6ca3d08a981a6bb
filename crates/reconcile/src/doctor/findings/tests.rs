use super::*;

#[test]
fn quota_forecast_scales_the_moving_share_to_a_day() {
    let hub = |current_value| HubFacts {
        messages: Some(QuotaMetric { current_value, max_value: 1_000, ..Default::default() }),
        ..Default::default()
    };
    let (source, target) = (hub(800), hub(100));
    for (hour, share, warns) in
        [(12, 0.5, false), (12, 0.6, true), (11, 0.5, true), (2, 0.0, true), (1, 1.0, false), (0, 1.0, false)]
    {
        let checks = target.compare_sources(&[(&source, share)], 9 * DAY_MS + hour * 3_600_000);
        let kinds = Vec::from_iter(checks.iter().map(|check| check.kind.as_str()));
        assert_eq!(kinds, Vec::from_iter(warns.then_some("MESSAGE_QUOTA")), "{hour} h, {share}");
    }
}
