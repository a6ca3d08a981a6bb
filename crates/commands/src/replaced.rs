//! Refuses or names what a command drops when it replaces a set, such as the labels of a device.

use std::collections::BTreeMap;

use berth_core::secret::redact;
use berth_core::{LABELS_MAX, counted};

use crate::failure::Failure;

pub(crate) type Labels = BTreeMap<String, String>;

/// A kind of set. Each member is a name, or `KEY=VALUE`. A key with a new value is not dropped.
pub struct SetKind {
    pub noun: &'static str,
    /// The value of `--accept` that lets a command drop members.
    pub loss: &'static str,
    /// How to keep the members.
    pub advice: &'static str,
}

pub(crate) const LABELS: SetKind = SetKind {
    noun: "label",
    loss: "LABELS_REMOVED",
    advice: "--label replaces all labels unless you add --keep-labels",
};

impl SetKind {
    /// Parses the value of `--accept`.
    pub fn parse_loss(&self, text: &str) -> Result<String, String> {
        find_kind(text, &[self.loss]).map(|_| self.loss.to_owned())
    }

    /// Fails if `after` lacks members of `before`, unless the caller has accepted that. Call this before the write.
    pub fn check(
        &self,
        owner: &str,
        [before, after]: [&[String]; 2],
        is_accepted: bool,
    ) -> Result<(), Failure> {
        let Self { noun, loss, advice } = self;
        match describe_dropped(noun, before, after) {
            Some(dropped) if !is_accepted => Err(Failure::refused(format!(
                "{owner} would lose {dropped}, so nothing has changed; {advice}; if you intend that, add --accept {loss}"
            ))),
            _ => Ok(()),
        }
    }
}

/// Counts and lists the members of `before` that `after` lacks, if there are any.
pub(crate) fn describe_dropped(noun: &str, before: &[String], after: &[String]) -> Option<String> {
    let dropped = before.iter().filter(|old| !after.iter().any(|new| key(new) == key(old)));
    let dropped = Vec::from_iter(dropped.map(|member| quote(member)));
    (!dropped.is_empty()).then(|| format!("{}: {}", counted(dropped.len() as u64, noun), dropped.join(", ")))
}

/// Returns the position of a value of `--accept`. As for a move, it can have either case, and hyphens for underscores.
pub fn find_kind(text: &str, kinds: &[&str]) -> Result<usize, String> {
    let name = text.trim().replace('-', "_");
    let found = kinds.iter().position(|kind| kind.eq_ignore_ascii_case(&name));
    found.ok_or_else(|| format!("`{text:.64}` is not a loss of this command; use {}", kinds.join(", ")))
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
