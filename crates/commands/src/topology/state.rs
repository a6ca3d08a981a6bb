//! The `cordon`, `uncordon`, `drain` and `offline` subcommands of stamps and hubs.

use berth_client::{Client, v1};
use berth_json::topology::StateChange;
use clap::{Args, Subcommand};

use super::{TopologyObject, allocation};
use crate::device::WriteArgs;
use crate::failure::Failure;
use crate::present;
use crate::screen::Screen;

#[derive(Debug, Subcommand)]
pub enum StateCommand {
    /// Stop accepting new devices; existing devices stay
    Cordon(StateArgs),
    /// Accept new devices again
    Uncordon(StateArgs),
    /// Mark as draining and stop accepting new devices; does not move devices
    Drain(StateArgs),
    /// Mark as unreachable and stop accepting new devices
    Offline(StateArgs),
}

#[derive(Debug, Args)]
pub struct StateArgs {
    /// Name of the hub or stamp
    name: String,
    #[command(flatten)]
    write: WriteArgs,
}

/// Sets the state. `target` wraps the name as a stamp or a hub.
pub(super) async fn set<K: TopologyObject>(
    client: &Client,
    command: StateCommand,
    target: impl FnOnce(String) -> v1::set_state_request::Target,
    screen: &mut Screen,
) -> Result<(), Failure> {
    let (args, state) = match command {
        StateCommand::Cordon(args) => (args, v1::AcceptState::Cordoned),
        StateCommand::Uncordon(args) => (args, v1::AcceptState::Active),
        StateCommand::Drain(args) => (args, v1::AcceptState::Draining),
        StateCommand::Offline(args) => (args, v1::AcceptState::Offline),
    };
    let place = target(args.name.clone());
    let request = v1::SetStateRequest {
        request_id: args.write.request_id,
        reason: args.write.reason,
        validate_only: args.write.dry_run,
        target: Some(place.clone()),
        state: state.into(),
    };
    let response = client.set_state(request).await?;
    let shown = present::accept_state(response.state);
    let adverb = if response.changed { "now" } else { "already" };
    let text = format!("{} {}: {adverb} {shown}", K::NOUN, args.name);
    screen.print_result(&text, &StateChange::new(&args.name, args.write.dry_run, &response))?;
    screen.flush()?;
    allocation::advise(client, &place, state, screen).await;
    Ok(())
}
