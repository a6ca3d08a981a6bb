//! A mock of Azure with configurable responses, call counters and delays.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use berth_azure::hub::{DeviceStatus, Identity};
use berth_core::reconcile::{ObservedIdentity, ObservedRegistration};
use berth_core::{HubName, RegistrationId, Scope};
use berth_reconcile::{
    AzureApi, AzureApiError, Cursor, EnrollmentRecord, EnrollmentRow, GroupRow, IdentityRow, Listing,
    MayWrite, RegistrationRow, SkippedWrites, WriteMethod,
};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::bed::SCOPE;

#[derive(Default)]
struct MockState {
    registrations: HashMap<String, Result<Option<ObservedRegistration>, AzureApiError>>,
    identities: HashMap<String, Result<ObservedIdentity, AzureApiError>>,
    /// (hub, device) pairs that are missing regardless of `identities`.
    removed: HashSet<(String, String)>,
    lacks_hub_credentials: bool,
    enrollment_rows: Vec<EnrollmentRow>,
    group_rows: HashMap<String, Vec<RegistrationRow>>,
    identity_rows: HashMap<String, Vec<IdentityRow>>,
    enrollments: HashMap<String, ObservedRegistration>,
    registration_queries: usize,
    calls: usize,
    /// Pages of enrollments that were read. They also count in `calls`.
    enrollment_pages: usize,
    /// Enrollments that were rewritten.
    written: usize,
}

#[derive(Clone)]
pub struct MockAzure {
    state: Arc<Mutex<MockState>>,
    paused: watch::Sender<bool>,
    writes_paused: watch::Sender<bool>,
    /// Writes that have started, including those that are paused or later fenced.
    writes_started: watch::Sender<usize>,
    count: watch::Sender<usize>,
}

impl MockAzure {
    pub fn new() -> Self {
        Self {
            state: Arc::default(),
            paused: watch::Sender::new(false),
            writes_paused: watch::Sender::new(false),
            writes_started: watch::Sender::new(0),
            count: watch::Sender::new(0),
        }
    }

    /// Sets the response to a registration query. For a scope other than [`SCOPE`], pass `scope/id`.
    pub fn set_registration(&self, id: &str, response: Result<Option<ObservedRegistration>, AzureApiError>) {
        self.state.lock().registrations.insert(id.to_owned(), response);
    }

    pub fn set_identity(&self, id: &str, response: Result<ObservedIdentity, AzureApiError>) {
        self.state.lock().identities.insert(id.to_owned(), response);
    }

    /// Makes the identity missing on one hub only.
    pub fn remove_identity(&self, hub: &str, id: &str) {
        self.state.lock().removed.insert((hub.to_owned(), id.to_owned()));
    }

    pub fn set_enrollment(&self, id: &str, response: ObservedRegistration) {
        self.state.lock().enrollments.insert(id.to_owned(), response);
    }

    /// Adds a row to the enrollment listing.
    pub fn enroll(&self, registration: &str, device: &str, is_disabled: bool) {
        self.state.lock().enrollment_rows.push(EnrollmentRow {
            policy: Default::default(),
            registration: registration.parse().unwrap(),
            device: device.parse().unwrap(),
            is_disabled,
            state: None,
        });
    }

    pub fn clear_enrollments(&self) {
        self.state.lock().enrollment_rows.clear();
    }

    /// Adds a row to a group's registration listing.
    pub fn group(&self, group: &str, id: &str, seen: ObservedRegistration) {
        let row = RegistrationRow {
            registration: id.parse().unwrap(),
            device: id.parse().unwrap(),
            state: seen,
            recorded_hub: None,
        };
        self.state.lock().group_rows.entry(group.to_owned()).or_default().push(row);
    }

