//! Metrics of cloud-to-device messages.

use berth_amqp::Condition;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

type Outcomes = Family<[(&'static str, &'static str); 1], Counter>;

berth_io::metrics_struct! {
    pub(crate) struct MessageMetrics {
        outcomes: Outcomes = initial_outcomes() => "messages", "Settled cloud-to-device messages";
        pub(super) in_flight: Gauge
            => "messages_in_flight", "Number of cloud-to-device messages that are not settled yet";
        pub(super) to_moving_devices: Counter => "messages_to_moving_devices",
            "Messages accepted for members of a migration; a message is lost if its device moves first";
    }
}

/// The encoder omits an empty family, so this one starts with a sample.
fn initial_outcomes() -> Outcomes {
    let outcomes = Outcomes::default();
    outcomes.get_or_create(&[("outcome", "accepted")]).inc_by(0);
    outcomes
}

impl MessageMetrics {
    /// Counts a settled message. `rejection` is `None` if a hub queued it.
    pub(super) fn record(&self, rejection: Option<&Condition>) {
        let outcome = match rejection {
            None => "accepted",
            Some(Condition::NotFound) => "not_found",
            Some(Condition::QueueFull) => "queue_full",
            Some(Condition::TooLarge) => "too_large",
            Some(Condition::Unauthorized) => "unauthorized",
            Some(Condition::Throttled) => "throttled",
            Some(Condition::Timeout) => "timeout",
            Some(_) => "other",
        };
        self.outcomes.get_or_create(&[("outcome", outcome)]).inc();
    }
}
