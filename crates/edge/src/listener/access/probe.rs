//! Authorizes and records a call that an HTTP request intends, without running it.
//!
//! The HTTP API and the console can refuse a request before they make its call, or make other calls first.

use serde_json::json;

use crate::access::Caller;
use crate::audit::{AuditLog, AuditResult, CallInfo};
use crate::listener::call::Call;

/// A request extension that ends its call in the access layer. The result is OK unless that layer refuses the caller.
#[derive(Debug, Clone, Default)]
pub struct Probe {
    /// Set if the web layer has refused the request.
    pub refusal: Option<WebRefusal>,
}

#[derive(Debug, Clone)]
pub struct WebRefusal {
    /// The HTTP method and path.
    pub request: String,
    pub result: AuditResult,
    /// True if the request is refused whatever the caller's roles are. Otherwise it is invalid.
    pub is_forbidden: bool,
}

impl Probe {
    pub(super) fn checks_roles(&self) -> bool {
        !self.refusal.as_ref().is_some_and(|refusal| refusal.is_forbidden)
    }

    /// As with gRPC, an invalid read has no line.
    pub(super) fn record<B>(&self, log: &AuditLog, caller: &Caller, call: &Call<B>) {
        let Some(WebRefusal { request, result, is_forbidden }) = &self.refusal else { return };
        if *is_forbidden || call.method.audited {
            let info = CallInfo::new(
                Some(caller),
                call.account.remote(),
                call.method.name(),
                call.request.headers(),
            );
            log.refusal_with(info, result.clone(), json!({ "request": request }));
        }
    }
}
