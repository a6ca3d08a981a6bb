//! Lists the routes that the node, the gateway and the agent serve.

use std::sync::LazyLock;

use prost::Message;
use prost_types::{DescriptorProto, FileDescriptorSet};

/// The path and request type of each RPC.
pub static RPCS: LazyLock<Vec<(String, DescriptorProto)>> = LazyLock::new(|| {
    let sets = [berth_proto::FILE_DESCRIPTOR_SET, tonic_health::pb::FILE_DESCRIPTOR_SET];
    let files = Vec::from_iter(sets.into_iter().flat_map(|set| FileDescriptorSet::decode(set).unwrap().file));
    let message = |name: &str| {
        let (package, name) = name[1..].rsplit_once('.').unwrap();
        let mut messages =
            files.iter().filter(|file| file.package() == package).flat_map(|file| &file.message_type);
        messages.find(|message| message.name() == name).unwrap().clone()
    };
    let mut rpcs = Vec::new();
    for file in &files {
        for service in &file.service {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                rpcs.push((path, message(method.input_type())));
            }
        }
    }
    rpcs
});

/// Returns `PORT METHOD PATH` for each route. The method is `*` if the router is a `match` on paths.
pub fn routes() -> Vec<String> {
    let port = |path: &str| if path.starts_with("/berth.internal") { "peer" } else { "node" };
    let mut routes = Vec::from_iter(RPCS.iter().map(|(path, _)| format!("{} RPC {path}", port(path))));
    for (path, methods) in berth_web::openapi()["paths"].as_object().unwrap() {
        routes.extend(
            methods
                .as_object()
                .unwrap()
                .keys()
                .map(|method| format!("node {} {path}", method.to_uppercase())),
        );
    }
    let gateway = literals("gateway/src/route/table.rs", "\", \"/");
    routes.extend(gateway.chunks(2).map(|route| format!("gateway {} {}", route[0], route[1])));
    for file in ["web/src/console.rs", "web/src/console/assets.rs"] {
        let pages = literals(file, "\" => ").into_iter().filter(|name| !name.contains('/'));
        routes.extend(pages.map(|name| format!("node * /console/{name}")));
    }
    for (port, file) in [
        ("agent", "agent/src/routes.rs"),
        ("node-probes", "server/src/http.rs"),
        ("gateway-probes", "gateway/src/probes.rs"),
    ] {
        let paths = literals(file, "\"/").into_iter().filter(|text| text.starts_with('/'));
        routes.extend(paths.map(|path| format!("{port} * {path}")));
    }
    routes.push(format!("node-probes POST {}", berth_reconcile::hook::PATH));
    routes
}

/// Returns the string literals on those lines of a source file that contain `marker`.
fn literals(file: &str, marker: &str) -> Vec<String> {
    let source = std::fs::read_to_string(format!("{}/../crates/{file}", env!("CARGO_MANIFEST_DIR"))).unwrap();
    let lines = source.lines().filter(|line| line.contains(marker));
    let found = Vec::from_iter(lines.flat_map(|line| line.split('"').skip(1).step_by(2)).map(str::to_owned));
    assert!(!found.is_empty(), "{file} no longer has the routes");
    found
}
