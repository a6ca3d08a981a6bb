//! An Azure that answers as its case says, and notes each read.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use berth_azure::hub::{self, MOVE_MARKER, Twin};
use berth_azure::id::{self, HostName};
use berth_azure::{Client, Credential, Endpoints, KeySource, System, Transport};
use berth_core::reconcile::ObservedRegistration;
use berth_core::{DeviceId, HubName, RegistrationId, Scope, Timestamp};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::{Value, from_value, json};

use super::case::{Case, Dps, Fault, HUBS, Hub, Identity, Record, SCOPES};
use super::clock::ManualClock;
use crate::azure::api::{AzureApi, AzureApiFuture, EnrollmentRecord, RegistrationRecord};
use crate::azure::errors::AzureApiError;
use crate::azure::listing::{Cursor, EnrollmentRow, Listing};
use crate::outcome::HubRefusal;

/// Longer than the time limit of one read, and shorter than that of a report.
const HANG: Duration = Duration::from_secs(3);

pub(super) struct ScriptedAzure {
    pub(super) script: Mutex<Script>,
    clock: Arc<ManualClock>,
    /// Shows that a hub has a credential. No request is sent through it.
    service: hub::Service,
}

pub(super) struct Script {
    pub(super) case: Case,
    pub(super) device: DeviceId,
    /// The times of an old and of a new record.
    pub(super) times: [Timestamp; 2],
    /// Runs during the next read.
    pub(super) meanwhile: Option<BoxFuture<'static, ()>>,
    /// Concurrent reads share a group.
    pub(super) reads: Vec<Vec<String>>,
    in_flight: usize,
}

impl Script {
    pub(super) fn new(case: Case, device: DeviceId, times: [Timestamp; 2]) -> Self {
        Self { case, device, times, meanwhile: None, reads: Vec::new(), in_flight: 0 }
    }

    fn registration_id(&self, dps: &Dps) -> RegistrationId {
        let prefix = if dps.has_other_id { "id-of-" } else { "" };
        format!("{prefix}{}", self.device).parse().unwrap()
    }

    fn observe(&self, record: Record) -> ObservedRegistration {
        let [old, new] = self.times.map(Some);
        let assigned = |hub: &str, device: &str, updated| ObservedRegistration::Assigned {
            hub: hub.parse().unwrap(),
            device: device.parse().unwrap(),
            updated,
        };
        match record {
            Record::NotEnrolled => ObservedRegistration::NotEnrolled,
            Record::Unused => ObservedRegistration::Unassigned,
            Record::Disabled => ObservedRegistration::Disabled,
            Record::Assigning => ObservedRegistration::Assigning,
            Record::Old(hub) => assigned(HUBS[hub], self.device.as_str(), old),
            Record::New(hub) => assigned(HUBS[hub], self.device.as_str(), new),
            Record::Failed(_) => ObservedRegistration::Failed { updated: new, code: Some(400_207) },
            Record::OfOtherDevice => assigned(HUBS[0], "rival", new),
            Record::AtUnknownHub => assigned("unknown.test", self.device.as_str(), new),
        }
    }
}

impl ScriptedAzure {
    pub(super) fn new(folder: &Path, clock: Arc<ManualClock>) -> Self {
        let key = folder.join("key");
        let text = format!("HostName=a.test;SharedAccessKeyName=test;SharedAccessKey={}", "A".repeat(32));
        std::fs::write(&key, text).unwrap();
        let host = HostName::new(HUBS[0]).unwrap();
        let endpoints = Endpoints::public().plain_at(host.clone(), HostName::new("127.0.0.1:1").unwrap());
        let client = Client::new(Transport::new(endpoints).unwrap(), Arc::new(System::new()));
        let credential = Credential::connection_string(KeySource::File(key)).unwrap();
        let script = Script::new(Case::default(), "none".parse().unwrap(), [Timestamp(0); 2]);
        Self { script: Mutex::new(script), clock, service: hub::Service::new(client, host, credential) }
    }

    async fn read(&self, name: String, fault: Fault) -> Result<(), AzureApiError> {
        let meanwhile = {
            let mut script = self.script.lock();
            if script.in_flight == 0 {
                script.reads.push(Vec::new());
            }
            script.in_flight += 1;
            script.reads.last_mut().unwrap().push(name);
            script.meanwhile.take()
        };
        if let Some(change) = meanwhile {
            change.await;
        }
        tokio::task::yield_now().await;
        self.script.lock().in_flight -= 1;
        match fault {
            Fault::None => Ok(()),
            Fault::Down => Err(AzureApiError::Unavailable("down".to_owned())),
            Fault::Refuses => Err(AzureApiError::NoAccess("refused".to_owned())),
            Fault::Throttles => {
                Err(AzureApiError::Throttled { problem: "429".to_owned(), retry_after: None })
            }
            Fault::Hangs => {
                self.clock.expire(HANG);
                std::future::pending().await
            }
        }
    }

    async fn read_dps(&self, what: &str, scope: &Scope) -> Result<usize, AzureApiError> {
        let no = SCOPES.iter().position(|name| *name == scope.name.as_str()).unwrap();
        let fault = self.script.lock().case.scopes[no].fault;
        self.read(format!("{what}{}", ["", "2"][no]), fault).await.map(|()| no)
    }

