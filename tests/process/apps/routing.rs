//! Routing endpoints in topology files, hub output and lookups.

use std::fs;

use berth_client::{Client, Options, v1};
use berth_tests::process::{Cluster, ClusterOptions, WAIT_TIMEOUT, files_below};
use serde_json::json;

use crate::common::binary;

pub const URL: &str = "sb://ns.example/telemetry";

/// Writes a topology file that gives the hub `a.example` these fields. Returns the command that applies it.
pub fn apply_command(cluster: &Cluster, fields: &str) -> String {
    let file = cluster.path("topology.toml");
    let hub = |name| format!("[[hubs]]\nname = '{name}.example'\nstamp = 'routed'\n");
    fs::write(&file, format!("[[stamps]]\nname = 'routed'\n{}{}{fields}", hub("b"), hub("a"))).unwrap();
    format!("apply -f {}", file.display())
}

pub fn routing_field(url: &str) -> String {
    format!("routing = {{ telemetry = '{url}' }}")
}

async fn start() -> (Cluster, Client) {
    let cluster = Cluster::start(binary(), 1, ClusterOptions::default());
    cluster.wait_all_ready().await;
    cluster.cli(0).ok(&apply_command(&cluster, &routing_field(URL)));
    cluster.cli(0).ok("device assign d1 --hub a.example");
    let options = Options { deadline: WAIT_TIMEOUT, ..Options::default() };
    let client = Client::connect(&[cluster.endpoints()[0].to_string()], options).unwrap();
    (cluster, client)
}

async fn set_endpoints(client: &Client, endpoints: berth_core::Routing) -> Result<(), berth_client::Error> {
    let name = "a.example".to_owned();
    let hubs = vec![v1::DesiredHub { name: name.clone(), ..Default::default() }];
    let desired = Some(v1::DesiredTopology { hubs, ..Default::default() });
    let routing = [(name, v1::Routing { endpoints })].into();
    client.apply_with_routing(v1::ApplyRequest { desired, ..Default::default() }, routing).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoints_stay_until_replaced() {
    let (mut cluster, client) = start().await;
    let (cli, expected) = (cluster.cli(0), json!({ "telemetry": URL }));
    cli.ok("device assign d2 --hub b.example");
    assert!(cli.ok("lookup d1 --routing").contains(URL) && cli.ok("hub list").contains(URL));
    assert_eq!(cli.json("lookup d1").get("routing"), None);
    let batch = cli.json("lookup d2 d1 --routing");
    assert_eq!((&batch[0]["routing"], &batch[1]["routing"]), (&json!({}), &expected));
    assert_eq!(cli.run("lookup absent --routing").code, Some(3));

    // These commands use the same calls as an old client.
    cli.ok(&format!("{} --prune", apply_command(&cluster, "units = 2")));
    assert_eq!(cli.json("hub update a.example --units 3")["hub"]["routing"], expected);

    for name in ["export.toml", "export.yaml", "export.json"] {
        let file = cluster.path(name).display().to_string();
        cli.ok(&format!("export --topology --out {file}"));
        cli.ok(&apply_command(&cluster, "routing = {}"));
        assert_eq!(cli.json("lookup d1 --routing")["routing"], json!({}));
        cli.ok(&format!("apply -f {file}"));
        assert_eq!(cli.json("hub get a.example")["routing"], expected, "{name}");
    }

    let largest: berth_core::Routing = (0..8).map(|n| (format!("{n:064}"), format!("{URL:a<256}"))).collect();
    set_endpoints(&client, largest.clone()).await.unwrap();
    cluster.stop(0);
    cluster.spawn(0);
    cluster.wait_all_ready().await;
    assert_eq!(cli.json("lookup d1 --routing")["routing"], json!(largest));
}

#[tokio::test(flavor = "multi_thread")]
async fn key_is_refused_and_never_recorded() {
    const KEY: &str = "c2VjcmV0LWtleQ";
    let (mut cluster, client) = start().await;
    let secret = format!("Endpoint={URL};SharedAccessKey={KEY}=");
    let mut outputs = Vec::new();
    for fields in [routing_field(&secret), format!("routing = '{secret}'"), format!("units = '{secret}'")] {
        outputs.push(cluster.cli(0).fail(&apply_command(&cluster, &fields)));
    }
    assert!(outputs[0].contains("line 9: routing endpoint `telemetry` may carry a key"), "{outputs:?}");
    for endpoint in [("telemetry".to_owned(), secret.clone()), (secret, URL.to_owned())] {
        outputs.push(format!("{:?}", set_endpoints(&client, [endpoint].into()).await.unwrap_err()));
    }
    assert_eq!(cluster.cli(0).json("lookup d1 --routing")["routing"], json!({ "telemetry": URL }));
    cluster.stop(0);
    assert!(cluster.log(0).contains(URL), "the accepted endpoint has no audit line");
    outputs.push(cluster.log(0));
    for file in files_below(&cluster.nodes()[0].data_dir) {
        outputs.push(String::from_utf8_lossy(&fs::read(file).unwrap()).into_owned());
    }
    assert_eq!(outputs.iter().position(|output| output.contains(KEY)), None);
}
