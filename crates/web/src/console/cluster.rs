//! The health of the cluster, as the serving node sees it.

use berth_json::names;
use berth_proto::v1;
use maud::{Html, html};

use super::View;
use super::text::{bytes, count, duration, words};
use super::widgets::{self, Row, Tone, badge, card, fact, heading, none, stat, table};

pub(super) fn health(status: &v1::StatusResponse) -> (Tone, &'static str) {
    if !status.serving_reads || status.conditions.iter().any(|condition| condition.critical) {
        (Tone::Bad, "Critical")
    } else if !status.serving_writes || !status.conditions.is_empty() {
        (Tone::Warning, "Warning")
    } else {
        (Tone::Good, "Healthy")
    }
}

pub(super) fn show(status: &v1::StatusResponse) -> View {
    let ((tone, label), disk) = (health(status), status.disk.unwrap_or_default());
    let name_of =
        |id| status.nodes.iter().find(|node| node.id == id).map_or("None", |node| node.name.as_str());
    let serving = |is_serving| {
        if is_serving {
            html! { span.good { "Serving" } }
        } else {
            html! { span.bad { "Stopped" } }
        }
    };
    let seconds =
        |time: Option<prost_types::Duration>| duration(time.map_or(0, |time| time.seconds.unsigned_abs()));
    let columns = [
        "Node",
        "Role",
        "Client address",
        "#Lag",
        "#Free disk",
        "#Clock offset",
        "TLS",
        "Certificate expires",
    ];
    let content = html! {
        (heading(None, "Cluster", html! { (badge(tone, label)) span { "As seen by node " (name_of(status.node_id)) @if status.node_id != status.leader_id { ". Only the leader knows the lag." } } }, html! {}))
        (widgets::conditions(&status.conditions, usize::MAX))
        dl.stats {
            (stat("Leader", name_of(status.leader_id), format!("term {}", status.term)))
            (stat("Reads", serving(status.serving_reads), "on this node"))
            (stat("Writes", serving(status.serving_writes), format!("log index {}", count(status.committed_index))))
            (backup(status.backup.as_ref()))
        }
        (card("Nodes", table("Cluster members", &columns, status.nodes.iter().map(row).collect())))
        div.columns {
            (card("This node", html! { dl.facts {
                (fact("Version", &status.version))
                (fact("Uptime", seconds(status.uptime)))
                (fact("Live data", bytes(disk.live_bytes)))
                (fact("On disk", format!("{} of pages, {} of log", bytes(disk.pages_bytes), bytes(disk.log_bytes))))
            } }))
            (card("Replication", html! { dl.facts {
                (fact("Cluster ID", &status.cluster_id))
                (fact("Feature level", format!("{} (this node supports {})", status.feature_level, status.known_feature_level)))
                (fact("Leader changes", status.leader_changes))
                (fact("Last checkpoint", format!("Log index {}", count(status.checkpoint_index))))
            } }))
        }
    };
    View::live("Cluster", content)
}

fn backup(backup: Option<&v1::BackupStatus>) -> Html {
    let Some(backup) = backup else { return stat("Last backup", "–", "no schedule is set") };
    let age = backup.age_seconds.map_or("None".to_owned(), |age| format!("{} ago", duration(age)));
    stat("Last backup", age, format!("every {}", duration(backup.interval_seconds)))
}

fn row(node: &v1::Node) -> Row {
    let role = match node.role() {
        _ if node.unreachable => badge(Tone::Bad, "Unreachable"),
        v1::NodeRole::Leader => badge(Tone::Busy, "Leader"),
        _ => badge(Tone::Neutral, &words(names::role(node.role))),
    };
    let optional = |text: Option<String>| text.map_or_else(none, |text| html! { (text) });
    let security = node.security.as_ref();
    widgets::row(&[
        &node.name,
        &role,
        &node.client_address,
        &optional(node.lag.map(count)),
        &optional(node.free_bytes.map(bytes)),
        &optional(node.clock_offset_ms.map(|offset| format!("{offset} ms"))),
        &optional(security.map(|security| words(names::tls_mode(security.tls)))),
        &widgets::time(security.and_then(|security| security.certificate_expire_time)),
    ])
}
