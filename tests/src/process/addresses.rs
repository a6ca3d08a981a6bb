//! Changes the addresses of stopped nodes.

use super::Cluster;

impl Cluster {
    /// Gives a stopped node new ports. `settings` replaces its `bootstrap` or `join` setting.
    pub fn relocate(&mut self, index: usize, settings: &str) {
        let node = &mut self.nodes[index];
        for addr in
            [&mut node.client, &mut node.advertised, &mut node.peer, &mut node.peer_listen, &mut node.http]
        {
            addr.set_port(addr.port() + 100);
        }
        self.configure(index, settings);
    }

    /// Configures a node with a `bootstrap` list of all current addresses.
    pub fn update_bootstrap_list(&self, index: usize) {
        let list: Vec<String> =
            self.nodes.iter().map(|node| format!("{}={}", node.name, node.peer)).collect();
        self.configure(index, &format!("bootstrap = \"{}\"", list.join(",")));
    }
}
