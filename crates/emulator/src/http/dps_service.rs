//! The service API of DPS (DPS REST API: enrollments, enrollment groups, registrations).

use http::Method;
use serde_json::Value;

use super::EmulatorService;
use super::access::{self, AccessDecision, AccessRequirement};
use super::request::{ApiRequest, is_version_since};
use super::response::{ApiResponse, RequestTrace};
use crate::auth::AccessRight;
use crate::config::ErrorBody;
use crate::world::{DpsApiError, DpsQuota, EnrollmentKind, Object};

/// The oldest supported API version (DPS REST API, versions).
const VERSION_FIRST: &str = "2018-09-01";

/// Enrollment fields that older API versions lack, each with the version that introduced it.
const VERSIONED_FIELDS: [(&str, &str); 5] = [
    ("credentialPolicyName", "2025-07-01"),
    ("certificatePolicyResourceId", "2026-07-01"),
    ("namespaceName", "2026-11-01"),
    ("certificateAuthorityName", "2026-11-01"),
    ("certificatePolicyName", "2026-11-01"),
];

/// The DPS message size limit.
pub(super) const BODY_BYTES_MAX: usize = 96 * 1_024;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum DpsOperation {
    Get(EnrollmentKind, String),
    Put(EnrollmentKind, String),
    Delete(EnrollmentKind, String),
    Query(EnrollmentKind),
    Bulk(EnrollmentKind),
    Attestation(EnrollmentKind, String),
    GetRegistration(String),
    DeleteRegistration(String),
    QueryRegistrations(String),
}

pub(super) enum DpsRoute {
    Matched(DpsOperation),
    WrongMethod,
    NotFound,
}

/// Fixed path segments are case-insensitive, because SDKs differ.
pub(super) fn route(request: &ApiRequest) -> DpsRoute {
    let path: Vec<&str> = request.path.iter().map(String::as_str).collect();
    let is = |text: &str, literal: &str| text.eq_ignore_ascii_case(literal);
    let kind = match path.first() {
        Some(first) if is(first, "enrollments") => Some(EnrollmentKind::Individual),
        Some(first) if is(first, "enrollmentGroups") => Some(EnrollmentKind::Group),
        Some(first) if is(first, "registrations") => None,
        _ => return DpsRoute::NotFound,
    };
    let post = request.method == Method::POST;
    let matched = |operation| DpsRoute::Matched(operation);
    match (kind, &path[1..]) {
        (Some(kind), []) if post => matched(DpsOperation::Bulk(kind)),
        (Some(kind), [last]) if post && is(last, "query") => matched(DpsOperation::Query(kind)),
        (Some(kind), [id]) => match request.method {
            Method::GET => matched(DpsOperation::Get(kind, (*id).to_owned())),
            Method::PUT => matched(DpsOperation::Put(kind, (*id).to_owned())),
            Method::DELETE => matched(DpsOperation::Delete(kind, (*id).to_owned())),
            _ => DpsRoute::WrongMethod,
        },
        (Some(kind), [id, last]) if is(last, "attestationmechanism") => match post {
            true => matched(DpsOperation::Attestation(kind, (*id).to_owned())),
            false => DpsRoute::WrongMethod,
        },
        (None, [id]) => match request.method {
            Method::GET => matched(DpsOperation::GetRegistration((*id).to_owned())),
            Method::DELETE => matched(DpsOperation::DeleteRegistration((*id).to_owned())),
            _ => DpsRoute::WrongMethod,
        },
        (None, [id, last]) if is(last, "query") => match post {
            true => matched(DpsOperation::QueryRegistrations((*id).to_owned())),
            false => DpsRoute::WrongMethod,
        },
        (_, []) => DpsRoute::WrongMethod,
        _ => DpsRoute::NotFound,
    }
}

impl DpsOperation {
    /// The name used by faults and call counters.
    pub(super) fn name(&self) -> &'static str {
        use EnrollmentKind::{Group, Individual};
        match self {
            DpsOperation::Get(Individual, _) => "dps.enrollment.get",
            DpsOperation::Get(Group, _) => "dps.group.get",
            DpsOperation::Put(Individual, _) => "dps.enrollment.put",
            DpsOperation::Put(Group, _) => "dps.group.put",
            DpsOperation::Delete(Individual, _) => "dps.enrollment.delete",
            DpsOperation::Delete(Group, _) => "dps.group.delete",
            DpsOperation::Query(Individual) => "dps.enrollment.query",
            DpsOperation::Query(Group) => "dps.group.query",
            DpsOperation::Bulk(Individual) => "dps.enrollment.bulk",
            DpsOperation::Bulk(Group) => "dps.group.bulk",
            DpsOperation::Attestation(Individual, _) => "dps.enrollment.attestation",
            DpsOperation::Attestation(Group, _) => "dps.group.attestation",
            DpsOperation::GetRegistration(_) => "dps.registration.get",
            DpsOperation::DeleteRegistration(_) => "dps.registration.delete",
            DpsOperation::QueryRegistrations(_) => "dps.registration.query",
        }
    }

    fn right(&self) -> AccessRight {
        match self {
            DpsOperation::Get(..) | DpsOperation::Query(_) => AccessRight::EnrollmentRead,
            // The right for reading the attestation is undocumented. It returns keys, so require write
            // access.
            DpsOperation::Put(..)
            | DpsOperation::Delete(..)
            | DpsOperation::Bulk(_)
            | DpsOperation::Attestation(..) => AccessRight::EnrollmentWrite,
            DpsOperation::GetRegistration(_) | DpsOperation::QueryRegistrations(_) => {
                AccessRight::RegistrationStatusRead
            }
            DpsOperation::DeleteRegistration(_) => AccessRight::RegistrationStatusWrite,
        }
    }

    fn has_body(&self) -> bool {
        matches!(
            self,
            DpsOperation::Put(..)
                | DpsOperation::Query(_)
                | DpsOperation::Bulk(_)
                | DpsOperation::QueryRegistrations(_)
        )
    }

    fn is_read(&self) -> bool {
        matches!(self.right(), AccessRight::EnrollmentRead | AccessRight::RegistrationStatusRead)
    }
}

