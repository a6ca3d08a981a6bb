//! Cluster status and the caller's identity.

use std::collections::BTreeMap;

use berth_proto::kinds::ConditionKind;
use berth_proto::v1;

use crate::common::Header;
use crate::format::{each, millis, text, time};
use crate::history::HistoryExtent;
use crate::names::Name;
use crate::risk::Risk;
use crate::verdict;

documents! {
    /// The cluster as the serving node sees it.
    ClusterStatus(status: &v1::StatusResponse, observed: &v1::GetObservationsResponse) {
        /// The end of this leader's last sweep. This field and the next two need the role `viewer`.
        last_sweep: Option<String> = time(observed.last_sweep),
        /// The changes that the hubs' counts suggest since then.
        suggested_changes: u64 = observed.suggested_changes,
        findings: Vec<Risk> = each(&observed.findings, Risk::new),
        cluster_id: String = status.cluster_id.clone(),
        node_id: u64 = status.node_id,
        leader_id: u64 = status.leader_id,
        term: u64 = status.term,
        last_log_index: u64 = status.last_log_index,
        committed_index: u64 = status.committed_index,
        applied_index: u64 = status.applied_index,
        checkpoint_index: u64 = status.checkpoint_index,
        devices: u64 = status.devices,
        nodes: Vec<Node> = each(&status.nodes, Node::new),
        disk: DiskUsage = DiskUsage::new(status.disk.unwrap_or_default()),
        version: String = status.version.clone(),
        feature_level: u32 = status.feature_level,
        known_feature_level: u32 = status.known_feature_level,
        serving_reads: bool = status.serving_reads,
        serving_writes: bool = status.serving_writes,
        restore_epoch: u64 = status.restore_epoch,
        uptime_ms: Option<u64> = status.uptime.as_ref().map(millis),
        header: Option<Header> = Header::of(&status.header),
        conditions: Vec<Condition> = each(&status.conditions, Condition::new),
        backup: Option<BackupStatus> = status.backup.as_ref().map(BackupStatus::new),
        /// `null` until the node has joined its cluster.
        history: Option<HistoryExtent> = status.history.map(HistoryExtent::new),
        leader_changes: u64 = status.leader_changes,
        since_leader_change_ms: Option<u64> = status.since_leader_change.as_ref().map(millis),
        fullest: Vec<PlaceFill> = each(&status.fullest, PlaceFill::new),
        migrations: Vec<MigrationSummary> = each(&status.migrations, |migration| MigrationSummary::new(migration, observed)),
    }

    Node(node: &v1::Node) {
        id: u64 = node.id,
        name: String = node.name.clone(),
        peer_address: String = node.peer_address.clone(),
        client_address: String = node.client_address.clone(),
        /// The last known role.
        role: Name<v1::NodeRole> = Name::new(node.role),
        voter: bool = node.voter,
        matched_index: Option<u64> = node.matched_index,
        lag: Option<u64> = node.lag,
        last_contact_ms: Option<u64> = node.last_contact.as_ref().map(millis),
        unreachable: bool = node.unreachable,
        clock_offset_ms: Option<i64> = node.clock_offset_ms,
        free_bytes: Option<u64> = node.free_bytes,
        security: Option<NodeSecurity> = node.security.as_ref().map(NodeSecurity::new),
    }

    NodeSecurity(security: &v1::NodeSecurity) {
        tls: Name<v1::TlsMode> = Name::new(security.tls().into()),
        anonymous_roles: Vec<String> = security.anonymous_roles.clone(),
        role_file_digest: Option<String> = text(&security.role_file_digest),
        access_problems: Vec<String> = security.access_problems.clone(),
        certificate_expires: Option<String> = time(security.certificate_expire_time),
        insecure_callers: Vec<InsecureCaller> = each(&security.insecure_callers, InsecureCaller::new),
        insecure_callers_omitted: u64 = security.insecure_callers_omitted,
    }

    /// An address whose calls would fail without the `insecure` setting.
    InsecureCaller(caller: &v1::InsecureCaller) {
        address: String = caller.address.clone(),
        plain: bool = caller.plain,
        anonymous: bool = caller.anonymous,
        connections: u64 = caller.connections,
    }

    DiskUsage(disk: v1::DiskUsage) {
        pages_bytes: u64 = disk.pages_bytes,
        log_bytes: u64 = disk.log_bytes,
        free_bytes: u64 = disk.free_bytes,
        live_bytes: u64 = disk.live_bytes,
    }

    /// A problem that needs an operator, and its fix.
    Condition(condition: &v1::Condition) {
        kind: String = condition.kind.clone(),
        subject: String = condition.subject.clone(),
        critical: bool = condition.critical,
        problem: String = condition.problem.clone(),
        fix: String = condition.fix.clone(),
    }

    BackupStatus(backup: &v1::BackupStatus) {
        target: String = backup.target.clone(),
        interval_seconds: u64 = backup.interval_seconds,
        age_seconds: Option<u64> = backup.age_seconds,
    }

    PlaceFill(place: &v1::PlaceFill) {
        kind: String = place.kind.clone(),
        name: String = place.name.clone(),
        devices: u64 = place.devices,
        reserved: u64 = place.reserved,
        capacity: Option<u64> = place.capacity,
        used_percent: Option<u64> =
            place.capacity.and_then(|max| ((place.devices + place.reserved) * 100).checked_div(max)),
    }

    MigrationSummary(migration: &v1::MigrationSummary, observed: &v1::GetObservationsResponse) {
        id: u64 = migration.id,
        phase: String = migration.phase.clone(),
        members: BTreeMap<String, u64> = migration.members.clone(),
        /// The obstacle that needs an operator, if any. This field and the next need the role `viewer`.
        #[serde(skip_serializing_if = "Option::is_none")]
        blocker: Option<Risk> = verdict::blocker(observed, &format!("migrations/{}", migration.id)),
        /// Present if no device has arrived for five minutes.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        stalled: bool = verdict::is_stalled(observed, &format!("migrations/{}", migration.id)),
    }

    /// The caller as the serving node identifies it.
    Caller(caller: &v1::WhoAmIResponse) {
        name: String = caller.name.clone(),
        credential: String = caller.credential.clone(),
        roles: Vec<String> = caller.roles.clone(),
        expires: Option<String> = time(caller.expire_time),
        served_by: String = caller.served_by.clone(),
    }
}

pub fn outage<'s>(status: &'s v1::StatusResponse, hub: &str) -> Option<&'s v1::Condition> {
    let kinds = [ConditionKind::HubDown, ConditionKind::EvacuatedHubDown];
    status
        .conditions
        .iter()
        .find(|condition| condition.subject == hub && kinds.iter().any(|kind| condition.kind == *kind))
}
