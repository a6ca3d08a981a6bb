//! Falls back to an older API version on a service that refuses the current one.
//!
//! An older version hides newer fields, so a read-modify-write under it can drop them. The client therefore probes the
//! current version again periodically, and never falls back once the service has accepted it.

use std::time::Duration;

use parking_lot::Mutex;

use super::{HostClient, Request, ServiceReply};
use crate::error::AzureError;

/// Time after a refusal until the client tries the current version again.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// Azure's error code `InvalidProtocolVersion`.
const INVALID_VERSION: u32 = 400_001;

/// Version negotiation state of one service.
pub(super) struct VersionFallback {
    older: &'static str,
    support: Mutex<VersionSupport>,
}

/// Whether the service supports the current version.
#[derive(Clone, Copy, PartialEq, Eq)]
enum VersionSupport {
    Unknown,
    Accepted,
    RefusedUntil(Duration),
}

impl VersionFallback {
    pub(super) fn new(older: &'static str) -> Self {
        Self { older, support: Mutex::new(VersionSupport::Unknown) }
    }

    /// Sends `request`, and repeats it under the older version if necessary. Both requests share one deadline.
    pub(super) async fn send(
        &self,
        host_client: &HostClient,
        mut request: Request,
    ) -> Result<ServiceReply, AzureError> {
        let (deadline, now) = (host_client.client.deadline(), host_client.client.clock.elapsed());
        let is_refused = matches!(*self.support.lock(), VersionSupport::RefusedUntil(until) if now < until);
        if !is_refused {
            let result = host_client.send_with_deadline(&request, deadline).await;
            let mut support = self.support.lock();
            if result.as_ref().is_ok_and(|reply| reply.status() < 400) {
                *support = VersionSupport::Accepted;
            }
            if *support == VersionSupport::Accepted || !refuses_version(host_client, &request, &result) {
                return result;
            }
        }
        if let Some((path, _)) = request.path.rsplit_once("api-version=") {
            request.path = format!("{path}api-version={}", self.older);
        }
        let result = host_client.send_with_deadline(&request, deadline).await;
        let mut support = self.support.lock();
        if !is_refused
            && *support != VersionSupport::Accepted
            && !refuses_version(host_client, &request, &result)
        {
            if *support == VersionSupport::Unknown {
                tracing::warn!(host = %host_client.host, fallback = self.older, "the service refuses the current API version");
            }
            *support = VersionSupport::RefusedUntil(now + PROBE_INTERVAL);
        }
        result
    }
}

impl AzureError {
    /// Returns `true` if this is the response after which a client falls back to an older API version.
    pub fn refuses_version(&self) -> bool {
        self.details().filter(|details| details.status == 400).is_some_and(|details| {
            let mut texts = details.name.iter().chain([&details.message]);
            details.code == Some(INVALID_VERSION)
                || texts.any(|text| text.to_ascii_lowercase().contains("version"))
        })
    }
}

fn refuses_version(
    host_client: &HostClient,
    request: &Request,
    result: &Result<ServiceReply, AzureError>,
) -> bool {
    match result {
        // Bulk operations treat status 400 as a reply.
        Ok(reply) => {
            reply.status() == 400
                && host_client
                    .as_service_error(reply, request.resource_kind)
                    .is_some_and(|error| error.refuses_version())
        }
        Err(error) => error.refuses_version(),
    }
}
