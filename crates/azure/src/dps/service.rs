//! The DPS service API: enrollments, enrollment groups and registration states.

use std::sync::Arc;

use futures_util::stream::Stream;
use http::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::attestation::Attestation;
use super::bulk::{self, BulkMode, BulkResult};
use super::enrollment::{EnrollmentGroup, IndividualEnrollment};
use super::registration::RegistrationState;
use super::{FALLBACK_API_VERSION, SERVICE_API_VERSION};
use crate::client::{
    Client, EtagFormat, HostClient, IfMatch, Page, Query, Request, RetryPolicy, check_id, impl_call_options,
    pages, path,
};
use crate::credential::Credential;
use crate::error::{AzureError, ResourceKind};
use crate::id::{EnrollmentGroupId, HostName, RegistrationId};

const ENROLLMENTS: &str = "enrollments";
const GROUPS: &str = "enrollmentGroups";
const REGISTRATIONS: &str = "registrations";

/// A client for one DPS instance. Cheap to clone.
///
/// The DPS documentation lists the permissions for each operation under "Control access".
#[derive(Debug, Clone)]
pub struct Service {
    host_client: HostClient,
}

impl_call_options!(Service);

#[derive(Serialize)]
struct QueryBody<'a> {
    query: &'a str,
}

#[derive(Serialize)]
struct BulkRequest<'a> {
    mode: &'a BulkMode,
    #[serde(skip_serializing_if = "Option::is_none")]
    enrollments: Option<&'a [IndividualEnrollment]>,
    #[serde(rename = "enrollmentGroups", skip_serializing_if = "Option::is_none")]
    groups: Option<&'a [EnrollmentGroup]>,
}

impl Service {
    /// Creates a client for `host`, such as `contoso.azure-devices-provisioning.net`.
    pub fn new(client: Client, host: HostName, credential: Arc<Credential>) -> Self {
        let client = client.with_fallback_version(FALLBACK_API_VERSION);
        Self { host_client: HostClient { client, host, credential } }
    }

    /// Returns an enrollment with its registration state and without keys.
    pub async fn enrollment(&self, id: &RegistrationId) -> Result<IndividualEnrollment, AzureError> {
        let segments = [ENROLLMENTS, id.as_str()];
        let check = |returned: &IndividualEnrollment| returned.check(id);
        self.read("get enrollment", ResourceKind::Enrollment, &segments, "an enrollment", check).await
    }

    /// Requests an enrollment under exactly this API version, and discards it.
    pub async fn try_version(&self, id: &RegistrationId, version: &'static str) -> Result<(), AzureError> {
        let url_path = path(&[ENROLLMENTS, id.as_str()], version);
        let request = Request::get("get enrollment", ResourceKind::Enrollment, url_path);
        self.host_client.send_with_deadline(&request, self.host_client.client.deadline()).await.map(drop)
    }

    /// Creates or replaces an enrollment. Returns the stored enrollment with its keys.
    ///
    /// Fails with [`AzureError::Conflict`] if [`IfMatch::Absent`] does not hold, or with
    /// [`AzureError::PreconditionFailed`] if the etag is stale.
    pub async fn put_enrollment(
        &self,
        enrollment: &IndividualEnrollment,
        if_match: &IfMatch,
    ) -> Result<IndividualEnrollment, AzureError> {
        let segments = [ENROLLMENTS, enrollment.registration_id.as_str()];
        let request =
            self.put_request("put enrollment", ResourceKind::Enrollment, &segments, enrollment, if_match)?;
        let check = |returned: &IndividualEnrollment| returned.check(&enrollment.registration_id);
        self.host_client.send(request).await?.json_checked("an enrollment", check)
    }

    /// Deletes an enrollment, but not the device's hub identity. [`IfMatch::Absent`] is invalid.
    pub async fn delete_enrollment(&self, id: &RegistrationId, if_match: &IfMatch) -> Result<(), AzureError> {
        self.delete("delete enrollment", ResourceKind::Enrollment, &[ENROLLMENTS, id.as_str()], if_match)
            .await
    }

    /// Returns an enrollment's attestation, including keys.
    pub async fn attestation(&self, id: &RegistrationId) -> Result<Attestation, AzureError> {
        let segments = [ENROLLMENTS, id.as_str(), "attestationmechanism"];
        self.get_attestation("get attestation", ResourceKind::Enrollment, &segments).await
    }

