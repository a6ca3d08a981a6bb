//! Token endpoints: managed identity (`GET /msi/token`) and workload identity (`POST /TENANT/oauth2/v2.0/token`).

use percent_encoding::percent_decode_str;
use serde_json::json;

use super::{ApiRequest, ApiResponse, EmulatorService};
use crate::auth::Secret;
use crate::clock::guid;
use crate::config::BearerConfig;

/// Answers a token request. Returns `None` for any other request.
pub(super) fn handle(service: &EmulatorService, request: &ApiRequest) -> Option<ApiResponse> {
    let (operation, response) = match (request.method.as_str(), request.path.as_slice()) {
        ("GET", path) if path == ["msi", "token"] => ("entra.managed", managed(service, request)),
        ("POST", [_tenant, rest @ ..]) if rest == ["oauth2", "v2.0", "token"] => {
            ("entra.workload", workload(service, request))
        }
        _ => return None,
    };
    service.count(operation, response.status);
    Some(response)
}

fn managed(service: &EmulatorService, request: &ApiRequest) -> ApiResponse {
    let header = request.header("x-identity-header").unwrap_or_default();
    let entra = &service.bearers.entra;
    let read_only = entra.reader_header.as_ref().is_some_and(|expected| expected.is(header));
    if !read_only && !entra.identity_header.as_ref().is_some_and(|expected| expected.is(header)) {
        return ApiResponse::json(401, &json!({ "error": "invalid_request" }));
    }
    issue(service, request.parameter("client_id"), request.parameter("resource"), read_only)
}

fn workload(service: &EmulatorService, request: &ApiRequest) -> ApiResponse {
    let form = String::from_utf8_lossy(&request.body);
    let field = |name: &str| {
        let value = form.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
        percent_decode_str(value.unwrap_or_default()).decode_utf8_lossy().into_owned()
    };
    let assertion = field("client_assertion");
    if !service.bearers.entra.federated_token.as_ref().is_some_and(|expected| expected.is(assertion.trim())) {
        return ApiResponse::json(401, &json!({ "error": "invalid_client", "error_codes": [700_213] }));
    }
    issue(service, Some(&field("client_id")), field("scope").strip_suffix("/.default"), false)
}

fn issue(
    service: &EmulatorService,
    client_id: Option<&str>,
    audience: Option<&str>,
    read_only: bool,
) -> ApiResponse {
    let entra = &service.bearers.entra;
    if client_id.is_some_and(|id| !entra.client_ids.iter().any(|known| known.eq_ignore_ascii_case(id))) {
        return ApiResponse::json(400, &json!({ "error": "unauthorized_client" }));
    }
    let Some(audience) = audience else {
        return ApiResponse::json(400, &json!({ "error": "invalid_scope" }));
    };
    let mut bytes = [0; 16];
    service.random.fill(&mut bytes);
    let token = format!("emulated-token.{}", guid(bytes));
    let expires_at = service.clock.now().unix_seconds() + u64::from(entra.token_lifetime_s);
    service.bearers.add(BearerConfig {
        token: Secret::new(token.clone()),
        read_only,
        audience: Some(audience.to_owned()),
        expires_at: Some(expires_at),
    });
    let body = json!({
        "access_token": token,
        "token_type": "Bearer",
        "resource": audience,
        "expires_in": entra.token_lifetime_s,
        "expires_on": expires_at.to_string(),
    });
    ApiResponse::json(200, &body)
}
