//! Tells the operator that DPS does not know the state of a hub or stamp.

use std::time::Duration;

use berth_client::{Client, v1};
use berth_core::HubName;
use berth_io::az;

use super::all_objects;
use crate::failure::Failure;
use crate::screen::Screen;

const LINKS_TIMEOUT: Duration = Duration::from_secs(4);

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
    screen.print_note(
        "  # If DPS has keys turned off, or links a hub by identity, use the portal: `az` can reset both.",
    );
    screen.print_note(
        "  # In a Device Registry namespace, `az` cannot change a link. Use the allocation hook, or each enrollment's hub list.",
    );
}

async fn commands(
    client: &Client,
    place: &v1::set_state_request::Target,
    is_open: bool,
) -> Result<Vec<String>, Failure> {
    let mut hubs = all_objects::<v1::Hub>(client).await?;
    hubs.retain(|hub| match place {
        v1::set_state_request::Target::Hub(name) => hub.name.eq_ignore_ascii_case(name),
        // A hub with a state of its own stays closed when its stamp opens.
        v1::set_state_request::Target::Stamp(name) => {
            hub.stamp.eq_ignore_ascii_case(name) && hub.state.number() == i32::from(v1::AcceptState::Active)
        }
    });
    let mut commands = Vec::new();
    for scope in all_objects::<v1::Scope>(client).await? {
        let Some(dps) = &scope.service_host else { continue };
        let linked = hubs.iter().map(|hub| hub.name.clone()).filter(|hub| scope.linked_hubs.contains(hub));
        let request = v1::GetLinksRequest { hubs: linked.collect(), scope: scope.name };
        if request.hubs.is_empty() {
            continue;
        }
        let mut links =
            client.with_deadline(LINKS_TIMEOUT).links(request.clone()).await.unwrap_or_default().names;
        // The leader may be unable to read the links, and DPS lists none of a Device Registry namespace.
        let listed = Vec::from_iter(links.iter().flat_map(|link| HubName::parse(link)));
        let mut unlisted = Vec::from_iter(request.hubs.iter().flat_map(|hub| HubName::parse(hub)));
        unlisted.retain(|hub| !listed.iter().any(|link| link.same_hub(hub)));
        if !unlisted.is_empty() {
            commands.push(format!(
                "# If DPS spells a link differently, this lists its names: {}",
                az::list_links(dps)
            ));
            links.extend(unlisted.iter().map(|hub| hub.for_devices().to_string()));
        }
        commands.extend(links.iter().map(|link| az::set_allocation(dps, link, is_open)));
    }
    Ok(commands)
}
