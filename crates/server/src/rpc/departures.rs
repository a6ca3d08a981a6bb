//! Finds the devices that a write takes out of their migrations.
//!
//! The replicated outcome does not list them, so the handler decides the command on the state before the write. A
//! concurrent change of the same devices can make the result inexact.

use std::collections::BTreeMap;

use berth_core::migration::MigrationChange;
use berth_core::{Command, Decision, DeviceId, Proposal, Revision, Timestamp, View, decide};
use berth_proto::convert::migration_name;
use berth_store::machine::{Snapshot, ViewQuery};

#[derive(Debug, Default)]
pub(super) struct Departures {
    /// The revision on which the command was decided.
    before: Revision,
    by_migration: BTreeMap<String, u64>,
}

impl Departures {
    /// Reads no device unless a migration is open. A damaged row is left for the write to report.
    pub(super) fn predict(snapshot: &Snapshot, command: &Command) -> Self {
        let is_member =
            |device: &DeviceId| matches!(snapshot.device(device), Ok(Some(found)) if found.member.is_some());
        let names_member = snapshot.migrations().open().next().is_some()
            && match command {
                Command::Assign(assign) => is_member(&assign.device),
                Command::BatchAssign(batch) => batch.iter().any(|assign| is_member(&assign.device)),
                Command::Remove(remove) => is_member(&remove.device),
                Command::BatchRemove(batch) => batch.iter().any(|remove| is_member(&remove.device)),
                _ => false,
            };
        if !names_member {
            return Self::default();
        }
        let before = snapshot.revision();
        let query = Decide { command, revision: before.next(), now: snapshot.meta().log_time };
        Self { before, by_migration: snapshot.view(query).unwrap_or_default() }
    }

    /// Returns the counts for a write that has `revision`. The retry of an earlier write changes nothing.
    pub(super) fn at(self, revision: Revision) -> BTreeMap<String, u64> {
        if revision > self.before { self.by_migration } else { BTreeMap::new() }
    }

    /// Returns the migration that a single device has left, or an empty name.
    pub(super) fn migration_at(self, revision: Revision) -> String {
        self.at(revision).into_keys().next().unwrap_or_default()
    }
}

struct Decide<'a> {
    command: &'a Command,
    revision: Revision,
    now: Timestamp,
}

impl ViewQuery for Decide<'_> {
    type Output = BTreeMap<String, u64>;

    fn run(self, view: &impl View) -> Self::Output {
        let (actor, reason, command) = (String::new(), String::new(), self.command.clone());
        let proposal = Proposal { request_id: None, payload_hash: 0, actor, reason, command };
        let mut counts = BTreeMap::new();
        if let Decision::Accepted { delta, .. } = decide(view, &proposal, self.revision, self.now) {
            for change in &delta.migrations {
                if let MigrationChange::Outcome(no, _, Some(_)) = change {
                    *counts.entry(migration_name(*no)).or_default() += 1;
                }
            }
        }
        counts
    }
}
