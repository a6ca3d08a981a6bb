//! The rules that turn figures into conditions. The thresholds match deploy/monitoring/alerts.yaml.

use std::time::Duration;

use berth_core::counted;
use berth_core::migration::{Migration, Phase};
use berth_io::shell;
use berth_proto::error::NEEDED_WITHOUT_FILES;
use berth_proto::internal::ChangeLog;
use berth_proto::kinds::ConditionKind;
use berth_proto::v1::Condition;
use berth_store::machine::AzureHold;

use crate::metrics::NodeHealth;

const CLOCK_OFFSET_MAX_MS: u64 = 2_000;
pub(super) const FILL_PERCENT_MAX: u64 = 90;

pub(crate) fn warning(kind: ConditionKind, subject: &str, problem: String, fix: &str) -> Condition {
    Condition {
        kind: kind.to_string(),
        subject: subject.to_owned(),
        critical: false,
        problem,
        fix: fix.to_owned(),
    }
}

/// Returns the number of voters that match `predicate`, and the number of all voters.
fn count_voters(nodes: &[NodeHealth], predicate: impl Fn(&NodeHealth) -> bool) -> (usize, usize) {
    let voters = nodes.iter().filter(|node| node.is_voter);
    (voters.clone().filter(|node| predicate(node)).count(), voters.count())
}

pub(super) fn no_quorum(nodes: &[NodeHealth]) -> Option<Condition> {
    let (reachable, voters) = count_voters(nodes, |node| node.unreachable_for.is_none());
    let needed = voters / 2 + 1;
    (voters > 0 && reachable < needed).then(|| {
        let problem = format!("no quorum: this node reaches {reachable} of {voters} voters and needs {needed}");
        let fix = "start the missing voters or repair the network; if their data is lost, see `berth recover --help`";
        Condition { critical: true, ..warning(ConditionKind::NoQuorum, "", problem, fix) }
    })
}

pub(super) fn not_ready(node: &NodeHealth, age: Duration) -> Condition {
    let problem = format!("no quorum has confirmed the state of node {} for {} s", node.name, age.as_secs());
    let fix = "wait if the node is catching up; otherwise check its link to the leader and the voters' disks";
    Condition { critical: true, ..warning(ConditionKind::NodeNotReady, &node.name, problem, fix) }
}

pub(super) fn unreachable(node: &NodeHealth, has_quorum: bool) -> Option<Condition> {
    let (name, seconds) = (&node.name, node.unreachable_for?.as_secs_f64().round());
    let problem = format!("node {name} at {} has not responded for {seconds} s", node.peer_addr);
    let mut fix = format!("start {name} or repair the network");
    if has_quorum {
        let node = shell::operand(name);
        fix += &format!("; if its data is lost, run `berth cluster remove {node}` and add a new node");
    }
    Some(warning(ConditionKind::NodeUnreachable, name, problem, &fix))
}

/// Returns true if the leader is stalled, or if stalls leave no majority.
pub(super) fn stalls_writes(nodes: &[NodeHealth], leader: Option<u64>) -> bool {
    let (working, voters) = count_voters(nodes, |node| !node.is_stalled && node.unreachable_for.is_none());
    nodes.iter().any(|node| node.is_stalled && (Some(node.id) == leader || 2 * working <= voters))
}

pub(super) fn stalled(node: &NodeHealth, writes_fail: bool) -> Option<Condition> {
    node.is_stalled.then(|| {
        let name = &node.name;
        let problem = format!("node {name} runs, but its disk or its threads that serve clients are blocked");
        let fix = format!("check the mounts and the disk of {name}; restart it if the stall lasts");
        Condition { critical: writes_fail, ..warning(ConditionKind::NodeStalled, name, problem, &fix) }
    })
}

pub(super) fn panicked(node: &str, tasks: &[&str]) -> Option<Condition> {
    (!tasks.is_empty()).then(|| {
        let problem = format!(
            "node {node} had a panic in {}: {}",
            counted(tasks.len() as u64, "task"),
            tasks.join(", ")
        );
        let fix = format!(
            "report this bug with the log of {node}; if it lasts, follow the runbook BerthTaskPanicked"
        );
        warning(ConditionKind::TaskPanicked, node, problem, &fix)
    })
}

/// Returns true if the leader refuses writes because its own disk is full, or no majority has space.
pub(super) fn lacks_space(nodes: &[NodeHealth], leader: Option<u64>) -> bool {
    let is_full = |node: &NodeHealth| node.space.is_some_and(|(free, needed)| free < needed);
    let (full, voters) = count_voters(nodes, is_full);
    (full > 0 && 2 * full >= voters) || nodes.iter().any(|node| Some(node.id) == leader && is_full(node))
}

pub(super) fn low_disk(node: &NodeHealth, writes_fail: bool) -> Option<Condition> {
    let (free, needed) = node.space.filter(|(free, needed)| free / 2 < *needed)?;
    if needed == NEEDED_WITHOUT_FILES {
        return Some(files_lost(node));
    }
    let kind = if free < needed { ConditionKind::DiskFull } else { ConditionKind::DiskLow };
    let problem = format!(
        "node {} has {} MiB of free disk space; writes need {} MiB",
        node.name,
        free >> 20,
        needed >> 20
    );
    let fix = "enlarge the volume, or delete files outside the data directory";
    Some(Condition { critical: writes_fail && free < needed, ..warning(kind, &node.name, problem, fix) })
}

