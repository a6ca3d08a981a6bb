//! Names what a command drops when it replaces a set, such as the labels of a device.

use std::collections::BTreeMap;

use berth_client::Error;
use berth_core::secret::redact;
use berth_core::{LABELS_MAX, counted};

use crate::failure::Failure;
use crate::screen::Screen;

pub(crate) type Labels = BTreeMap<String, String>;

/// A kind of set. Each member is a name, or `KEY=VALUE`. A key with a new value is not dropped.
pub struct SetKind {
    pub noun: &'static str,
    /// How to keep the members.
    pub advice: &'static str,
}

pub(crate) const LABELS: SetKind =
    SetKind { noun: "label", advice: "--label replaces all labels unless you add --keep-labels" };

impl SetKind {
    /// Warns if `after` lacks members of `before`.
    pub fn warn_dropped(
        &self,
        owner: &str,
        before: &[String],
        after: &[String],
        dry_run: bool,
        screen: &mut Screen,
    ) {
        let dropped = before.iter().filter(|old| !after.iter().any(|new| key(new) == key(old)));
        let dropped = Vec::from_iter(dropped.map(|member| quote(member)));
        if dropped.is_empty() {
            return;
        }
        let verb = if dry_run { "would lose" } else { "lost" };
        let count = counted(dropped.len() as u64, self.noun);
        let members = dropped.join(", ");
        screen.print_diagnostic(&format!("warning: {owner} {verb} {count}: {members}; {}", self.advice));
    }

    /// Warns that the old members are unknown. The write does not depend on that read.
    pub(crate) fn warn_unread(&self, owner: &str, error: &Error, screen: &mut Screen) {
        let Self { noun, advice } = self;
        screen.print_diagnostic(&format!(
            "warning: cannot check whether {owner} loses a {noun} ({error}); {advice}"
        ));
    }
}

fn key(member: &str) -> &str {
    member.split_once('=').map_or(member, |(key, _)| key)
}

fn quote(member: &str) -> String {
    match member.split_once('=') {
        Some((key, value)) => format!("`{}={}`", redact(key), redact(value)),
        None => format!("`{}`", redact(member)),
    }
}

pub(crate) fn label_members(labels: &Labels) -> Vec<String> {
    labels.iter().map(|(key, value)| format!("{key}={value}")).collect()
}

/// Adds labels to the stored ones. Fails if they do not fit.
pub(crate) fn merge_labels(owner: &str, mut stored: Labels, added: Labels) -> Result<Labels, Failure> {
    stored.extend(added);
    let count = stored.len();
    if count > LABELS_MAX {
        return Err(Failure::refused(format!(
            "{owner} would have {count} labels, but at most {LABELS_MAX} are allowed; nothing was changed. \
             Omit --keep-labels, and list the labels that it needs"
        )));
    }
    Ok(stored)
}
