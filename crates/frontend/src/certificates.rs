//! Shows the expiry of a service's certificates in its metrics and its log.

use std::fmt;
use std::time::Duration;

use berth_auth::tls::{RELOAD_INTERVAL, Tls, Validity};
use berth_client::Client;
use futures_util::future::BoxFuture;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Unit;

const WARNING_INTERVAL: Duration = Duration::from_hours(24);
/// After the expiry, every call fails, so the cause must stand near each failure.
const ERROR_INTERVAL: Duration = Duration::from_mins(1);

/// Follows the files of the client's certificate, and logs when it is about to expire.
pub fn watch_client(client: &Client) -> BoxFuture<'static, !> {
    let tls = client.tls().cloned();
    Box::pin(async move {
        let Some(tls) = tls else { return std::future::pending().await };
        let mut log = ExpiryLog::default();
        loop {
            // A client reads its files only when it connects, so a renewal would go unnoticed for up to an hour.
            tls.reload().await;
            if let Some(validity) = tls.validity() {
                log.update(validity, validity.seconds_left());
            }
            tokio::time::sleep(RELOAD_INTERVAL).await;
        }
    })
}

#[derive(Default)]
struct ExpiryLog {
    /// The certificate of the last line, and the seconds that it then had left.
    last: Option<(Validity, i64)>,
}

impl ExpiryLog {
    /// Returns true if it has logged a line.
    fn update(&mut self, validity: Validity, left: i64) -> bool {
        let Some(problem) = validity.client_problem(left) else { return false };
        let interval = if left < 0 { ERROR_INTERVAL } else { WARNING_INTERVAL };
        let is_repetition = self.last.is_some_and(|(logged, then)| {
            logged == validity && (then < 0) == (left < 0) && then.abs_diff(left) < interval.as_secs()
        });
        if is_repetition {
            return false;
        }
        self.last = Some((validity, left));
        if left < 0 {
            tracing::error!("{problem}; {}", Validity::CLIENT_FIX);
        } else {
            tracing::warn!("{problem}; {}", Validity::CLIENT_FIX);
        }
        true
    }
}

/// Reads the certificates at scrape time.
#[derive(Debug, Default)]
pub struct CertificateCollector {
    /// The certificate that the gateway shows to apps.
    pub gateway: Option<Tls>,
    /// The certificate that the service shows to the nodes.
    pub client: Option<Tls>,
    /// Exports a sample without a certificate, for the reference page.
    pub is_example: bool,
}

impl Collector for CertificateCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let example = self.is_example.then_some(Validity { not_before: 0, not_after: 0 });
        let client = self.client.as_ref().and_then(Tls::validity).or(example);
        let gateway = self.gateway.as_ref().and_then(Tls::validity);
        let mut encode = |name, help, samples: &[(&str, Option<i64>)]| {
            if samples.iter().all(|(_, seconds)| seconds.is_none()) {
                return Ok(());
            }
            let mut family =
                encoder.encode_descriptor(name, help, Some(&Unit::Seconds), MetricType::Gauge)?;
            for (of, seconds) in samples.iter().filter_map(|(of, seconds)| Some((*of, (*seconds)?))) {
                ConstGauge::new(seconds).encode(family.encode_family(&[("of", of)])?)?;
            }
            Ok(())
        };
        encode(
            "berth_certificate_expiry",
            "Time until the TLS certificate expires; negative after that.",
            &[
                ("client", client.map(Validity::seconds_left)),
                ("gateway", gateway.map(Validity::seconds_left)),
            ],
        )?;
        encode(
            "berth_certificate_warning",
            "Time before its expiry from which the certificate is overdue; 0 for a short-lived client certificate.",
            &[
                ("client", client.map(Validity::client_warning_seconds)),
                (
                    "gateway",
                    gateway
                        .map(|validity| Validity::warning_seconds(validity.not_after - validity.not_before)),
                ),
            ],
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400;

    /// Returns the seconds left at each line, from `first` until two minutes after the expiry.
    fn lines(lifetime: i64, first: i64) -> Vec<i64> {
        let (mut log, validity) = (ExpiryLog::default(), Validity { not_before: 0, not_after: lifetime });
        (-120..=first).rev().step_by(30).filter(|left| log.update(validity, *left)).collect()
    }

    #[test]
    fn year_long_certificate_gets_one_warning_on_each_of_its_last_30_days() {
        let lines = lines(365 * DAY, 40 * DAY);
        assert_eq!((lines.len(), lines[0]), (32, 30 * DAY - 30));
        assert_eq!(lines[30..], [-30, -90]);
    }

    #[test]
    fn short_lived_certificate_is_logged_only_after_its_expiry() {
        assert_eq!(lines(7 * DAY, 7 * DAY), [-30, -90]);
    }
}
