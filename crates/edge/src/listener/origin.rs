//! The header in which a follower names the client of a forwarded call.

use std::sync::Arc;

use http::{HeaderMap, HeaderValue, Request};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use super::budget::Account;
use crate::access::{Caller, Origin, Role};
use crate::trace_context::TraceContext;

/// Carries the client's address. Only the peer port reads it, together with the sender's envelope.
///
/// A second value, `CREDENTIAL;ROLE,ROLE;NAME`, describes an authenticated caller. It shares this header because older
/// followers replace all values of it, but would pass on any new header that a client forged.
pub const FORWARDED_FOR: &str = "berth-forwarded-for";

pub(super) fn is_forwarded<B>(request: &Request<B>) -> bool {
    request.extensions().get::<Origin>().is_some()
}

impl Origin {
    /// Replaces the header. Omits an anonymous caller, so that the leader applies its own rules to it.
    pub fn write(&self, headers: &mut HeaderMap) {
        let caller = self.caller.as_deref().filter(|caller| !caller.is_anonymous());
        let values = std::iter::once(self.address.to_string()).chain(caller.map(encode_caller));
        headers.remove(FORWARDED_FOR);
        // Both values are printable ASCII.
        for value in values.filter_map(|value| HeaderValue::try_from(value).ok()) {
            headers.append(FORWARDED_FOR, value);
        }
        if let Some(trace) = &self.trace {
            trace.write(headers);
        }
    }

    /// Returns the client that a peer names. Only a node certificate can name a caller, because anyone can build a
    /// peer envelope.
    pub fn from_peer(headers: &HeaderMap, peer: &Account) -> Option<Self> {
        let Self { address, caller, trace } = Self::read(headers)?;
        let is_node = peer.certificate().is_some_and(|certificate| certificate.is_node);
        let caller = if is_node { caller } else { None };
        Some(Self { address, caller, trace })
    }

    pub(super) fn read(headers: &HeaderMap) -> Option<Self> {
        let mut values = headers.get_all(FORWARDED_FOR).iter();
        let address = values.next()?.to_str().ok()?.parse().ok()?;
        let caller = values.next().and_then(decode_caller);
        Some(Self { address, caller, trace: TraceContext::from_headers(headers) })
    }
}

fn encode_caller(caller: &Caller) -> String {
    let roles = Vec::from_iter(caller.roles.iter().map(Role::as_str)).join(",");
    format!("{};{roles};{}", caller.credential, utf8_percent_encode(&caller.name, NON_ALPHANUMERIC))
}

/// Ignores roles and fields that a later release adds.
fn decode_caller(value: &HeaderValue) -> Option<Arc<Caller>> {
    let mut fields = value.to_str().ok()?.split(';');
    let credential = fields.next()?.parse().ok()?;
    let roles = fields.next()?.split(',').filter_map(|role| role.parse::<Role>().ok()).collect();
    let name = percent_decode_str(fields.next()?).decode_utf8().ok()?.into_owned();
    Some(Arc::new(Caller { name, credential, roles, expires_at: None, omits_groups: false }))
}
