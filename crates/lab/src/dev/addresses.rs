//! The loopback addresses of `berth dev`.

use std::net::{Ipv4Addr, SocketAddr};

use berth_commands::failure::Failure;
use tokio::net::TcpSocket;

pub(super) struct Addresses {
    pub(super) nodes: Vec<NodeAddresses>,
    pub(super) emulator_https: SocketAddr,
    pub(super) emulator_http: SocketAddr,
    pub(super) gateway: SocketAddr,
    pub(super) gateway_amqp: SocketAddr,
    pub(super) gateway_http: SocketAddr,
    pub(super) agent: SocketAddr,
    reservations: Vec<TcpSocket>,
}

#[derive(Clone)]
pub(super) struct NodeAddresses {
    pub(super) name: String,
    pub(super) client: SocketAddr,
    pub(super) peer: SocketAddr,
    pub(super) http: SocketAddr,
}

impl Addresses {
    /// Fails if a port is busy, before anything has started.
    pub(super) fn choose(node_count: u16, is_random: bool) -> Result<Self, Failure> {
        let mut reservations = Vec::new();
        let mut take = |default_port: u16, user: &str| {
            let wanted = SocketAddr::from((Ipv4Addr::LOCALHOST, if is_random { 0 } else { default_port }));
            let socket = reserve(wanted).map_err(|error| {
                Failure::refused(format!(
                    "{user} cannot listen on {wanted}: {error}; free that port, or add --random-ports"
                ))
            })?;
            let address = socket.local_addr().map_err(super::os_error)?;
            reservations.push(socket);
            Ok::<_, Failure>(address)
        };
        let mut nodes = Vec::new();
        for index in 0..node_count {
            let port = 7400 + 10 * index;
            nodes.push(NodeAddresses {
                name: format!("n{}", index + 1),
                client: take(port, "a node")?,
                peer: take(port + 1, "a node")?,
                http: take(port + 2, "a node")?,
            });
        }
        let mut addresses = Self {
            nodes,
            emulator_https: take(8443, "the emulator")?,
            emulator_http: take(8080, "the emulator")?,
            gateway: take(7443, "the gateway")?,
            gateway_amqp: take(5671, "the gateway")?,
            gateway_http: take(7444, "the gateway")?,
            agent: take(7450, "the agent")?,
            reservations,
        };
        // macOS refuses a second bind, so a reservation would lock its own service out.
        addresses.reservations.retain(|socket| socket.local_addr().and_then(reserve).is_ok());
        Ok(addresses)
    }

    pub(super) fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.client.to_string()).collect()
    }
}

/// Binds a port without listening. A service can still listen there, but Linux gives the port to no program that asks
/// for a free one. The port is therefore safe while its node starts or restarts.
fn reserve(address: SocketAddr) -> std::io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}
