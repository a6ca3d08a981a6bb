//! `berth cluster status`.

use std::io;

use berth_client::{Client, v1};
use berth_json::cluster::{ClusterStatus, MigrationSummary, Node, PlaceFill};
use serde_json::{Value, json};

use super::security;
use crate::failure::{EXIT_DONE, Failure};
use crate::present;
use crate::screen::{Column, Format, Screen};

pub(super) async fn run(client: &Client, screen: &mut Screen) -> Result<u8, Failure> {
    let status = client.status(v1::StatusRequest {}).await?;
    if screen.format != Format::Table {
        screen.print_object(&json!(ClusterStatus::new(&status)))?;
        return Ok(EXIT_DONE);
    }
    print_summary(&status, screen)?;
    print_nodes(&status.nodes, screen)?;
    print_fleet(&status, screen)?;
    security::print(&status.nodes, screen)?;
    for v1::Condition { critical, problem, fix, .. } in &status.conditions {
        screen.print_text("")?;
        screen.print_text(&format!("{}: {problem}", if *critical { "CRITICAL" } else { "WARNING" }))?;
        screen.print_text(&format!("  Fix: {fix}"))?;
    }
    Ok(EXIT_DONE)
}

fn print_summary(status: &v1::StatusResponse, screen: &mut Screen) -> io::Result<()> {
    let leader = match status.leader_id {
        _ if status.conditions.iter().any(|condition| condition.kind == "NO_QUORUM") => {
            "no quorum".to_owned()
        }
        0 => "no leader".to_owned(),
        leader => format!("node {leader} is the leader"),
    };
    screen.print_text(&format!(
        "Cluster {}: {} devices at revision {}, {leader} in term {}.",
        status.cluster_id,
        status.devices,
        present::revision(status.header.as_ref()),
        status.term
    ))?;
    screen.print_text(&format!(
        "Reported by node {}, version {}: last log index {}, committed {}, applied {}, checkpoint {}; \
         reads {}, writes {}.",
        status.node_id,
        status.version,
        status.last_log_index,
        status.committed_index,
        status.applied_index,
        status.checkpoint_index,
        availability(status.serving_reads),
        availability(status.serving_writes),
    ))?;
    if (1..status.known_feature_level).contains(&status.feature_level) {
        screen.print_text(&format!(
            "The cluster stays at feature level {} until all nodes support a newer one; this node \
             supports {}.",
            status.feature_level, status.known_feature_level
        ))?;
    }
    if let Some(v1::BackupStatus { target, interval_seconds, age_seconds }) = &status.backup {
        let newest =
            age_seconds.map_or("none is known".to_owned(), |age| format!("the newest is {age} s old"));
        screen.print_text(&format!("Backups: every {interval_seconds} s to {target}; {newest}."))?;
    }
    if let Some(age) = &status.since_leader_change {
        let (seconds, changes) = (age.seconds, status.leader_changes);
        screen.print_text(&format!(
            "The leader changed {seconds} s ago (changes since this node started: {changes})."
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

fn print_nodes(nodes: &[v1::Node], screen: &mut Screen) -> io::Result<()> {
    let columns = [
        Column("NODE", "/id"),
        Column("NAME", "/name"),
        Column("ROLE", "/role"),
        Column("VOTER", "/voter"),
        Column("CLIENT ADDRESS", "/client_address"),
        Column("PEER ADDRESS", "/peer_address"),
        Column("MATCHED", "/matched_index"),
        Column("LAG", "/lag"),
        Column("LAST CONTACT (MS)", "/last_contact_ms"),
    ];
    // JSON output keeps the last known role.
    let row = |member: &v1::Node| {
        let mut row = json!(Node::new(member));
        if member.unreachable {
            row["role"] = json!("UNREACHABLE");
        }
        row
    };
    print_table(&columns, nodes, row, screen)
}

fn print_fleet(status: &v1::StatusResponse, screen: &mut Screen) -> io::Result<()> {
    let columns = [
        Column("FULLEST", "/name"),
        Column("KIND", "/kind"),
        Column("DEVICES", "/devices"),
        Column("RESERVED", "/reserved"),
        Column("CAPACITY", "/capacity"),
        Column("USED (%)", "/used_percent"),
    ];
    print_table(&columns, &status.fullest, |place| json!(PlaceFill::new(place)), screen)?;
    let columns = [
        Column("MIGRATION", "/id"),
        Column("PHASE", "/phase"),
        Column("STAGED", "/members/staged"),
        Column("INSTRUCTED", "/members/instructed"),
        Column("ARRIVED", "/members/arrived"),
        Column("SETTLED", "/members/settled"),
        Column("ENDED", "/members/ended"),
    ];
    print_table(&columns, &status.migrations, |migration| json!(MigrationSummary::new(migration)), screen)
}

pub(super) fn print_table<T>(
    columns: &[Column],
    items: &[T],
    row: fn(&T) -> Value,
    screen: &mut Screen,
) -> io::Result<()> {
    if items.is_empty() {
        return Ok(());
    }
    screen.print_text("")?;
    screen.print_list(columns, &Vec::from_iter(items.iter().map(row)))
}

fn availability(is_available: bool) -> &'static str {
    if is_available { "available" } else { "unavailable" }
}
