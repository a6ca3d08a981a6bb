//! Names the labels and links that a topology file drops.

use berth_client::v1;

use crate::replaced::SetKind;
use crate::screen::Screen;

pub(super) fn warn(changes: &[v1::TopologyChange], dry_run: bool, screen: &mut Screen) {
    for change in changes.iter().filter(|change| change.kind() == v1::ChangeKind::Update) {
        for field in &change.fields {
            let (kind, noun) = match field.field.as_str() {
                "labels" => ("stamp", "label"),
                "linked_hubs" => ("scope", "linked hub"),
                _ => continue,
            };
            let set = SetKind { noun, advice: "the list in the file replaces the stored one" };
            let owner = format!("{kind} `{}`", change.name);
            set.warn_dropped(&owner, &members(&field.before), &members(&field.after), dry_run, screen);
        }
    }
}

/// Splits a list at the commas outside quotes.
fn members(list: &str) -> Vec<String> {
    let mut is_quoted = false;
    let mut is_escaped = false;
    let members = list.split(|character| {
        if character == '"' && !is_escaped {
            is_quoted = !is_quoted;
        }
        is_escaped = character == '\\' && !is_escaped;
        character == ',' && !is_quoted
    });
    members.filter(|member| !member.is_empty()).map(str::to_owned).collect()
}