pub(super) fn handle(
    service: &EmulatorService,
    dps_index: usize,
    operation: &DpsOperation,
    request: &ApiRequest,
    trace: &RequestTrace,
) -> ApiResponse {
    match execute(service, dps_index, operation, request) {
        Ok(response) => response,
        Err(error) => {
            let body_is_optional = matches!(error.status, 401 | 403 | 412 | 429);
            let mut response = ApiResponse::dps_error(&error, trace);
            if body_is_optional && service.switches.service_error_body == ErrorBody::Empty {
                response.body.clear();
                response.headers.retain(|(name, _)| *name == "retry-after");
            }
            response
        }
    }
}

fn execute(
    service: &EmulatorService,
    dps_index: usize,
    operation: &DpsOperation,
    request: &ApiRequest,
) -> Result<ApiResponse, DpsApiError> {
    let version = request.parameter("api-version").unwrap_or_default();
    let is_too_new = service.switches.dps_api_version_max.as_deref().is_some_and(|max| version > max);
    if !is_version_since(version, VERSION_FIRST) || is_too_new {
        let status = service.switches.unsupported_version_status;
        return Err(DpsApiError::new(
            status,
            u32::from(status) * 1_000 + 1,
            "The api-version is missing or not supported.",
        ));
    }
    service.with_world(|world, now| {
        let requirement = AccessRequirement {
            policies: &world.dps[dps_index].policies,
            bearers: &service.bearers,
            audience: crate::auth::dps_audience(&world.dps[dps_index].host),
            right: operation.right(),
            is_read: operation.is_read(),
            host: &world.dps[dps_index].host,
            allow_scheme: world.switches.accept_scheme_in_resource,
            now,
        };
        match access::check(request, &requirement) {
            AccessDecision::Granted => {}
            AccessDecision::Missing => return Err(DpsApiError::new(401, 401_000, "Unauthorized")),
            AccessDecision::Unauthorized => return Err(DpsApiError::unauthorized()),
            AccessDecision::Forbidden => return Err(DpsApiError::forbidden(&world.switches)),
        }
        let operations = match operation {
            DpsOperation::Bulk(_) if world.switches.bulk_counts_each_enrollment => {
                let body = request.json().unwrap_or_default();
                let items = body["enrollments"].as_array().or(body["enrollmentGroups"].as_array());
                items.map_or(1, |items| items.len().max(1) as u64)
            }
            _ => 1,
        };
        world.charge_dps_quota(dps_index, DpsQuota::Service(operations), now)?;
        if request.body.len() > BODY_BYTES_MAX {
            return Err(DpsApiError::new(413, 413_000, "The request body is too large."));
        }
        if operation.has_body() && !request.is_json() {
            return Err(DpsApiError::media_type());
        }
        world.with_dps(dps_index, now, |dps, env| {
            let invalid = |error: super::request::InvalidBody| DpsApiError::argument(error.0);
            let object = |object| Ok(ApiResponse::json(200, &Value::Object(object)));
            // An older version hides newer fields in reads and drops them in writes.
            let strip = |enrollment: &mut Object| {
                for (field, since) in VERSIONED_FIELDS {
                    if !is_version_since(version, since) {
                        enrollment.remove(field);
                    }
                }
            };
            let query = || {
                let body = request.object_or_empty().map_err(invalid)?;
                Ok::<_, DpsApiError>(body.get("query").and_then(Value::as_str).unwrap_or_default().to_owned())
            };
            match operation {
                DpsOperation::Get(kind, id) => {
                    let mut enrollment = dps.get(*kind, id, env)?;
                    strip(&mut enrollment);
                    object(enrollment)
                }
                DpsOperation::Put(kind, id) => {
                    let mut body = request.object().map_err(invalid)?;
                    strip(&mut body);
                    object(dps.put(*kind, id, body, request.if_match(), env)?)
                }
                DpsOperation::Delete(kind, id) => {
                    dps.delete(*kind, id, request.if_match(), env)?;
                    Ok(ApiResponse::empty(204))
                }
                DpsOperation::Query(kind) => {
                    let mut page = dps.query(*kind, &query()?, &request.page(), env)?;
                    page.rows.iter_mut().filter_map(Value::as_object_mut).for_each(strip);
                    Ok(ApiResponse::page(page))
                }
                DpsOperation::Bulk(kind) => {
                    let mut body = request.object().map_err(invalid)?;
                    let items = body.get_mut(kind.bulk_field()).and_then(Value::as_array_mut);
                    items.into_iter().flatten().filter_map(Value::as_object_mut).for_each(strip);
                    object(dps.bulk(*kind, body, env)?)
                }
                DpsOperation::Attestation(kind, id) => object(dps.attestation(*kind, id)?),
                DpsOperation::GetRegistration(id) => object(dps.get_registration(id, env)?),
                DpsOperation::DeleteRegistration(id) => {
                    dps.delete_registration(id, request.if_match(), env)?;
                    Ok(ApiResponse::empty(204))
                }
                DpsOperation::QueryRegistrations(group) => {
                    Ok(ApiResponse::page(dps.query_registrations(group, &query()?, &request.page(), env)?))
                }
            }
        })
    })
}
