//! The security section of `berth cluster status`.

use std::io;

use berth_client::v1;
use berth_json::cluster::{InsecureCaller, NodeSecurity};
use serde_json::json;

use super::status::print_table;
use crate::screen::{Column, Screen};

pub(super) fn print(nodes: &[v1::Node], screen: &mut Screen) -> io::Result<()> {
    let known: Vec<_> =
        nodes.iter().filter_map(|node| Some((node.name.as_str(), node.security.as_ref()?))).collect();
    if known.is_empty() {
        return Ok(());
    }
    if known.iter().all(|(_, node)| node.tls() == v1::TlsMode::Off && node.role_file_digest.is_empty()) {
        screen.print_text("")?;
        return screen.print_text("TLS is off, and every caller has full access.");
    }
    let columns = [
        Column("NAME", "/name"),
        Column("TLS", "/security/tls"),
        Column("ANONYMOUS ROLES", "/security/anonymous_roles"),
        Column("ROLE FILE", "/security/role_file_digest"),
        Column("CERTIFICATE EXPIRES", "/security/certificate_expires"),
    ];
    let row = |node: &v1::Node| {
        let security = node
            .security
            .as_ref()
            .map_or_else(|| json!({ "tls": "UNKNOWN" }), |security| json!(NodeSecurity::new(security)));
        json!({ "name": node.name, "security": security })
    };
    print_table(&columns, nodes, row, screen)?;
    print_insecure_callers(&known, screen)
}

fn print_insecure_callers(nodes: &[(&str, &v1::NodeSecurity)], screen: &mut Screen) -> io::Result<()> {
    if !nodes.iter().any(|(_, node)| node.tls() == v1::TlsMode::Mixed) {
        return Ok(());
    }
    let mut rows = Vec::new();
    for (name, node) in nodes {
        rows.extend(
            node.insecure_callers
                .iter()
                .map(|entry| json!({ "node": name, "caller": InsecureCaller::new(entry) })),
        );
    }
    let omitted: u64 = nodes.iter().map(|(_, node)| node.insecure_callers_omitted).sum();
    screen.print_text("")?;
    if rows.is_empty() && omitted == 0 {
        return screen.print_text("No caller of a MIXED node has needed `insecure` in the last minute.");
    }
    screen.print_text("These callers needed `insecure` in the last minute:")?;
    let columns = [
        Column("ADDRESS", "/caller/address"),
        Column("NODE", "/node"),
        Column("PLAIN", "/caller/plain"),
        Column("NO CREDENTIALS", "/caller/anonymous"),
        Column("CONNECTIONS", "/caller/connections"),
    ];
    screen.print_list(&columns, &rows)?;
    if omitted > 0 {
        screen.print_text(&format!("and {omitted} more"))?;
    }
    Ok(())
}
