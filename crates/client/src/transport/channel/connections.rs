//! The shared connections to one endpoint.

use std::sync::Arc;

use tokio::time::Instant;

use super::{Channel, Dialer, ip_address};
use crate::error::EndpointError;

#[derive(Debug)]
pub(crate) struct Connections {
    /// Never empty.
    pub(crate) channels: Vec<Channel>,
    pub(crate) dialer: Dialer,
    pub(crate) created: Instant,
    /// Held while the client asks the node for its cluster, so that concurrent calls ask once.
    pub(crate) cluster_check: Arc<tokio::sync::Mutex<()>>,
    /// Held while the client tries the name's other addresses in the background.
    pub(crate) probe: Arc<tokio::sync::Mutex<()>>,
    is_name: bool,
}

impl Connections {
    /// Validates the address without connecting.
    pub(crate) fn new(address: &str, dialer: Dialer, count: usize) -> Result<Self, EndpointError> {
        let channels = (0..count.max(1)).map(|_| dialer.channel(address, false)).collect::<Result<_, _>>()?;
        let is_name = ip_address(dialer.endpoint(address)?.uri().host().unwrap_or_default()).is_none();
        Ok(Self {
            channels,
            dialer,
            created: Instant::now(),
            cluster_check: Arc::default(),
            probe: Arc::default(),
            is_name,
        })
    }

    /// Returns true for a name with several addresses, and for one that is not resolved yet.
    pub(crate) fn may_have_several_addresses(&self) -> bool {
        self.is_name && self.dialer.addresses.count() != 1
    }

    /// Returns connections that start at the name's next address, if it has one.
    pub(crate) fn at_next_address(&self, address: &str) -> Option<Self> {
        let dialer =
            Dialer { addresses: self.dialer.addresses.after_leaving()?.into(), ..self.dialer.clone() };
        Self::new(address, dialer, self.channels.len()).ok()
    }

    /// Returns true if an address that the client has not left accepts a connection.
    pub(crate) async fn reaches_other_address(&self, address: &str) -> bool {
        let Ok(endpoint) = self.dialer.endpoint(address) else { return false };
        self.dialer.connect_tcp(endpoint.uri()).await.is_ok() && !self.dialer.addresses.has_returned()
    }
}
