//! A conformance scenario for DPS and IoT Hub. The tests in `tests/sdk` run the same steps with Azure's SDKs.
//!
//! Test binaries include this module with `#[path]`, build a [`ScenarioTarget`] and call [`run`]. The target
//! needs one DPS instance with two linked hubs and a policy with all permissions on each. It must have no
//! resources named `scn-*`.
//!
//! Steps depend on earlier steps, so the first failure ends the run. They assert only documented or recorded
//! Azure behavior.

#[path = "scenarios/device.rs"]
mod device_api;
#[path = "scenarios/dps_service.rs"]
mod dps_service;
#[path = "scenarios/hub_reads.rs"]
pub mod hub_reads;
#[path = "scenarios/hub_service.rs"]
mod hub_service;

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use berth_azure::id::{DeviceId, EnrollmentGroupId, Etag, HostName, IdScope, RegistrationId};
use berth_azure::{
    AzureError, Budget, BudgetExhausted, Client, ClientClock, Credential, DeviceKey, Endpoints, IfMatch,
    KeySource, Missing, Outgoing, Page, Permit, SharedKey, Transport, dps, hub,
};
use futures_util::TryStreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::Stream;

/// The state of a simulated device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// Connected. Responds to every direct method with status 200 and the request's payload.
    Echoes,
    Offline,
}

/// Test controls that Azure's API does not offer.
pub trait Controls: Send + Sync {
    fn set_presence<'a>(
        &'a self,
        hub: &'a HostName,
        device: &'a DeviceId,
        presence: Presence,
    ) -> BoxFuture<'a, Result<(), String>>;

    /// If `slowly` is set, registrations report `assigning` for at least one poll.
    fn assign_slowly(&self, slowly: bool) -> BoxFuture<'_, Result<(), String>>;

    /// Rejects the next request to `host` with HTTP 429.
    fn throttle_once<'a>(&'a self, host: &'a HostName) -> BoxFuture<'a, Result<(), String>>;

    /// Makes all earlier writes visible to queries on `hub`.
    fn refresh_index<'a>(&'a self, hub: &'a HostName) -> BoxFuture<'a, Result<(), String>>;
}

/// The Azure implementation under test.
pub struct ScenarioTarget {
    pub endpoints: Endpoints,
    pub clock: Arc<dyn ClientClock>,
    /// Connection string of the DPS instance.
    pub dps: KeySource,
    pub dps_wrong_key: KeySource,
    pub device_host: HostName,
    pub id_scope: IdScope,
    /// Connection strings of the two linked hubs.
    pub hubs: [KeySource; 2],
    pub controls: Arc<dyn Controls>,
}

#[derive(Debug)]
pub struct StepError {
    pub step: &'static str,
    pub problem: String,
}

impl std::fmt::Display for StepError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "step `{}`: {}", self.step, self.problem)
    }
}

impl std::error::Error for StepError {}

type StepResult = Result<(), String>;

/// A step's name and function.
pub type Step = (&'static str, for<'a> fn(&'a ScenarioClients) -> BoxFuture<'a, StepResult>);

pub struct ScenarioClients {
    client: Client,
    dps: dps::Service,
    dps_wrong_key: dps::Service,
    hub_a: hub::Service,
    hub_b: hub::Service,
    device_host: HostName,
    id_scope: IdScope,
    controls: Arc<dyn Controls>,
}

pub fn steps() -> Vec<Step> {
    macro_rules! named {
        ($($module:ident $step:ident),* $(,)?) => {
            vec![$((
                stringify!($step),
                (|clients| Box::pin($module::$step(clients))) as for<'a> fn(&'a ScenarioClients) -> BoxFuture<'a, StepResult>,
            )),*]
        };
    }
    named![
        dps_service dps_generates_enrollment_keys,
        dps_service dps_enforces_etags,
        dps_service dps_lists_enrollments_page_by_page,
        dps_service dps_changes_enrollments_in_bulk,
        dps_service dps_stores_groups,
        dps_service dps_rejects_wrong_key,
        hub_service hub_keeps_identities,
        hub_service hub_changes_identities_in_bulk_and_lists_them,
        hub_service hub_keeps_twins,
        hub_service hub_calls_methods,
        hub_service hub_throttling_is_retried,
        device_api device_registers_and_is_found,
        device_api device_moves_when_it_registers_again,
        device_api device_moves_by_policy,
        device_api device_polls_while_assigning,
        device_api group_device_uses_derived_key,
        device_api device_is_refused,
        self resources_are_deleted,
    ]
}

