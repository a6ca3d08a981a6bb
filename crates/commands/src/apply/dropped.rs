//! Names the labels and links that a topology file drops.

use berth_client::{Client, v1};

use crate::failure::Failure;
use crate::replaced::describe_dropped;
use crate::screen::Screen;
use crate::topology::{TopologyObject, all_objects};

const ADVICE: &str = "the list in the file replaces the stored one";

/// A stored list, and what the file leaves of it.
pub(super) struct Replacement {
    owner: String,
    noun: &'static str,
    members: [Vec<String>; 2],
}

/// Reads the lists that the file replaces. Call this before the write.
pub(super) async fn read(
    client: &Client,
    desired: &v1::DesiredTopology,
) -> Result<Vec<Replacement>, Failure> {
    let mut replacements = Vec::new();
    if desired.stamps.iter().any(|stamp| stamp.labels.is_some()) {
        for stored in all_objects::<v1::Stamp>(client).await? {
            let stamp = desired.stamps.iter().find(|stamp| stamp.name == stored.name);
            let Some(given) = stamp.and_then(|stamp| stamp.labels.clone()) else { continue };
            let members = v1::Stamp { labels: given.labels, ..Default::default() }.members(&stored);
            replacements.push(Replacement {
                owner: format!("stamp `{}`", stored.name),
                noun: "label",
                members,
            });
        }
    }
    if desired.scopes.iter().any(|scope| scope.linked_hubs.is_some()) {
        for stored in all_objects::<v1::Scope>(client).await? {
            let scope = desired.scopes.iter().find(|scope| scope.name == stored.name);
            let Some(given) = scope.and_then(|scope| scope.linked_hubs.clone()) else { continue };
            let members = v1::Scope { linked_hubs: given.hubs, ..Default::default() }.members(&stored);
            replacements.push(Replacement {
                owner: format!("scope `{}`", stored.name),
                noun: "linked hub",
                members,
            });
        }
    }
    Ok(replacements)
}

/// The write does not depend on the read, so a failed read is only a warning.
pub(super) fn warn(read: Result<Vec<Replacement>, Failure>, dry_run: bool, screen: &mut Screen) {
    if let Err(Failure { message, .. }) = &read {
        screen.print_diagnostic(&format!(
            "warning: cannot check whether the file drops a label or a link ({message}); {ADVICE}"
        ));
    }
    for Replacement { owner, noun, members: [before, after] } in read.unwrap_or_default() {
        if let Some(dropped) = describe_dropped(noun, &before, &after) {
            let verb = if dry_run { "would lose" } else { "lost" };
            screen.print_diagnostic(&format!("warning: {owner} {verb} {dropped}; {ADVICE}"));
        }
    }
}