    /// Lists enrollments without keys or registration states.
    pub fn enrollments(
        &self,
        query: Query,
    ) -> impl Stream<Item = Result<Page<IndividualEnrollment>, AzureError>> + Send + use<> {
        self.query(
            "query enrollments",
            query,
            [ENROLLMENTS, "query"].map(str::to_owned),
            &["Enrollment"],
            "enrollments",
        )
    }

    /// Changes 1 to 10 distinct enrollments. With [`BulkMode::UpdateIfMatchEtag`], each needs an etag.
    pub async fn bulk_enrollments(
        &self,
        mode: &BulkMode,
        enrollments: &[IndividualEnrollment],
    ) -> Result<BulkResult, AzureError> {
        const OPERATION: &str = "bulk enrollments";
        let items = enrollments.iter().map(|item| (item.registration_id.to_lower(), item.etag.as_ref()));
        bulk::check(OPERATION, mode, items)?;
        let body = BulkRequest { mode, enrollments: Some(enrollments), groups: None };
        self.bulk(OPERATION, ResourceKind::Enrollment, ENROLLMENTS, mode, &body).await
    }

    /// Returns a group without keys.
    pub async fn group(&self, id: &EnrollmentGroupId) -> Result<EnrollmentGroup, AzureError> {
        let check = |returned: &EnrollmentGroup| check_id(id, &returned.enrollment_group_id);
        let segments = [GROUPS, id.as_str()];
        self.read("get group", ResourceKind::EnrollmentGroup, &segments, "an enrollment group", check).await
    }

    /// Creates or replaces a group. See [`Service::put_enrollment`].
    pub async fn put_group(
        &self,
        group: &EnrollmentGroup,
        if_match: &IfMatch,
    ) -> Result<EnrollmentGroup, AzureError> {
        let segments = [GROUPS, group.enrollment_group_id.as_str()];
        let request =
            self.put_request("put group", ResourceKind::EnrollmentGroup, &segments, group, if_match)?;
        let check =
            |returned: &EnrollmentGroup| check_id(&group.enrollment_group_id, &returned.enrollment_group_id);
        self.host_client.send(request).await?.json_checked("an enrollment group", check)
    }

    /// Deletes a group. Its devices stay in their hubs.
    pub async fn delete_group(&self, id: &EnrollmentGroupId, if_match: &IfMatch) -> Result<(), AzureError> {
        self.delete("delete group", ResourceKind::EnrollmentGroup, &[GROUPS, id.as_str()], if_match).await
    }

    /// Returns a group's attestation, including keys.
    pub async fn group_attestation(&self, id: &EnrollmentGroupId) -> Result<Attestation, AzureError> {
        let segments = [GROUPS, id.as_str(), "attestationmechanism"];
        self.get_attestation("get group attestation", ResourceKind::EnrollmentGroup, &segments).await
    }

    /// Lists groups without keys.
    pub fn groups(
        &self,
        query: Query,
    ) -> impl Stream<Item = Result<Page<EnrollmentGroup>, AzureError>> + Send + use<> {
        self.query(
            "query groups",
            query,
            [GROUPS, "query"].map(str::to_owned),
            &["EnrollmentGroup"],
            "enrollment groups",
        )
    }

    /// Changes 1 to 10 distinct groups. See [`Service::bulk_enrollments`].
    pub async fn bulk_groups(
        &self,
        mode: &BulkMode,
        groups: &[EnrollmentGroup],
    ) -> Result<BulkResult, AzureError> {
        const OPERATION: &str = "bulk groups";
        let items = groups.iter().map(|item| (item.enrollment_group_id.to_lower(), item.etag.as_ref()));
        bulk::check(OPERATION, mode, items)?;
        let body = BulkRequest { mode, enrollments: None, groups: Some(groups) };
        self.bulk(OPERATION, ResourceKind::EnrollmentGroup, GROUPS, mode, &body).await
    }

    /// Returns a registration state. Fails with [`crate::Missing::Registration`] if the device never
    /// registered.
    pub async fn registration(&self, id: &RegistrationId) -> Result<RegistrationState, AzureError> {
        let segments = [REGISTRATIONS, id.as_str()];
        let check = |returned: &RegistrationState| returned.check_record(id);
        self.read("get registration", ResourceKind::Registration, &segments, "a registration state", check)
            .await
    }