    /// Adds a row to a hub's identity listing.
    pub fn list(&self, hub: &str, device: &str, is_enabled: bool) {
        let identity = if is_enabled { ObservedIdentity::Enabled } else { ObservedIdentity::Disabled };
        let row = IdentityRow { device: device.parse().unwrap(), identity };
        self.state.lock().identity_rows.entry(hub.to_owned()).or_default().push(row);
    }

    async fn page<T: Clone>(
        &self,
        from: Option<&Cursor>,
        rows: impl FnOnce(&MockState) -> Vec<T>,
    ) -> Listing<T> {
        let all = self.handle_call(false, rows).await;
        let start: usize = from.map_or(0, |Cursor(offset)| offset.parse().unwrap());
        let end = all.len().min(start + PAGE_ROWS);
        let next = (end < all.len()).then(|| Cursor(end.to_string()));
        Listing { rows: all[start..end].to_vec(), malformed: 0, next }
    }

    /// Delays all responses until [`Self::release`].
    pub fn hold(&self) {
        self.paused.send_replace(true);
    }

    pub fn release(&self) {
        self.paused.send_replace(false);
    }

    /// Delays writes, before their fence check, until [`Self::release_writes`].
    pub fn hold_writes(&self) {
        self.writes_paused.send_replace(true);
    }

    pub fn release_writes(&self) {
        self.writes_paused.send_replace(false);
    }

    /// Waits until a write has started.
    pub async fn wait_for_write(&self) {
        self.writes_started.subscribe().wait_for(|writes_started| *writes_started > 0).await.unwrap();
    }

    pub fn registration_queries(&self) -> usize {
        self.state.lock().registration_queries
    }

    pub fn written(&self) -> usize {
        self.state.lock().written
    }

    pub fn set_hub_credentials(&self, are_configured: bool) {
        self.state.lock().lacks_hub_credentials = !are_configured;
    }

    pub fn enrollment_pages(&self) -> usize {
        self.state.lock().enrollment_pages
    }

    /// Returns the number of calls, without pages of enrollments.
    pub fn device_calls(&self) -> usize {
        self.calls() - self.enrollment_pages()
    }

    pub fn calls(&self) -> usize {
        self.state.lock().calls
    }

    /// Waits until the total number of calls reaches `count`.
    pub async fn wait_for_calls(&self, count: usize) {
        self.count.subscribe().wait_for(|calls| *calls >= count).await.unwrap();
    }

    async fn handle_call<T>(&self, is_registration: bool, respond: impl FnOnce(&MockState) -> T) -> T {
        let response = {
            let mut state = self.state.lock();
            state.registration_queries += usize::from(is_registration);
            state.calls += 1;
            self.count.send_replace(state.calls);
            respond(&state)
        };
        self.paused.subscribe().wait_for(|paused| !paused).await.unwrap();
        response
    }
}

pub fn identity_body(id: &berth_azure::id::DeviceId, identity: ObservedIdentity) -> Option<Identity> {
    let status = match identity {
        ObservedIdentity::Missing => return None,
        ObservedIdentity::Disabled => DeviceStatus::Disabled,
        _ => DeviceStatus::Enabled,
    };
    let mut body = Identity::new(id.clone());
    body.status = Some(status);
    Some(body)
}

impl AzureApi for MockAzure {
    fn has_hub_credential(&self, _: &HubName) -> bool {
        !self.state.lock().lacks_hub_credentials
    }

