//! The host that the gateway and the server call, for each way to name a hub.

use berth_client::v1;
use berth_reconcile::{AzureApi as _, HttpAzureApi};
use berth_server::config::AzureConfig;
use berth_sim::{apply, simulated};

use super::*;
use crate::bed::emulator;

#[apply(simulated!)]
async fn every_mix_of_host_names_reaches_the_hub() {
    // Each hub has its own mix of names in the topology, the credential's key and the connection string.
    let forms = ["", "device.", "Service."];
    let cases: Vec<[String; 3]> = (0..81)
        .map(|n| {
            [n, n / 3, n / 9]
                .map(|form| format!("h{n}.{}azure-devices.{}", forms[form % 3], ["net", "us", "cn"][n / 27]))
        })
        .collect();
    let bed = AzureBed::start(emulator().edit(|config| {
        config.switches.distrust_national_classic_hosts = true;
        let template = config.hubs[0].clone();
        let hub =
            |case: &[String; 3]| berth_emulator::HubConfig { host: case[0].clone(), ..template.clone() };
        config.hubs.extend(cases.iter().map(hub));
    }))
    .await;
    let mut settings = settings(&bed);
    let mut server = AzureConfig {
        all_at: Some(bed.azure.https_address().to_string().parse().unwrap()),
        authority_file: settings.azure.authority_file.clone(),
        ..AzureConfig::default()
    };
    let mut desired = v1::DesiredTopology::default();
    for [name, key, host] in &cases {
        let path = bed.dir.path().join(key);
        std::fs::write(
            &path,
            format!("HostName={host};SharedAccessKeyName=iothubowner;SharedAccessKey={KEY}"),
        )
        .unwrap();
        settings
            .azure
            .hub_credentials
            .as_mut()
            .unwrap()
            .insert(key.clone(), format!("file:{}", path.display()));
        server
            .hub_credentials
            .listed
            .insert(key.parse().unwrap(), berth_azure::CredentialRef::Stored(KeySource::File(path)));
        desired.hubs.push(v1::DesiredHub {
            name: name.clone(),
            stamp: Some("s".to_owned()),
            ..Default::default()
        });
    }
    bed.client.apply(v1::ApplyRequest { desired: Some(desired), ..Default::default() }).await.unwrap();
    let gateway = Gateway::start(Config::from_settings(settings).unwrap()).await.unwrap();
    gateway.ready().await;
    let (app, azure_api) = (app(&bed, &gateway, "owner", KEY), HttpAzureApi::new(&server).unwrap());
    let client = berth_azure::Client::new(
        Transport::new(server.endpoints().unwrap()).unwrap(),
        Arc::new(System::new()),
    );
    for case @ [name, key, host] in &cases {
        let prefix = format!("{key};pump=");
        let id = format!("{prefix}000000");
        bed.assign_in("", &prefix, key, 1).await;
        let credential = Credential::connection_string(KeySource::File(bed.dir.path().join(key))).unwrap();
        let direct = hub::Service::new(client.clone(), key.parse().unwrap(), credential);
        let is_public_classic = !host.contains("ice.azure") && host.ends_with(".net");
        assert_eq!(direct.host().as_str().contains(".service."), !is_public_classic, "{case:?}");
        direct.put_identity(&hub::Identity::new(device(&id)), &berth_azure::IfMatch::Absent).await.unwrap();
        app.identity(&device(&id)).await.unwrap_or_else(|error| panic!("{case:?}: {error}"));
        let seen = azure_api.read_identity(&name.parse().unwrap(), &device(&id)).await;
        assert!(seen.unwrap().is_some_and(|identity| identity.is_enabled()), "{case:?}");
    }
    gateway.shutdown().await;
    bed.stop().await;
}