    /// Deletes a registration state. The hub identity remains, and the device can register again.
    pub async fn delete_registration(
        &self,
        id: &RegistrationId,
        if_match: &IfMatch,
    ) -> Result<(), AzureError> {
        self.delete(
            "delete registration",
            ResourceKind::Registration,
            &[REGISTRATIONS, id.as_str()],
            if_match,
        )
        .await
    }

    /// Lists the registration states of a group's devices.
    pub fn registrations(
        &self,
        group: &EnrollmentGroupId,
        query: Query,
    ) -> impl Stream<Item = Result<Page<RegistrationState>, AzureError>> + Send + use<> {
        let segments = [REGISTRATIONS, group.as_str(), "query"].map(str::to_owned);
        self.query("query registrations", query, segments, &["DeviceRegistration"], "registration states")
    }

    async fn read<T: DeserializeOwned>(
        &self,
        operation: &'static str,
        resource_kind: ResourceKind,
        segments: &[&str],
        expected: &'static str,
        check: impl FnOnce(&T) -> Result<(), String>,
    ) -> Result<T, AzureError> {
        let request = Request::get(operation, resource_kind, path(segments, SERVICE_API_VERSION));
        self.host_client.send(request).await?.json_checked(expected, check)
    }

    fn put_request(
        &self,
        operation: &'static str,
        resource_kind: ResourceKind,
        segments: &[&str],
        body: &impl Serialize,
        if_match: &IfMatch,
    ) -> Result<Request, AzureError> {
        Request::new(operation, resource_kind, Method::PUT, path(segments, SERVICE_API_VERSION))
            .if_match(if_match, EtagFormat::Bare)?
            .json(body)
    }

    async fn delete(
        &self,
        operation: &'static str,
        resource_kind: ResourceKind,
        segments: &[&str],
        if_match: &IfMatch,
    ) -> Result<(), AzureError> {
        if *if_match == IfMatch::Absent {
            return Err(AzureError::invalid(
                operation,
                "IfMatch::Absent is invalid for a delete; use IfMatch::Any",
            ));
        }
        let request =
            Request::new(operation, resource_kind, Method::DELETE, path(segments, SERVICE_API_VERSION))
                .if_match(if_match, EtagFormat::Bare)?
                .success_statuses(&[204]);
        self.host_client.send(request).await.map(drop)
    }

    async fn get_attestation(
        &self,
        operation: &'static str,
        resource_kind: ResourceKind,
        segments: &[&str],
    ) -> Result<Attestation, AzureError> {
        let request =
            Request::new(operation, resource_kind, Method::POST, path(segments, SERVICE_API_VERSION))
                .read_only();
        self.host_client.send(request).await?.json("an attestation mechanism")
    }

    async fn bulk(
        &self,
        operation: &'static str,
        resource_kind: ResourceKind,
        collection: &str,
        mode: &BulkMode,
        body: &BulkRequest<'_>,
    ) -> Result<BulkResult, AzureError> {
        // Without etags, a retry could overwrite another writer's change.
        let retry_policy = if *mode == BulkMode::UpdateIfMatchEtag {
            RetryPolicy::Idempotent
        } else {
            RetryPolicy::IfNotExecuted
        };
        let request =
            Request::new(operation, resource_kind, Method::POST, path(&[collection], SERVICE_API_VERSION))
                .retry_policy(retry_policy)
                .success_statuses(&[200, 400])
                .json(body)?;
        self.host_client.send(request).await?.bulk_result(&self.host_client, resource_kind)
    }

    fn query<T: DeserializeOwned + Send, const N: usize>(
        &self,
        operation: &'static str,
        query: Query,
        segments: [String; N],
        item_types: &'static [&'static str],
        expected: &'static str,
    ) -> impl Stream<Item = Result<Page<T>, AzureError>> + Send + use<T, N> {
        let text = query.text.clone();
        pages(self.host_client.clone(), query, item_types, expected, move || {
            let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
            Request::new(
                operation,
                ResourceKind::EnrollmentGroup,
                Method::POST,
                path(&segments, SERVICE_API_VERSION),
            )
            .read_only()
            .json(&QueryBody { query: &text })
        })
    }
}