fn files_lost(node: &NodeHealth) -> Condition {
    let problem = format!(
        "the log or the pages of node {} were deleted or replaced, so its data is only in memory",
        node.name
    );
    let fix = "if a majority is healthy, replace the node; otherwise do not stop it before you have saved the \
               directory with `berth backup`, or if that fails, with `berth export` and `berth export --topology`";
    Condition { critical: true, ..warning(ConditionKind::FilesLost, &node.name, problem, fix) }
}

pub(super) fn entries_lost(node: &NodeHealth) -> Condition {
    let problem = format!("node {} lost log entries that it had acknowledged", node.name);
    let fix = "check that its disk honors fsync and was not restored from a copy, then replace the node";
    warning(ConditionKind::EntriesLost, &node.name, problem, fix)
}

pub(super) fn clock_skew(node: &NodeHealth, local_name: &str) -> Option<Condition> {
    let offset = node.clock_offset_ms.filter(|offset| offset.unsigned_abs() > CLOCK_OFFSET_MAX_MS)?;
    let seconds = (offset.unsigned_abs() + 500) / 1_000;
    let direction = if offset > 0 { "ahead of" } else { "behind" };
    let problem =
        format!("the clock of node {} is {seconds} s {direction} the clock of {local_name}", node.name);
    Some(warning(
        ConditionKind::ClockSkew,
        &node.name,
        problem,
        "check the time synchronization (NTP) of both machines",
    ))
}

pub(super) fn paused(migration: &Migration) -> Option<Condition> {
    (migration.head.phase == Phase::Paused).then(|| {
        let no = migration.head.no.0;
        let fix = format!("read the reason in `berth migrate status {no}`, then resume it or roll it back");
        warning(ConditionKind::MigrationPaused, &no.to_string(), format!("migration {no} is paused"), &fix)
    })
}

/// A history that is young, or has room to grow again, is not short because of its size.
pub(super) fn short_history(
    log: ChangeLog,
    (bytes_max, hours): (u64, u64),
    now_ms: u64,
) -> Option<Condition> {
    let (minutes, mib) = (now_ms.saturating_sub(log.start_ms) / 60_000, bytes_max >> 20);
    (log.first_row > 0 && log.bytes * 100 > bytes_max * FILL_PERCENT_MAX && minutes < hours * 60).then(|| {
        let problem =
            format!("the history is full at {mib} MiB and covers {minutes} min, less than {hours} h");
        let fix = "check the audit log for unexpected writes, or raise `store.history_mib` on every node";
        warning(ConditionKind::HistoryShort, "", problem, fix)
    })
}

pub(super) fn azure_hold(hold: AzureHold) -> Condition {
    let (problem, fix) = match hold {
        AzureHold::UntilSweep => (
            "writes to Azure are on hold after a restore, until a sweep completes",
            "run `berth reconcile sweep --watch`, or skip the sweep with `berth reconcile resume`",
        ),
        AzureHold::Permanent => (
            "writes to Azure are on hold because this cluster is a copy of another",
            "the hold is permanent; to replace the original, restore its backup without --as-new-cluster",
        ),
    };
    warning(ConditionKind::AzureHold, "", problem.to_owned(), fix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn learners_do_not_count_toward_a_quorum() {
        let up = |is_voter| NodeHealth { is_voter, ..NodeHealth::default() };
        let down = |is_voter| NodeHealth { unreachable_for: Some(Duration::ZERO), ..up(is_voter) };
        assert!(no_quorum(&[up(true), down(true), up(false)]).is_some());
        assert!(no_quorum(&[up(true), up(true), down(true), down(false)]).is_none());
    }

    #[test]
    fn full_disk_stops_writes_on_leader_or_majority() {
        let node =
            |id, free| NodeHealth { id, is_voter: true, space: Some((free, 10)), ..NodeHealth::default() };
        let one_full = [node(1, 9), node(2, 10), node(3, 20)];
        assert!(lacks_space(&one_full, Some(1)) && !lacks_space(&one_full, Some(2)));
        assert!(lacks_space(&[node(1, 9), node(2, 9), node(3, 20)], Some(3)));
        let kinds = one_full.map(|node| low_disk(&node, false).unwrap_or_default().kind);
        assert_eq!(kinds, ["DISK_FULL", "DISK_LOW", ""]);
    }

    #[test]
    fn skew_is_reported_in_both_directions() {
        let skew = |ms| clock_skew(&NodeHealth { clock_offset_ms: Some(ms), ..NodeHealth::default() }, "n1");
        assert!(skew(2_000).is_none());
        assert!(skew(599_999).unwrap().problem.contains("600 s ahead of"));
        assert!(skew(-3_000).unwrap().problem.contains("3 s behind"));
    }
}
