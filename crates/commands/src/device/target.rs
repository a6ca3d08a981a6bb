//! Chooses the hub for `berth device move` and `berth device assign`.

use std::cmp::Reverse;

use berth_client::{Client, v1};
use berth_json::migration::Place;
use berth_ops::read;

use crate::failure::{EXIT_UNAVAILABLE, Failure};
use crate::migrate::resolve_place;
use crate::screen::Screen;

/// Replaces a stamp in `assignment.hub` with one of its hubs.
pub(super) async fn resolve(
    client: &Client,
    assignment: &mut v1::DeviceAssignment,
    screen: &mut Screen,
) -> Result<(), Failure> {
    let name = &assignment.hub;
    // A name with a dot means a hub unless it has a prefix. That saves two calls.
    if name.is_empty() || name.contains('.') && !name.contains(':') {
        return Ok(());
    }
    assignment.hub = match resolve_place(client, name).await {
        Ok(Place::Hub(hub)) => hub,
        Ok(Place::Stamp(stamp)) => {
            let hub = choose(client, &stamp, assignment).await?;
            screen.print_note(&format!("Using hub {hub} of stamp {stamp}."));
            screen.attach("hub", hub.as_str().into());
            hub
        }
        Err(failure) if failure.code == EXIT_UNAVAILABLE => return Err(failure),
        // The write reports what is wrong with the name.
        Err(_) => return Ok(()),
    };
    Ok(())
}

/// Ranks the hubs as a migration does. A device that is already in the stamp keeps its hub, so a retry sends the
/// same request.
async fn choose(client: &Client, stamp: &str, assignment: &v1::DeviceAssignment) -> Result<String, Failure> {
    let current = match super::read(client, &assignment.device_id).await {
        Err(error) if error.is_not_found() => v1::Mapping::default(),
        result => result?,
    };
    if current.stamp == stamp {
        return Ok(current.hub);
    }
    let name = if assignment.scope.is_empty() { current.scope } else { assignment.scope.clone() };
    let scope = match name.is_empty() {
        true => v1::Scope::default(),
        false => client
            .get_scope(v1::GetScopeRequest { name, ..Default::default() })
            .await?
            .scope
            .unwrap_or_default(),
    };
    let request = v1::GetCapacityRequest { stamp: stamp.to_owned(), ..Default::default() };
    let hubs = read::capacity(client, request).await?.hubs;
    let open =
        hubs.into_iter().filter(|hub| hub.state() == v1::AcceptState::Active && hub.headroom != Some(0));
    let best = open.min_by_key(|hub| {
        let is_unlinked = !scope.linked_hubs.contains(&hub.name);
        (is_unlinked, Reverse(hub.headroom.unwrap_or(u64::MAX)), hub.devices + hub.reserved)
    });
    best.map(|hub| hub.name).ok_or_else(|| {
        Failure::refused(format!(
            "stamp `{stamp}` has no active hub with free capacity; `berth capacity --stamp {stamp}` lists its hubs"
        ))
    })
}
