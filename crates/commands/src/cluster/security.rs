//! The security section of `berth cluster status`.

use std::io;

use berth_client::v1;
use berth_json::cluster::{InsecureCaller, Node};
use berth_json::format::each;

use crate::screen::Screen;
use crate::table::{Column, cell};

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
    let columns: [Column<Node>; 5] = [
        Column::new("NAME", |node| cell(&node.name)),
        Column::new("TLS", |node| {
            cell(node.security.as_ref().map_or("UNKNOWN", |security| security.tls.as_str()))
        }),
        Column::new("ANONYMOUS ROLES", |node| cell(&node.security.as_ref()?.anonymous_roles)),
        Column::new("ROLE FILE", |node| cell(&node.security.as_ref()?.role_file_digest)),
        Column::new("CERTIFICATE EXPIRES", |node| cell(&node.security.as_ref()?.certificate_expires)),
    ];
    screen.print_section(&columns, &each(nodes, Node::new))?;
    print_insecure_callers(&known, screen)
}

fn print_insecure_callers(nodes: &[(&str, &v1::NodeSecurity)], screen: &mut Screen) -> io::Result<()> {
    if !nodes.iter().any(|(_, node)| node.tls() == v1::TlsMode::Mixed) {
        return Ok(());
    }
    let mut rows = Vec::new();
    for (name, node) in nodes {
        rows.extend(node.insecure_callers.iter().map(|caller| (*name, InsecureCaller::new(caller))));
    }
    let omitted: u64 = nodes.iter().map(|(_, node)| node.insecure_callers_omitted).sum();
    screen.print_text("")?;
    if rows.is_empty() && omitted == 0 {
        return screen.print_text("No caller of a MIXED node has needed `insecure` in the last minute.");
    }
    screen.print_text("These callers needed `insecure` in the last minute:")?;
    let columns: [Column<(&str, InsecureCaller)>; 5] = [
        Column::new("ADDRESS", |(_, caller)| cell(&caller.address)),
        Column::new("NODE", |(node, _)| cell(*node)),
        Column::new("PLAIN", |(_, caller)| cell(&caller.plain)),
        Column::new("NO CREDENTIALS", |(_, caller)| cell(&caller.anonymous)),
        Column::new("CONNECTIONS", |(_, caller)| cell(&caller.connections)),
    ];
    screen.print_table(&columns, &rows)?;
    if omitted > 0 {
        screen.print_text(&format!("and {omitted} more"))?;
    }
    Ok(())
}
