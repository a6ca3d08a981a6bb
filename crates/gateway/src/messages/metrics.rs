//! Metrics of cloud-to-device messages.

use berth_amqp::Condition;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

#[derive(Debug, Default)]
pub(crate) struct MessageMetrics {
    outcomes: Family<[(&'static str, &'static str); 1], Counter>,
    pub(super) in_flight: Gauge,
    pub(super) to_moving_devices: Counter,
}

impl MessageMetrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        metrics.outcomes.get_or_create(&[("outcome", "accepted")]).inc_by(0);
        registry.register("messages", "Settled cloud-to-device messages", metrics.outcomes.clone());
        let help = "Number of cloud-to-device messages that are not settled yet";
        registry.register("messages_in_flight", help, metrics.in_flight.clone());
        let help =
            "Messages accepted for members of a migration; a message is lost if its device moves first";
        registry.register("messages_to_moving_devices", help, metrics.to_moving_devices.clone());
        metrics
    }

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
