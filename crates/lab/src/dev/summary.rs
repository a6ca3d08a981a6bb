//! Tells a person or a test how to reach the services of `berth dev`.

use std::io::Write;
use std::path::Path;

use berth_azure::{Secret, SharedKey};
use berth_commands::failure::Failure;
use berth_commands::screen::{Format, Screen};
use berth_io::shell;
use serde_json::{Value, json};

use super::DevArgs;
use super::addresses::Addresses;
use super::fleet::{DPS, GROUP, HUBS, SCOPE, TOKEN, device_id};
use super::nodes::Nodes;
use crate::testbed::azure::{KEY, authority_file};
use crate::testbed::gateway::POLICY;

/// The year 2100. With a fixed expiry, the gateway's token is the same in every run.
const TOKEN_EXPIRY: u64 = 4_102_444_800;

pub(super) fn print(
    dir: &Path,
    args: &DevArgs,
    addresses: &Addresses,
    nodes: &Nodes,
    screen: &mut Screen,
) -> Result<(), Failure> {
    let key = SharedKey::decode(&Secret::new(KEY.to_owned()))
        .map_err(|error| Failure::refused(error.to_string()))?;
    let signature = key.sas_token("localhost", POLICY, TOKEN_EXPIRY);
    if screen.format == Format::Table {
        // `print_text` would add the flags of the user's own cluster to the commands.
        writeln!(screen.stdout(), "{}", text(dir, args, addresses, signature.expose()))?;
    } else {
        screen.format = Format::Jsonl;
        screen.print_object(&document(dir, args, addresses, nodes, signature.expose()))?;
    }
    Ok(screen.flush()?)
}

fn console(addresses: &Addresses) -> String {
    format!("http://{}/console/", addresses.nodes[0].client)
}

/// The variables with which Azure's SDKs reach the emulated hubs. Programs disagree on the case of the proxy's names.
fn sdk_environment(dir: &Path, addresses: &Addresses) -> [(&'static str, String); 7] {
    let proxy = format!("http://{}", addresses.emulator_http);
    let loopback = "localhost,127.0.0.1,::1";
    let authority = authority_file(dir).display().to_string();
    let connections =
        HUBS.map(|hub| format!("HostName={hub};SharedAccessKeyName=iothubowner;SharedAccessKey={KEY}"));
    [
        ("HTTPS_PROXY", proxy.clone()),
        ("https_proxy", proxy),
        ("NO_PROXY", loopback.to_owned()),
        ("no_proxy", loopback.to_owned()),
        ("SSL_CERT_FILE", authority.clone()),
        ("REQUESTS_CA_BUNDLE", authority),
        ("IOTHUB_CONNECTION_STRINGS", connections.join(" ")),
    ]
}

fn text(dir: &Path, args: &DevArgs, addresses: &Addresses, signature: &str) -> String {
    let Addresses { agent, gateway, gateway_amqp, emulator_http, emulator_https, .. } = addresses;
    let [source, target] = HUBS;
    let endpoints = addresses.endpoints().join(",");
    let console = console(addresses);
    let variables =
        sdk_environment(dir, addresses).map(|(name, value)| format!("{name}={}", shell::operand(&value)));
    let variables = Vec::from_iter(variables.chunks(2).map(|line| line.join(" "))).join(" \\\n    ");
    let dir = dir.display();
    let first = device_id(0);
    let last = device_id(args.devices - 1);
    let twin = format!("twins/{first}?api-version=2021-04-12");
    let mut commands = Vec::new();
    if args.random_ports || args.nodes > 1 || std::env::var_os("BERTH_ENDPOINTS").is_some() {
        commands.push(format!(
            "export BERTH_ENDPOINTS={endpoints} BERTH_EMULATOR_CONTROL={emulator_http} BERTH_AGENT={agent}"
        ));
    }
    commands.push(format!("berth lookup {first}"));
    if args.group {
        commands.push(format!("berth emulator point-group {DPS} {GROUP} {target}"));
        commands.push("berth migrate run --from prod-1 --to prod-2 --nudge reprovision".to_owned());
    } else {
        commands.push(format!("berth migrate run {first} --to prod-2 --nudge reprovision"));
        commands.push(format!("berth history {first}"));
    }
    let commands = commands.join("\n  ");
    format!(
        "Berth is ready.

  Nodes     {endpoints} (gRPC and HTTP)
  Console   {console}
  Agent     {agent}
  Gateway   {gateway} (HTTP), {gateway_amqp} (AMQP)
  Emulator  {emulator_http} (HTTP), {emulator_https} (HTTPS)
  Hubs      {source}, {target}
  Devices   {first} to {last}, connected to the first hub
  Logs      {dir}

An app reaches an emulated hub by its Host header, or any hub through the gateway:

  curl -H 'Host: {source}' -H 'Authorization: Bearer {TOKEN}' 'http://{emulator_http}/{twin}'
  curl -H 'Authorization: {signature}' 'http://{gateway}/{twin}'

An app with Azure's SDK needs these settings. Do not export them, because they block other HTTPS hosts:

  env {variables} \\
    YOUR_APP

Try these commands in another terminal:

  {commands}

Press Ctrl-C to stop. Nothing is kept."
    )
}

fn document(dir: &Path, args: &DevArgs, addresses: &Addresses, nodes: &Nodes, signature: &str) -> Value {
    let nodes = nodes.0.iter().map(|node| {
        json!({
            "name": node.addresses.name,
            "endpoint": node.addresses.client,
            "http": node.addresses.http,
            "pid": node.child.id(),
            "pid_file": node.pid_file.to_string_lossy(),
            "log_file": node.log_file.to_string_lossy(),
        })
    });
    json!({
        "endpoints": addresses.endpoints(),
        "nodes": Vec::from_iter(nodes),
        "console": console(addresses),
        "agent": addresses.agent,
        "gateway": { "http": addresses.gateway, "amqp": addresses.gateway_amqp, "authorization": signature },
        "emulator": {
            "http": addresses.emulator_http,
            "https": addresses.emulator_https,
            "ca_file": authority_file(dir).to_string_lossy(),
            "authorization": format!("Bearer {TOKEN}"),
        },
        "sdk_environment": Value::from_iter(sdk_environment(dir, addresses)),
        "hubs": HUBS,
        "dps": DPS,
        "scope": SCOPE,
        "group": args.group.then_some(GROUP),
        "devices": args.devices,
    })
}
