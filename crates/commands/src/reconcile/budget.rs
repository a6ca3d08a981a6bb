//! Repeats a check that the leader has refused because Berth's share of an Azure quota is spent.

use std::time::Duration;

use berth_core::Backoff;

use crate::screen::Screen;

/// With [`DELAYS`], a device waits for about a minute.
const ATTEMPTS_MAX: u32 = 10;
/// The leader's delay pays for one call, but a check can need several, and would spend each on its first read again.
/// These delays therefore grow to the time in which a budget fills.
const DELAYS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));
const DELAY_MAX: Duration = Duration::from_secs(30);

/// Returns the first result that has found budget, or the last. `refusal_delay` returns the leader's delay for a refusal.
pub(super) async fn wait_for_budget<T>(
    device: &str,
    call: impl AsyncFn() -> T,
    refusal_delay: impl Fn(&T) -> Option<Duration>,
    screen: &mut Screen,
) -> T {
    let mut delays = DELAYS;
    for attempt in 1..ATTEMPTS_MAX {
        let result = call().await;
        let Some(delay) = refusal_delay(&result) else { return result };
        // In a long list at a small hub, nearly every device waits once.
        if attempt == 2 {
            screen.print_note(&format!(
                "{device}: Waiting for budget. Berth has spent its share of Azure's quota."
            ));
        }
        tokio::time::sleep(delay.clamp(delays.next_delay(), DELAY_MAX)).await;
    }
    call().await
}
