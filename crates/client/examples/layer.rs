//! Wraps a hub client in a tower layer, so that callers address devices instead of hubs.
#![allow(clippy::print_stdout, reason = "the example prints its result")]

use berth_client::v1::OperationKind;
use berth_client::{
    AtHub, Call, Client, ForDevice, HubFailure, HubFailureKind, Options, Resolver, ResolverOptions,
    WithDeviceLayer,
};
use tower::{ServiceBuilder, ServiceExt, service_fn};

/// An HTTP error response from a hub.
#[derive(Debug, thiserror::Error)]
#[error("HTTP {status}, code {code}")]
struct HttpError {
    status: u16,
    code: u32,
}

impl HubFailure for HttpError {
    fn seen(&self) -> HubFailureKind {
        match (self.status, self.code) {
            (_, 404_001) => HubFailureKind::NotFound,
            (_, 404_103) => HubFailureKind::Offline,
            (429, _) => HubFailureKind::Throttled { retry_after: None },
            (500.., _) => HubFailureKind::Unknown,
            _ => HubFailureKind::Final,
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::connect(&["127.0.0.1:7400"], Options::default())?;
    let resolver = Resolver::new(client, ResolverOptions::default())?;
    // A real client would send the request to the hub here.
    let hubs = service_fn(async |routed: AtHub<&'static str>| {
        Ok::<_, HttpError>(format!("{} at https://{}", routed.request, routed.at.hub))
    });
    let devices = ServiceBuilder::new().layer(WithDeviceLayer::new(resolver)).service(hubs);
    let request = ForDevice {
        device_id: "meter-000001".to_owned(),
        call: Call { kind: OperationKind::Read, ..Call::default() },
        request: "GET /twins/meter-000001",
    };
    println!("{}", devices.oneshot(request).await?);
    Ok(())
}
