//! Logs the differences between observations.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_core::MigrationNo;
use berth_core::migration::Migrations;
use berth_proto::v1;
use tokio::time::Instant;

use super::fleet;

/// Minimum interval between progress lines within one phase of a migration.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Journal {
    /// Kind, subject and severity of each current condition.
    conditions: BTreeSet<(String, String, bool)>,
    /// The last logged state of each open migration.
    migrations: BTreeMap<MigrationNo, (v1::MigrationSummary, Instant)>,
    /// Migrations from this number on are new. They are logged even if they have already ended.
    next_migration: Option<MigrationNo>,
}

impl Journal {
    pub(super) fn log_conditions(&mut self, conditions: &[v1::Condition]) {
        let previous = std::mem::take(&mut self.conditions);
        for v1::Condition { kind, subject, critical, problem, fix } in conditions {
            let key = (kind.clone(), subject.clone(), *critical);
            match (previous.contains(&key), critical) {
                (true, _) => {}
                (false, true) => tracing::error!(condition = kind, subject, fix, "{problem}"),
                (false, false) => tracing::warn!(condition = kind, subject, fix, "{problem}"),
            }
            self.conditions.insert(key);
        }
        for (kind, subject, _) in previous {
            if !conditions.iter().any(|current| current.kind == kind && current.subject == subject) {
                tracing::info!(condition = kind, subject, "the condition has ended");
            }
        }
    }

    pub(super) fn log_migrations(&mut self, migrations: &Migrations) {
        let first_new = self.next_migration.replace(migrations.next_no()).unwrap_or(migrations.next_no());
        let mut previous = std::mem::take(&mut self.migrations);
        for migration in migrations.iter() {
            let (no, is_open) = (migration.head.no, !migration.head.phase.is_terminal());
            let last = previous.remove(&no);
            if !is_open && last.is_none() && no < first_new {
                continue;
            }
            let current = fleet::summarize(migration);
            let recent = last.filter(|(last, at)| {
                *last == current || (last.phase == current.phase && at.elapsed() < PROGRESS_INTERVAL)
            });
            if recent.is_none() {
                let counts: Vec<_> =
                    current.members.iter().map(|(state, n)| format!("{n} {state}")).collect();
                let members = counts.join(", ");
                tracing::info!(migration = current.id, phase = current.phase, members, "migration progress");
            }
            if is_open {
                self.migrations.insert(no, recent.unwrap_or((current, Instant::now())));
            }
        }
    }
}