/// Runs all steps in order. Returns their names, or the first failure.
pub async fn run(target: &ScenarioTarget) -> Result<Vec<&'static str>, StepError> {
    let clients = connect(target).map_err(|problem| StepError { step: "set up", problem })?;
    let mut completed = Vec::new();
    for (step, run_step) in steps() {
        run_step(&clients).await.map_err(|problem| StepError { step, problem })?;
        completed.push(step);
    }
    Ok(completed)
}

pub fn connect(target: &ScenarioTarget) -> Result<ScenarioClients, String> {
    let transport = Transport::new(target.endpoints.clone()).map_err(|error| error.to_string())?;
    let client = Client::new(transport, Arc::clone(&target.clock));
    let service = |source: &KeySource| {
        let credential = Credential::connection_string(source.clone()).map_err(|error| error.to_string())?;
        let host = credential.host().cloned().ok_or("a connection string without a host")?;
        Ok::<_, String>((client.clone(), host, credential))
    };
    let dps = |source| {
        service(source).map(|(client, host, credential)| dps::Service::new(client, host, credential))
    };
    let hub = |source| {
        service(source).map(|(client, host, credential)| hub::Service::new(client, host, credential))
    };
    Ok(ScenarioClients {
        dps: dps(&target.dps)?,
        dps_wrong_key: dps(&target.dps_wrong_key)?,
        hub_a: hub(&target.hubs[0])?,
        hub_b: hub(&target.hubs[1])?,
        device_host: target.device_host.clone(),
        id_scope: target.id_scope.clone(),
        controls: Arc::clone(&target.controls),
        client,
    })
}

const ENROLLMENT: &str = "scn-Dev-1";
const GROUP: &str = "scn-group-1";
const HUB_DEVICE: &str = "scn-Hub#1";
/// Enough items for three pages of ten.
const ITEM_COUNT: usize = 25;

fn registration(text: &str) -> RegistrationId {
    RegistrationId::new(text).unwrap_or_else(|error| panic!("{error}"))
}

fn device(text: &str) -> DeviceId {
    DeviceId::new(text).unwrap_or_else(|error| panic!("{error}"))
}

fn group() -> EnrollmentGroupId {
    EnrollmentGroupId::new(GROUP).unwrap_or_else(|error| panic!("{error}"))
}

fn numbered_id(index: usize) -> RegistrationId {
    registration(&format!("scn-many-{index}"))
}

fn new_enrollment(id: &RegistrationId) -> dps::IndividualEnrollment {
    dps::IndividualEnrollment::new(id.clone(), dps::Attestation::symmetric_made_by_dps())
}

fn ensure(condition: bool, expected: &str, actual: &impl Debug) -> StepResult {
    if condition { Ok(()) } else { Err(format!("expected {expected}, got {actual:?}")) }
}

fn expect_ok<T>(action: &str, result: Result<T, AzureError>) -> Result<T, String> {
    result.map_err(|error| format!("{action}: {error}"))
}

fn expect_error<T: Debug>(
    action: &str,
    result: Result<T, AzureError>,
    is_expected: impl Fn(&AzureError) -> bool,
) -> StepResult {
    match result {
        Err(error) if is_expected(&error) => Ok(()),
        other => Err(format!("{action}: expected a specific error, got {other:?}")),
    }
}

fn ignore_not_found(result: Result<(), AzureError>) -> StepResult {
    match result {
        Err(AzureError::NotFound { .. }) => Ok(()),
        other => expect_ok("delete if present", other),
    }
}

fn etag(etag: Option<&Etag>) -> Result<IfMatch, String> {
    etag.cloned().map(IfMatch::Etag).ok_or_else(|| "expected an etag, got none".to_owned())
}

fn is_stale(error: &AzureError) -> bool {
    matches!(error, AzureError::PreconditionFailed { .. })
}

async fn collect_pages<T>(
    stream: impl Stream<Item = Result<Page<T>, AzureError>>,
) -> Result<Vec<Page<T>>, String> {
    expect_ok("read all pages", stream.try_collect().await)
}

