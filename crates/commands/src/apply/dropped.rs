//! Names the labels that a topology file drops, and refuses to drop a link that devices use.

use berth_client::{Client, v1};

use crate::failure::Failure;
use crate::replaced::{SetKind, describe_dropped};
use crate::screen::Screen;
use crate::topology::{LINKS_REMOVED, TopologyObject, all_objects};

pub(super) const USED_LINKS: SetKind = SetKind {
    noun: "linked hub",
    loss: LINKS_REMOVED,
    advice: "the scope has devices there, and one that registers at an unlinked hub is unreachable; keep the hub in `linked_hubs`",
};

/// Returns each stamp that loses labels, with those labels. Call this before the write.
pub(super) async fn labels(
    client: &Client,
    desired: &v1::DesiredTopology,
) -> Result<Vec<(String, String)>, Failure> {
    let mut dropped = Vec::new();
    if desired.stamps.iter().any(|stamp| stamp.labels.is_some()) {
        for stored in all_objects::<v1::Stamp>(client).await? {
            let stamp = desired.stamps.iter().find(|stamp| stamp.name == stored.name);
            let Some(given) = stamp.and_then(|stamp| stamp.labels.clone()) else { continue };
            let [before, after] = v1::Stamp { labels: given.labels, ..Default::default() }.members(&stored);
            dropped.extend(describe_dropped("label", &before, &after).map(|labels| (stored.name, labels)));
        }
    }
    Ok(dropped)
}

pub(super) fn warn_of_labels(dropped: &[(String, String)], dry_run: bool, screen: &mut Screen) {
    let verb = if dry_run { "would lose" } else { "lost" };
    for (stamp, labels) in dropped {
        screen.print_diagnostic(&format!(
            "warning: stamp `{stamp}` {verb} {labels}; the list in the file replaces the stored one"
        ));
    }
}

/// Fails if the file unlinks a hub that has devices of the scope.
pub(super) async fn refuse_used_links(client: &Client, desired: &v1::DesiredTopology) -> Result<(), Failure> {
    if desired.scopes.iter().all(|scope| scope.linked_hubs.is_none()) {
        return Ok(());
    }
    for stored in all_objects::<v1::Scope>(client).await? {
        let scope = desired.scopes.iter().find(|scope| scope.name == stored.name);
        let Some(given) = scope.and_then(|scope| scope.linked_hubs.clone()) else { continue };
        let [before, after] = v1::Scope { linked_hubs: given.hubs, ..Default::default() }.members(&stored);
        let mut used = Vec::new();
        for hub in before.into_iter().filter(|hub| !after.contains(hub)) {
            if has_devices(client, &stored.name, &hub).await? {
                used.push(hub);
            }
        }
        USED_LINKS.check(&format!("scope `{}`", stored.name), [&used, &[]], false)?;
    }
    Ok(())
}

/// A retired device keeps its hub in the directory, but has no identity there.
async fn has_devices(client: &Client, scope: &str, hub: &str) -> Result<bool, Failure> {
    use v1::MappingStatus::{Assigned, Disabled, Enrolling, Failed};
    let filter = v1::DeviceFilter {
        hub: hub.to_owned(),
        scope: scope.to_owned(),
        statuses: [Assigned, Disabled, Enrolling, Failed].map(i32::from).into(),
        ..Default::default()
    };
    let mut pages = client.list(v1::ListRequest { filter: Some(filter), ..Default::default() });
    while let Some(page) = pages.next().await? {
        if !page.devices.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}
