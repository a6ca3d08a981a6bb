//! Falls back to an older API version on a service that refuses the current one.
//!
//! An older version hides newer fields, so a read-modify-write under it can drop them. The client therefore probes the
//! current version again periodically, and never falls back once the service has accepted it.

use std::time::Duration;

use parking_lot::Mutex;

use super::{Door, Reply, Request};
use crate::error::AzureError;

/// Time after a refusal until the client tries the current version again.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// Azure's error code `InvalidProtocolVersion`.
const INVALID_VERSION: u32 = 400_001;

/// Version negotiation state of one service.
pub(super) struct VersionFallback {
    older: &'static str,
    support: Mutex<Support>,
}

/// Whether the service supports the current version.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Support {
    Unknown,
    Accepted,
    RefusedUntil(Duration),
}

impl VersionFallback {
    pub(super) fn new(older: &'static str) -> Self {
        Self { older, support: Mutex::new(Support::Unknown) }
    }

    /// Sends `request`, and repeats it under the older version if necessary. Both requests share one deadline.
    pub(super) async fn send(&self, door: &Door, mut request: Request) -> Result<Reply, AzureError> {
        let (due, now) = (door.client.due(), door.client.surroundings.elapsed());
        let is_refused = matches!(*self.support.lock(), Support::RefusedUntil(until) if now < until);
        if !is_refused {
            let result = door.send_due(&request, due).await;
            let mut support = self.support.lock();
            if result.as_ref().is_ok_and(|reply| reply.status() < 400) {
                *support = Support::Accepted;
            }
            if *support == Support::Accepted || !refuses_version(door, &request, &result) {
                return result;
            }
        }
        if let Some((path, _)) = request.path.rsplit_once("api-version=") {
            request.path = format!("{path}api-version={}", self.older);
        }
        let result = door.send_due(&request, due).await;
        let mut support = self.support.lock();
        if !is_refused && *support != Support::Accepted && !refuses_version(door, &request, &result) {
            if *support == Support::Unknown {
                tracing::warn!(host = %door.host, fallback = self.older, "the service refuses the current API version");
            }
            *support = Support::RefusedUntil(now + PROBE_INTERVAL);
        }
        result
    }
}

fn refuses_version(door: &Door, request: &Request, result: &Result<Reply, AzureError>) -> bool {
    let is_version_error = |error: &AzureError| {
        error.told_by_azure().filter(|told| told.status == 400).is_some_and(|told| {
            let mut texts = told.name.iter().chain([&told.message]);
            told.code == Some(INVALID_VERSION)
                || texts.any(|text| text.to_ascii_lowercase().contains("version"))
        })
    };
    match result {
        // Bulk operations treat status 400 as a reply.
        Ok(reply) => {
            reply.status() == 400
                && door.refusal(reply, request.subject).is_some_and(|error| is_version_error(&error))
        }
        Err(error) => is_version_error(error),
    }
}
