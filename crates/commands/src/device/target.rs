//! Chooses and checks the hub for `berth device move` and `berth device assign`.

use std::cmp::Reverse;

use berth_client::{Client, v1};
use berth_io::shell;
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

/// Returns true if the device will be in a scope that Berth reads. In any other, only an operator records a change.
pub(super) async fn has_dps(
    client: &Client,
    assignment: &v1::DeviceAssignment,
    current: &v1::Mapping,
) -> Result<bool, Failure> {
    let name = if assignment.scope.is_empty() { current.scope.clone() } else { assignment.scope.clone() };
    if name.is_empty() {
        return Ok(false);
    }
    let scope = client.get_scope(v1::GetScopeRequest { name, ..Default::default() }).await?.scope;
    Ok(scope.is_some_and(|scope| !scope.service_host.is_empty()))
}

/// Refuses to change the hub of a device whose scope Berth reads. Lookups would name a hub that lacks the device.
pub(super) async fn refuse_in_scope(
    client: &Client,
    assignment: &v1::DeviceAssignment,
    current: &v1::Mapping,
) -> Result<(), Failure> {
    let changes_hub = !current.hub.is_empty() && !assignment.hub.is_empty() && assignment.hub != current.hub;
    if !changes_hub || !has_dps(client, assignment, current).await? {
        return Ok(());
    }
    // Only the node knows all names of a hub.
    let request =
        v1::AssignRequest { validate_only: true, assignment: Some(assignment.clone()), ..Default::default() };
    let Some(v1::MappingOnlyMove { from, to, .. }) = client.assign(request).await?.mapping_only else {
        return Ok(());
    };
    let id = &assignment.device_id;
    Err(Failure::refused(format!(
        "`{id}` has a scope, and DPS would keep it at {from}, so nothing has changed; to move it, run `berth migrate \
         create --to {to} --automatic {}`; if it is already at {to}, add --mapping-only",
        shell::operand(id)
    )))
}

/// Ranks the hubs as a migration does. A device that is already in the stamp keeps its hub, so a retry sends the
/// same request.
async fn choose(client: &Client, stamp: &str, assignment: &v1::DeviceAssignment) -> Result<String, Failure> {
    let current = super::read_if_known(client, &assignment.device_id).await?;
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
