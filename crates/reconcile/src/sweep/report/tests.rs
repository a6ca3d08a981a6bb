use super::SweepReport;

#[test]
fn time_left_follows_the_pace_of_each_batch() {
    let mut report = SweepReport { listing_ms: Some(0), ..SweepReport::default() };
    for (start_ms, step_ms) in [(5_000, 1_000), (900_000, 50)] {
        report.add_suspects(18, start_ms);
        for done in 1..=18 {
            report.finish_suspect(start_ms + done * step_ms);
            assert_eq!(report.remaining_ms(), Some((18 - done) * step_ms));
        }
    }
}
