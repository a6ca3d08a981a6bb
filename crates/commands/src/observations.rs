//! Adds what the leader has seen in Azure to the output of other commands.

use std::io;
use std::time::Duration;

use berth_client::Client;
use berth_json::risk::Risk;
use berth_proto::v1;

use crate::screen::Screen;

/// The command must also work without a leader.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the default if the leader does not respond. `migration` may be empty.
pub(crate) async fn read(client: &Client, migration: &str) -> v1::GetObservationsResponse {
    let request = v1::GetObservationsRequest { migration: migration.to_owned(), ..Default::default() };
    client.with_deadline(TIMEOUT).observations(request).await.unwrap_or_default()
}

pub(crate) async fn explain(client: &Client, device: &str) -> Option<v1::ExplainDeviceResponse> {
    let request = v1::ExplainDeviceRequest { device_id: device.to_owned() };
    client.with_deadline(TIMEOUT).explain_device(request).await.ok()
}

/// Prints the findings, or adds them to the next JSON object.
pub(crate) fn print_findings(
    observations: &v1::GetObservationsResponse,
    screen: &mut Screen,
) -> io::Result<()> {
    let findings = Vec::from_iter(observations.findings.iter().map(Risk::new));
    screen.attach("findings", serde_json::to_value(&findings)?);
    screen.close_with(&findings);
    observations
        .findings
        .iter()
        .try_for_each(|finding| screen.print_text(&format!("Warning: {}", finding.text)))
}
