//! Tells the operator that DPS does not know the state of a hub or stamp.

use berth_client::{Client, v1};
use berth_json::azure_advice::allocation_command;

use super::all_pages;
use crate::failure::Failure;
use crate::options::ReadArgs;
use crate::screen::Screen;

/// Prints the commands that make DPS follow a new state. They are only advice, so a failed read prints nothing.
pub(super) async fn advise(
    client: &Client,
    place: &v1::set_state_request::Target,
    state: v1::AcceptState,
    screen: &mut Screen,
) {
    let is_open = state == v1::AcceptState::Active;
    let commands = commands(client, place, is_open).await.unwrap_or_default();
    if commands.is_empty() {
        return;
    }
    screen.print_diagnostic(if is_open {
        "if you stopped the allocation in DPS, start it again:"
    } else {
        "warning: DPS is unchanged and may still assign devices there, unless they use the allocation hook. To stop that:"
    });
    commands.iter().for_each(|command| screen.print_note(&format!("  {command}")));
}

async fn commands(
    client: &Client,
    place: &v1::set_state_request::Target,
    is_open: bool,
) -> Result<Vec<String>, Failure> {
    let all = &ReadArgs { consistency: v1::Consistency::default() }.into();
    let mut hubs = all_pages::<v1::Hub>(client, all).await?;
    hubs.retain(|hub| match place {
        v1::set_state_request::Target::Hub(name) => hub.name.eq_ignore_ascii_case(name),
        // A hub with a state of its own stays closed when its stamp opens.
        v1::set_state_request::Target::Stamp(name) => {
            hub.stamp.eq_ignore_ascii_case(name) && hub.state.number() == i32::from(v1::AcceptState::Active)
        }
    });
    let mut commands = Vec::new();
    for scope in all_pages::<v1::Scope>(client, all).await? {
        let Some(dps) = &scope.service_host else { continue };
        let linked = hubs.iter().filter(|hub| scope.linked_hubs.contains(&hub.name));
        commands.extend(linked.map(|hub| allocation_command(dps, &hub.name, is_open)));
    }
    Ok(commands)
}