/// A budget that permits and counts all requests.
#[derive(Default)]
struct RequestCounter(AtomicU32);

impl Budget for RequestCounter {
    fn ask<'a>(&'a self, _request: Outgoing<'a>) -> BoxFuture<'a, Result<Permit, BudgetExhausted>> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Box::pin(async { Ok(Permit::free()) })
    }
}

impl ScenarioClients {
    /// Creates a device client with the primary key of its enrollment.
    async fn device(&self, id: &RegistrationId) -> Result<dps::Device, String> {
        let attestation = expect_ok("read the keys", self.dps.attestation(id).await)?;
        let keys = attestation.symmetric_key.ok_or("expected keys in the attestation, got none")?;
        let key = keys
            .primary_key()
            .ok_or("expected a primary key, got none")?
            .map_err(|error| error.to_string())?;
        self.device_with_key(id, key)
    }

    fn device_with_key(&self, id: &RegistrationId, key: SharedKey) -> Result<dps::Device, String> {
        let (client, host, scope) = (self.client.clone(), self.device_host.clone(), self.id_scope.clone());
        dps::Device::new(client, host, scope, id.clone(), DeviceKey::Held(key))
            .map_err(|error| error.to_string())
    }

    /// Reads, modifies and writes an enrollment, with its keys and etag.
    async fn update_enrollment(
        &self,
        id: &RegistrationId,
        change: impl FnOnce(&mut dps::IndividualEnrollment),
    ) -> StepResult {
        let mut enrollment = expect_ok("read before a change", self.dps.enrollment(id).await)?;
        enrollment.attestation = expect_ok("read the keys", self.dps.attestation(id).await)?;
        let if_match = etag(enrollment.etag.as_ref())?;
        change(&mut enrollment);
        expect_ok("write the change", self.dps.put_enrollment(&enrollment, &if_match).await).map(drop)
    }

    /// Registers a device and returns its hub and substatus.
    async fn register(&self, id: &RegistrationId) -> Result<(HostName, Option<dps::Substatus>), String> {
        let operation = expect_ok("register", self.device(id).await?.register(None).await)?;
        ensure(operation.status == dps::RegistrationStatus::Assigned, "assigned", &operation)?;
        let state = operation.registration_state.ok_or("expected a registration state, got none")?.state;
        Ok((state.assigned_hub.ok_or("expected an assigned hub, got none")?, state.substatus))
    }
}

async fn resources_are_deleted(clients: &ScenarioClients) -> StepResult {
    let id = registration(ENROLLMENT);
    expect_ok("delete the enrollment", clients.dps.delete_enrollment(&id, &IfMatch::Any).await)?;
    expect_error("get it", clients.dps.enrollment(&id).await, |error| error.is_missing(Missing::Enrollment))?;
    for index in 0..ITEM_COUNT {
        expect_ok(
            "delete a numbered enrollment",
            clients.dps.delete_enrollment(&numbered_id(index), &IfMatch::Any).await,
        )?;
    }
    expect_ok("delete the group", clients.dps.delete_group(&group(), &IfMatch::Any).await)?;
    expect_error("get the group", clients.dps.group(&group()).await, |error| {
        error.is_missing(Missing::EnrollmentGroup)
    })?;
    // Delete the registration states and identities that registering created.
    for (id, name) in [
        (ENROLLMENT, "scn-Pump+1"),
        ("scn-member-1", "scn-member-1"),
        ("scn-many-1", "scn-many-1"),
        ("scn-many-2", "scn-many-2"),
    ] {
        ignore_not_found(clients.dps.delete_registration(&registration(id), &IfMatch::Any).await)?;
        ignore_not_found(clients.hub_a.delete_identity(&device(name), &IfMatch::Any).await)?;
        ignore_not_found(clients.hub_b.delete_identity(&device(name), &IfMatch::Any).await)?;
    }
    let name = device(HUB_DEVICE);
    let identity = expect_ok("get the hub's device", clients.hub_a.identity(&name).await)?;
    expect_ok(
        "delete it by its etag",
        clients.hub_a.delete_identity(&name, &etag(identity.etag.as_ref())?).await,
    )?;
    expect_error("get it", clients.hub_a.identity(&name).await, |error| error.is_missing(Missing::Device))
}
