//! Retry delays: exponential backoff with full jitter, as in the device SDKs.

use std::time::Duration;

use crate::clock::Randomness;
use crate::config::BackOffConfig;

/// `attempt` starts at 0.
pub(super) fn retry_delay(config: &BackOffConfig, attempt: u8, random: &dyn Randomness) -> Duration {
    let doubled = config.first_ms.saturating_mul(1u64 << attempt.min(32));
    Duration::from_millis(random_below(doubled.min(config.max_ms).saturating_add(1), random))
}

/// Returns a nearly uniform number in `0..end`, or 0 if `end` is 0.
pub(super) fn random_below(end: u64, random: &dyn Randomness) -> u64 {
    let mut bytes = [0; 8];
    random.fill(&mut bytes);
    u64::from_le_bytes(bytes).checked_rem(end).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::SeededRandomness;

    #[test]
    fn delay_grows_to_maximum_with_jitter() {
        let config = BackOffConfig { first_ms: 1_000, max_ms: 8_000, ..BackOffConfig::default() };
        let random = SeededRandomness::new(3);
        for (attempt, max) in [(0, 1_000), (1, 2_000), (3, 8_000), (9, 8_000), (255, 8_000)] {
            let delays: Vec<_> =
                (0..500).map(|_| retry_delay(&config, attempt, &random).as_millis() as u64).collect();
            let longest = delays.iter().max().copied().unwrap_or(0);
            assert!(longest <= max && longest > max * 9 / 10, "{attempt}: {longest}");
            assert!(delays.iter().any(|delay| *delay < max / 10));
        }
    }
}
