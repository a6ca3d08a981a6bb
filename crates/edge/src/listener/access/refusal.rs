//! The errors of the access layer.

use berth_auth::token::TokenError;
use berth_auth::token::entra::GROUPS_OMITTED;
use berth_proto::error::ApiError;
use berth_proto::method::Permission;
use berth_proto::v1::ErrorReason;
use tonic::{Code, Status};

use crate::access::Caller;
use crate::listener::method::Method;

pub(super) fn missing_role(
    caller: &Caller,
    method: Method,
    needed: Permission,
    has_role_file: bool,
) -> Status {
    let Caller { name, credential, roles, .. } = caller;
    let rpc = method.name().trim_start_matches("berth.v1.");
    let problem =
        format!("caller `{name}` (credential: {credential}; roles: {roles}) needs {needed} for {rpc}");
    if caller.is_anonymous() {
        return unauthenticated(&format!(
            "{problem}; send a client certificate (--tls) or a token (--token-file or BERTH_TOKEN)"
        ));
    }
    let next = if caller.omits_groups {
        GROUPS_OMITTED
    } else if has_role_file {
        "use another credential, or ask an administrator to grant the role in the role file"
    } else {
        "this node has no role file, so start it with --access FILE or use a node's certificate"
    };
    ApiError::with_reason(Code::PermissionDenied, ErrorReason::PermissionDenied, format!("{problem}; {next}"))
        .into()
}

pub(super) fn not_bearer() -> Status {
    unauthenticated("the authorization header is invalid; send `Bearer TOKEN`")
}

pub(super) fn bad_token(error: &TokenError) -> Status {
    if error.is_unavailable() {
        return ApiError::with_reason(Code::Unavailable, ErrorReason::IssuerUnavailable, error).into();
    }
    unauthenticated(&error.to_string())
}

fn unauthenticated(message: &str) -> Status {
    ApiError::with_reason(Code::Unauthenticated, ErrorReason::Unauthenticated, message).into()
}