    fn hub(&self, name: &HubName) -> Result<Hub, AzureApiError> {
        let hub = self.script.lock().case.hubs[HUBS.iter().position(|hub| *hub == name.as_str()).unwrap()];
        if hub.has_credential { Ok(hub) } else { Err(AzureApiError::NoAccess("no credential".to_owned())) }
    }

    async fn read_hub(&self, what: &str, name: &HubName) -> Result<Hub, AzureApiError> {
        let hub = self.hub(name)?;
        self.read(format!("{what} {name}"), hub.fault).await.map(|()| hub)
    }
}

/// Returns the fields that a twin and an identity share.
fn document(identity: Identity) -> Option<Value> {
    let (status, reason, connection) = match identity {
        Identity::Missing => return None,
        Identity::Asleep | Identity::Active => ("enabled", None, "Disconnected"),
        Identity::Connected => ("enabled", None, "Connected"),
        Identity::Disabled | Identity::Hidden => ("disabled", None, "Disconnected"),
        Identity::Revoked => ("disabled", Some("stolen"), "Disconnected"),
        Identity::Marked => ("disabled", Some(MOVE_MARKER), "Disconnected"),
    };
    let active = if identity == Identity::Active { "2200-01-01T00:00:00Z" } else { "0001-01-01T00:00:00Z" };
    Some(json!({
        "deviceId": "d",
        "status": status,
        "statusReason": reason,
        "connectionState": connection,
        "lastActivityTime": active,
    }))
}

impl AzureApi for ScriptedAzure {
    fn read_registration<'a>(
        &'a self,
        scope: &'a Scope,
        id: &'a RegistrationId,
    ) -> AzureApiFuture<'a, Option<RegistrationRecord>> {
        Box::pin(async move {
            let no = self.read_dps("record", scope).await?;
            let mut script = self.script.lock();
            let dps = script.case.scopes[no];
            script.case.scopes[no].record = dps.next_record.unwrap_or(dps.record);
            let state = script.observe(dps.record);
            if state.is_absent() || *id != script.registration_id(&dps) {
                return Ok(None);
            }
            let body = match (&state, dps.record) {
                (ObservedRegistration::Assigned { hub, device, .. }, _) => {
                    json!({ "status": "assigned", "assignedHub": hub.as_str(), "deviceId": device.as_str() })
                }
                (_, Record::Failed(hub)) => {
                    json!({ "status": "failed", "assignedHub": hub.map(|hub| HUBS[hub]) })
                }
                _ => json!({ "status": "assigning" }),
            };
            Ok(Some(RegistrationRecord { state, id: id.clone(), body: from_value(body).unwrap() }))
        })
    }

    fn read_enrollment<'a>(
        &'a self,
        scope: &'a Scope,
        id: &'a RegistrationId,
    ) -> AzureApiFuture<'a, Option<EnrollmentRecord>> {
        Box::pin(async move {
            let no = self.read_dps("enrollment", scope).await?;
            let script = self.script.lock();
            let dps = script.case.scopes[no];
            if dps.record == Record::NotEnrolled || *id != script.registration_id(&dps) {
                return Ok(None);
            }
            let state = script.observe(dps.record);
            Ok(Some(EnrollmentRecord {
                registration: id.clone(),
                state,
                policy: Default::default(),
                body: None,
            }))
        })
    }

    fn enrollments<'a>(
        &'a self,
        scope: &'a Scope,
        _: Option<&Cursor>,
    ) -> AzureApiFuture<'a, Listing<EnrollmentRow>> {
        Box::pin(async move {
            let no = self.read_dps("scan", scope).await?;
            let script = self.script.lock();
            let dps = script.case.scopes[no];
            let row = (dps.record != Record::NotEnrolled).then(|| EnrollmentRow {
                policy: Default::default(),
                registration: script.registration_id(&dps),
                device: script.device.clone(),
                is_disabled: dps.record == Record::Disabled,
                state: None,
            });
            Ok(Listing { rows: Vec::from_iter(row), malformed: 0, next: None })
        })
    }

    fn read_identity<'a>(
        &'a self,
        hub: &'a HubName,
        _: &'a id::DeviceId,
    ) -> AzureApiFuture<'a, Option<hub::Identity>> {
        Box::pin(async move {
            let hub = self.read_hub("identity", hub).await?;
            Ok(document(hub.identity).map(|identity| from_value(identity).unwrap()))
        })
    }

    fn twin<'a>(&'a self, hub: &'a HubName, _: &'a id::DeviceId) -> AzureApiFuture<'a, Option<Twin>> {
        Box::pin(async move {
            match self.read_hub("twin", hub).await? {
                hub if hub.is_basic => {
                    Err(AzureApiError::HubRefused(HubRefusal::NotInTier, "Basic".to_owned()))
                }
                hub if hub.identity == Identity::Hidden => Ok(None),
                hub => Ok(document(hub.identity).map(|twin| from_value(twin).unwrap())),
            }
        })
    }

    fn has_hub_credential(&self, hub: &HubName) -> bool {
        self.hub(hub).is_ok()
    }

    fn hub_service<'a>(&'a self, hub: &'a HubName) -> AzureApiFuture<'a, hub::Service> {
        Box::pin(async move { self.hub(hub).map(|_| self.service.clone()) })
    }
}