    fn registration<'a>(
        &'a self,
        scope: &'a Scope,
        id: &'a RegistrationId,
    ) -> BoxFuture<'a, Result<Option<ObservedRegistration>, AzureApiError>> {
        let scoped_id = format!("{}/{id}", scope.name);
        let key = if scope.name.as_str() == SCOPE { id.as_str() } else { &scoped_id };
        let response = self.state.lock().registrations.get(key).cloned();
        let respond = |_: &MockState| response.unwrap_or(Ok(None));
        Box::pin(self.handle_call(true, respond))
    }

    fn enrollment<'a>(
        &'a self,
        _: &'a Scope,
        id: &'a RegistrationId,
    ) -> BoxFuture<'a, Result<Option<ObservedRegistration>, AzureApiError>> {
        Box::pin(self.handle_call(false, |state| Ok(state.enrollments.get(id.as_str()).cloned())))
    }

    fn read_identity<'a>(
        &'a self,
        hub: &'a HubName,
        id: &'a berth_azure::id::DeviceId,
    ) -> BoxFuture<'a, Result<Option<Identity>, AzureApiError>> {
        let respond = |state: &MockState| {
            if state.removed.contains(&(hub.to_string(), id.as_str().to_owned())) {
                return Ok(None);
            }
            let identity =
                state.identities.get(id.as_str()).cloned().unwrap_or(Ok(ObservedIdentity::Missing))?;
            Ok(identity_body(id, identity))
        };
        Box::pin(self.handle_call(false, respond))
    }

    fn read_enrollment<'a>(
        &'a self,
        _: &'a Scope,
        id: &'a RegistrationId,
    ) -> BoxFuture<'a, Result<Option<EnrollmentRecord>, AzureApiError>> {
        Box::pin(self.handle_call(false, |mock| {
            let state =
                mock.enrollments.get(id.as_str()).cloned().unwrap_or(ObservedRegistration::Unassigned);
            Ok(Some(EnrollmentRecord {
                registration: id.clone(),
                state,
                policy: Default::default(),
                body: None,
            }))
        }))
    }

    fn write_enrollments<'a>(
        &'a self,
        _: &'a Scope,
        _: Vec<(EnrollmentRecord, HubName)>,
        _: WriteMethod,
        permit: &'a MayWrite<'a>,
    ) -> BoxFuture<'a, Result<SkippedWrites, AzureApiError>> {
        Box::pin(async move {
            self.writes_started.send_modify(|writes_started| *writes_started += 1);
            self.writes_paused.subscribe().wait_for(|paused| !paused).await.unwrap();
            permit()?;
            self.state.lock().written += 1;
            Ok(SkippedWrites::default())
        })
    }

    fn enrollments<'a>(
        &'a self,
        _: &'a Scope,
        from: Option<&Cursor>,
    ) -> BoxFuture<'a, Result<Listing<EnrollmentRow>, AzureApiError>> {
        self.state.lock().enrollment_pages += 1;
        let from = from.cloned();
        Box::pin(async move { Ok(self.page(from.as_ref(), |state| state.enrollment_rows.clone()).await) })
    }

    fn groups<'a>(
        &'a self,
        _: &'a Scope,
        from: Option<&Cursor>,
    ) -> BoxFuture<'a, Result<Listing<GroupRow>, AzureApiError>> {
        let from = from.cloned();
        let groups = |state: &MockState| {
            state
                .group_rows
                .keys()
                .map(|name| GroupRow { name: name.clone(), ..GroupRow::default() })
                .collect()
        };
        Box::pin(async move { Ok(self.page(from.as_ref(), groups).await) })
    }

    fn registrations<'a>(
        &'a self,
        _: &'a Scope,
        group: &str,
        from: Option<&Cursor>,
    ) -> BoxFuture<'a, Result<Listing<RegistrationRow>, AzureApiError>> {
        let (group, from) = (group.to_owned(), from.cloned());
        Box::pin(async move { Ok(self.page(from.as_ref(), |state| state.group_rows[&group].clone()).await) })
    }

    fn identities<'a>(
        &'a self,
        hub: &'a HubName,
        from: Option<&Cursor>,
    ) -> BoxFuture<'a, Result<Listing<IdentityRow>, AzureApiError>> {
        let from = from.cloned();
        let identity_rows =
            |state: &MockState| state.identity_rows.get(hub.as_str()).cloned().unwrap_or_default();
        Box::pin(async move { Ok(self.page(from.as_ref(), identity_rows).await) })
    }
}

const PAGE_ROWS: usize = 2;
