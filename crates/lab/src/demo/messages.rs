//! Sends cloud-to-device messages through a gateway, before and after the device moves.

use std::path::Path;

use berth_amqp::{Address, Message};
use berth_commands::failure::Failure;
use berth_emulator::{Command, MessageEvent};

use super::steps::{Steps, check};
use crate::testbed::azure::{FIELD_HUB_1, FIELD_HUB_2, device_id};
use crate::testbed::{EmulatedAzure, LocalCluster, TIMEOUT, gateway};

/// A field device that no other step uses.
const DEVICE: u32 = 300;

pub(super) async fn run(
    dir: &Path,
    azure: &EmulatedAzure,
    nodes: &LocalCluster,
    steps: &mut Steps<'_>,
) -> Result<(), Failure> {
    steps.begin("Send a message to a device through a gateway, over AMQP");
    let device = device_id(DEVICE);
    azure.command(Command::Connect { hub: FIELD_HUB_1.to_owned(), device: device.clone() }).await?;
    let (gateway, _) = gateway::start(dir, azure, nodes).await?;
    let address = gateway.addresses().amqp.ok_or_else(|| Failure::refused("the gateway has no AMQP port"))?;
    let app = gateway::connect_amqp(&gateway::connect_plain(dir, address)?).await?;
    deliver(&app, azure, &device, FIELD_HUB_1).await?;
    steps.pass_timed()?;

    steps.begin("Move that device in Azure only; the next message follows it");
    azure.move_and_connect(&device).await?;
    deliver(&app, azure, &device, FIELD_HUB_2).await?;
    steps.pass_timed()?;
    drop(app);
    gateway.shutdown().await;
    Ok(())
}

/// Sends a message, and checks that the device received it exactly once, from `hub`.
async fn deliver(
    app: &berth_amqp::Client,
    azure: &EmulatedAzure,
    device: &str,
    hub: &str,
) -> Result<(), Failure> {
    let before = azure.messages().len();
    let sent = app.send(Message::new("open the valve").with_to(&Address::device(device)), TIMEOUT).await;
    sent.map_err(|e| Failure::refused(format!("cannot send a message to {device}: {e}")))?;
    let log = azure.messages();
    let events: Vec<_> =
        log.iter().skip(before).map(|entry| (entry.event, &*entry.hub, &*entry.device)).collect();
    check(events == [(MessageEvent::Queued, hub, device), (MessageEvent::Received, hub, device)], || {
        format!("expected {device} to receive one message from {hub}; the hubs recorded {events:?}")
    })
}
