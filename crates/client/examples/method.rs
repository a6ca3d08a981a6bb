//! Invokes a direct method at a device's hub: `cargo run -p berth-client --example method -- ID METHOD`.
//! `HUB_KEYS` names a directory of connection strings, with one file per hub host name.
#![allow(clippy::print_stdout, reason = "the example prints its result")]

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use berth_azure::id::{DeviceId, HostName};
use berth_azure::{AzureError, Credential, Endpoints, KeySource, System, Transport, hub};
use berth_client::v1::OperationKind;
use berth_client::{Call, Client, Options, Resolved, Resolver, ResolverOptions};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let (Some(id), Some(method)) = (args.next(), args.next()) else {
        return Err("usage: method ID METHOD".into());
    };
    let keys = PathBuf::from(std::env::var_os("HUB_KEYS").ok_or("HUB_KEYS is not set")?);
    let azure = berth_azure::Client::new(Transport::new(Endpoints::public())?, Arc::new(System::new()));
    let client = Client::connect(&["127.0.0.1:7400"], Options::default())?;
    let resolver = Resolver::new(client, ResolverOptions::default())?;

    let device = DeviceId::new(&id)?;
    let method_call = hub::MethodCall::new(&method);
    let invoke = async |at: Resolved| {
        let invalid = |problem: String| AzureError::Invalid { operation: "find a hub", problem };
        let host = HostName::new(&at.hub).map_err(|error| invalid(error.to_string()))?;
        let credential = Credential::connection_string(KeySource::File(keys.join(&at.hub)));
        let credential = credential.map_err(|error| invalid(error.to_string()))?;
        hub::Service::new(azure.clone(), host, credential).invoke(&device, &method_call).await
    };
    // The resolver follows the device if it moves. The method never runs twice.
    let call = Call { deadline: Duration::from_secs(60), kind: OperationKind::Method, ..Call::default() };
    let response = resolver.with_device(&id, call, invoke).await?;
    println!("{response:?}");
    Ok(())
}
