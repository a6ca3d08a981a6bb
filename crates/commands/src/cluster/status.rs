//! `berth cluster status`.

use std::io;

use berth_client::{Client, v1};
use berth_core::{LEVEL_FLOOR, pluralize};
use berth_json::cluster::{ClusterStatus, Condition, MigrationSummary, Node, PlaceFill};
use berth_json::history::HistoryExtent;
use berth_ops::read;
use berth_proto::kinds::ConditionKind;

use super::security;
use crate::failure::{EXIT_DONE, Failure};
use crate::progress::format_seconds;
use crate::screen::{Format, Screen};
use crate::table::{Column, cell};
use crate::{observations, position, present};

const NODE_COLUMNS: [Column<Node>; 9] = [
    Column::new("NODE", |node| cell(&node.id)),
    Column::new("NAME", |node| cell(&node.name)),
    // JSON output keeps the last known role.
    Column::new("ROLE", |node| cell(if node.unreachable { "UNREACHABLE" } else { node.role.as_str() })),
    Column::new("VOTER", |node| cell(&node.voter)),
    Column::new("CLIENT ADDRESS", |node| cell(&node.client_address)),
    Column::new("PEER ADDRESS", |node| cell(&node.peer_address)),
    Column::new("MATCHED", |node| cell(&node.matched_index)),
    Column::new("LAG", |node| cell(&node.lag)),
    Column::new("LAST CONTACT (MS)", |node| cell(&node.last_contact_ms)),
];

const FULLEST_COLUMNS: [Column<PlaceFill>; 6] = [
    Column::new("FULLEST", |place| cell(&place.name)),
    Column::new("KIND", |place| cell(&place.kind)),
    Column::new("DEVICES", |place| cell(&place.devices)),
    Column::new("RESERVED", |place| cell(&place.reserved)),
    Column::new("CAPACITY", |place| cell(&place.capacity)),
    Column::new("USED (%)", |place| cell(&place.used_percent)),
];

const MIGRATION_COLUMNS: [Column<MigrationSummary>; 7] = [
    Column::new("MIGRATION", |migration| cell(&migration.id)),
    Column::new("PHASE", |migration| {
        let blocked = if migration.blocker.is_some() { " (blocked)" } else { "" };
        let stalled = if migration.stalled { " (stalled)" } else { "" };
        Some(format!("{}{blocked}{stalled}", migration.phase))
    }),
    Column::new("STAGED", |migration| cell(migration.members.get("staged")?)),
    Column::new("INSTRUCTED", |migration| cell(migration.members.get("instructed")?)),
    Column::new("UNCONFIRMED", |migration| cell(migration.members.get("arrived")?)),
    Column::new("SETTLED", |migration| cell(migration.members.get("settled")?)),
    Column::new("ENDED", |migration| cell(migration.members.get("ended")?)),
];

pub(super) async fn run(client: &Client, screen: &mut Screen) -> Result<u8, Failure> {
    let status = client.status(v1::StatusRequest {}).await?;
    let observed = read::fleet_observations(&client.with_deadline(observations::TIMEOUT), &status).await;
    let document = ClusterStatus::new(&status, &observed);
    if screen.format != Format::Table {
        screen.print_object(&document)?;
        return Ok(EXIT_DONE);
    }
    print_trouble(&document, screen)?;
    observations::print_findings(&observed, screen)?;
    print_summary(&status, screen)?;
    if let Some(time) = &document.last_sweep {
        screen.print_text(&format!(
            "The last sweep ended at {time} (changes that the hubs' counts suggest since: {}).",
            observed.suggested_changes
        ))?;
    }
    screen.print_section(&MIGRATION_COLUMNS, &document.migrations)?;
    screen.print_section(&FULLEST_COLUMNS, &document.fullest)?;
    screen.print_section(&NODE_COLUMNS, &document.nodes)?;
    security::print(&status.nodes, screen)?;
    screen.print_text("")?;
    screen.print_text(&format!(
        "Raft: last log index {}, committed {}, applied {}, checkpoint {}.",
        status.last_log_index, status.committed_index, status.applied_index, status.checkpoint_index
    ))?;
    Ok(EXIT_DONE)
}

fn print_trouble(status: &ClusterStatus, screen: &mut Screen) -> io::Result<()> {
    let mut print = |problem: String, fix: &str| {
        screen.print_text(&problem)?;
        screen.print_text(&format!("  Fix: {fix}"))?;
        screen.print_text("")
    };
    for Condition { kind, critical, problem, fix, .. } in &status.conditions {
        let severity = if *critical { "CRITICAL" } else { "WARNING" };
        print(format!("{severity}: {problem} [{kind}]"), fix)?;
    }
    for MigrationSummary { id, blocker, .. } in &status.migrations {
        if let Some(blocker) = blocker {
            print(
                format!("WARNING: migration {id} is blocked: {}", blocker.text),
                &format!("follow the steps in `berth migrate status {id}`"),
            )?;
        }
    }
    Ok(())
}

fn print_summary(status: &v1::StatusResponse, screen: &mut Screen) -> io::Result<()> {
    let leader = match status.leader_id {
        _ if status.conditions.iter().any(|condition| condition.kind == ConditionKind::NoQuorum) => {
            "no quorum".to_owned()
        }
        0 => "no leader".to_owned(),
        leader => format!("node {leader} is the leader"),
    };
    screen.print_text(&format!(
        "Cluster {}: {} {noun} at revision {}, {leader} in term {}.",
        status.cluster_id,
        status.devices,
        present::revision(status.header.as_ref()),
        status.term,
        noun = pluralize("device", status.devices)
    ))?;
    screen.print_text(&format!(
        "Reported by node {}, version {}: reads {}, writes {}.",
        status.node_id,
        status.version,
        availability(status.serving_reads),
        availability(status.serving_writes)
    ))?;
    if (LEVEL_FLOOR..status.known_feature_level).contains(&status.feature_level) {
        screen.print_text(&format!(
            "The cluster stays at feature level {} until all nodes support a newer one; this node \
             supports {}.",
            status.feature_level, status.known_feature_level
        ))?;
    }
    if let Some(v1::BackupStatus { target, interval_seconds, age_seconds }) = &status.backup {
        let newest = age_seconds
            .map_or("none is known".to_owned(), |age| format!("the newest is {} old", format_seconds(age)));
        let interval = format_seconds(*interval_seconds);
        screen.print_text(&format!("Backups: every {interval} to {target}; {newest}."))?;
    }
    if let Some(HistoryExtent { start, bytes, bytes_max }) = status.history.map(HistoryExtent::new) {
        let (start, used, limit) =
            (position::describe(&start), bytes as f64 / f64::from(1 << 20), bytes_max >> 20);
        screen.print_text(&format!("History: back to {start}; {used:.1} of {limit} MiB used."))?;
    }
    if let Some(age) = &status.since_leader_change {
        let (age, changes) = (format_seconds(age.seconds.unsigned_abs()), status.leader_changes);
        screen.print_text(&format!(
            "The leader changed {age} ago (changes since this node started: {changes})."
        ))?;
    }
    let disk = status.disk.unwrap_or_default();
    let mib = |bytes: u64| bytes >> 20;
    screen.print_text(&format!(
        "Disk: pages {} MiB ({} MiB live), log {} MiB, {} MiB free.",
        mib(disk.pages_bytes),
        mib(disk.live_bytes),
        mib(disk.log_bytes),
        mib(disk.free_bytes)
    ))?;
    Ok(())
}

fn availability(is_available: bool) -> &'static str {
    if is_available { "available" } else { "unavailable" }
}
