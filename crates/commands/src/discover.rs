//! `berth discover`: prints the hubs and DPS instances of Azure subscriptions as a topology file.

mod entries;

use std::collections::BTreeSet;
use std::io::Write as _;
use std::time::Duration;

use berth_azure::AzureError;
use berth_azure::id::HostName;
use berth_azure::resources::Service;
use clap::Args;

use crate::azure_args::{AzureArgs, reference};
use crate::failure::{EXIT_DONE, Failure};
use crate::screen::{Format, Screen};

/// The limits of each read. They outlast Resource Manager's throttling.
const READ_TIMEOUT: Duration = Duration::from_secs(180);
const READ_ATTEMPTS: u32 = 6;

/// Flags of `berth discover`.
#[derive(Debug, Args)]
pub struct DiscoverArgs {
    /// ID of an Azure subscription (repeatable)
    #[arg(long, value_name = "ID", required = true, value_delimiter = ',', value_parser = subscription)]
    subscription: Vec<String>,
    /// Tag that names each hub's stamp [default: the hub's resource group]
    #[arg(long, value_name = "TAG", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    stamp_tag: Option<String>,
    /// Credential with which the nodes call DPS [default: managed-identity, for new scopes only]
    #[arg(long, value_name = "REF")]
    dps_credential: Option<String>,
    /// Let a lookup of an unknown device ask DPS, also in existing scopes [default: in new scopes only]
    #[arg(long)]
    read_through: bool,
    /// Read as managed-identity, workload-identity, token-file:PATH or env:NAME [default: the user of `az login`]
    #[arg(long, value_name = "REF")]
    credential: Option<String>,
    #[command(flatten)]
    azure: AzureArgs,
}

fn subscription(text: &str) -> Result<String, &'static str> {
    let is_guid =
        text.replace(|c: char| c.is_ascii_hexdigit(), "0") == "00000000-0000-0000-0000-000000000000";
    is_guid
        .then(|| text.to_ascii_lowercase())
        .ok_or("expected a GUID; `az account list -o table` shows the IDs")
}

pub async fn run(args: DiscoverArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let given = args.credential.as_ref().map(|text| reference("--credential", text)).transpose()?;
    args.dps_credential.as_ref().map(|text| reference("--dps-credential", text)).transpose()?;
    let (client, loader) = args.azure.client()?;
    let client = client.within(READ_TIMEOUT).attempts(READ_ATTEMPTS);
    let given = given.map(|reference| loader.resource_manager(&reference));
    let (mut hubs, mut instances, mut warnings) = (Vec::new(), Vec::new(), BTreeSet::new());
    for id in BTreeSet::from_iter(&args.subscription) {
        let credential = given.clone().unwrap_or_else(|| loader.azure_cli(id));
        let arm = Service::new(client.clone(), HostName::new(args.azure.cloud.arm_host())?, credential);
        let read =
            async { Ok((arm.all(arm.hubs(id).await?).await?, arm.all(arm.dps_instances(id).await?).await?)) };
        let (its_hubs, its_instances) = Box::pin(read).await.map_err(|error| unreadable(id, &error))?;
        if its_hubs.is_empty() && its_instances.is_empty() {
            warnings.insert(format!("subscription {id} has no hub or DPS instance that you may read"));
        }
        hubs.extend(its_hubs);
        instances.extend(its_instances);
    }
    let topology = entries::topology(&args, &hubs, &instances, &mut warnings);
    if screen.format == Format::Table {
        let text = topology.to_toml().map_err(|error| Failure::refused(error.to_string()))?;
        screen.stdout().write_all(text.as_bytes())?;
    } else {
        screen.print_object(&topology)?;
    }
    screen.flush()?;
    warnings.iter().for_each(|warning| screen.print_diagnostic(&format!("warning: {warning}")));
    Ok(EXIT_DONE)
}

fn unreadable(subscription: &str, error: &AzureError) -> Failure {
    let next = match error {
        AzureError::Credential { .. } | AzureError::Unauthorized { .. } => {
            "run `az login`, or use --credential, and check --cloud"
        }
        AzureError::Forbidden { .. } => "ask for the Reader role on the subscription",
        _ if error.is_retryable() => "try again",
        _ => "check --subscription and --cloud",
    };
    Failure::refused(format!("cannot read subscription {subscription}: {error}; {next}"))
}
