//! The steps that disable, delete and revoke a device through Berth, and the checks that it stays out.

use berth_azure::IfMatch;
use berth_azure::hub::DeviceStatus;
use berth_client::v1::MappingStatus;
use http::header::IF_MATCH;
use http::{HeaderMap, Method};
use serde_json::{Value, json};

use super::case::{DEVICES, Kind, Step};
use super::checks::Invariant;
use super::ending::ROUNDS_MAX;
use super::world::{Fleet, Presence};
use crate::bed::device;
use crate::gateway;
use crate::ledger::Event;

/// The gateway waits this long for a hub that is down, and for a moving device.
const TIMEOUT_MS: u64 = 3_000;

/// When a device is closed, in the outage that ends a case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    BeforeOutage,
    AfterArrival,
    AfterReturn,
}

#[derive(Debug, Clone, Copy)]
pub struct Lockout {
    step: Step,
    moment: Moment,
    /// Another tool makes the change in Azure, and not through the gateway.
    is_unseen: bool,
    is_done: bool,
}

impl Fleet {
    /// Returns `None` unless the device is closed as the step asks.
    pub async fn lock_out(&mut self, step: Step) -> Option<()> {
        self.devices[step.device].was_closed = true;
        match step.kind {
            Kind::Revoke => (self.revoke_device(step.device).await == 0).then_some(()),
            _ => self.close_through_gateway(step).await,
        }
    }

    async fn revoke_device(&mut self, index: usize) -> u8 {
        let line = format!("device revoke {} --reason stolen", self.devices[index].id);
        self.excuse_copies(&line);
        let (code, output) = self.bed.try_berth_in_time(&line).await;
        self.log(format!("$ berth {line}\n{output}  exit code {code}"));
        self.devices[index].may_be_blocked = true;
        self.devices[index].is_revoked |= code == 0;
        self.check_revocations();
        code
    }

    /// Disables or deletes a device, singly or in bulk.
    async fn close_through_gateway(&mut self, mut step: Step) -> Option<()> {
        let before = self.devices[step.device];
        let had_identity = self.identity(before.id, before.hub?).is_some();
        let is_bulk = step.pick(&[false, true])?;
        let app = self.start_gateway().await.client.clone();
        let send = async |method, path: &[&str], etag: Option<&str>, body: Value| {
            let mut headers = HeaderMap::new();
            headers.insert("berth-timeout-ms", TIMEOUT_MS.into());
            headers.extend(etag.map(|etag| (IF_MATCH, etag.parse().unwrap())));
            let body = if body.is_null() { String::new() } else { body.to_string() };
            gateway::send(&app, method, path, headers, &body).await
        };
        let path = ["devices", before.id];
        let (status, _, identity) = send(Method::GET, &path, None, Value::Null).await;
        let mut identity: Value = serde_json::from_str(&identity).ok().filter(|_| status == 200)?;
        identity["status"] = "disabled".into();
        identity["statusReason"] = "stolen".into();
        let (status, ..) = if is_bulk {
            let mode = if step.kind == Kind::AppDeletes { "delete" } else { "update" };
            let keys = &identity["authentication"];
            let item =
                json!({ "id": before.id, "importMode": mode, "status": "disabled", "authentication": keys });
            send(Method::POST, &["devices"], None, json!([item])).await
        } else if step.kind == Kind::AppDeletes {
            send(Method::DELETE, &path, Some("*"), Value::Null).await
        } else {
            send(Method::PUT, &path, Some("*"), identity).await
        };
        self.log(format!("{:?} {} with status {status}, in bulk: {is_bulk}", step.kind, before.id));
        if step.kind == Kind::AppDeletes {
            // A call that fails can still have deleted one of two identities.
            self.devices[step.device].twin = None;
            self.ledger.note(&Event::IdentityDeleted(before.id));
            return (status < 300).then_some(());
        }
        if status == 200 && had_identity && self.is_disabled(before) {
            self.check_disabling_shows(step.device).await;
        }
        (status == 200).then_some(())
    }

    async fn check_disabling_shows(&mut self, index: usize) {
        let device = self.devices[index];
        for _ in 0..ROUNDS_MAX {
            if self.stored_status(device).await == MappingStatus::Disabled
                || self.is_exempt(Invariant::DisablingsShow, device).await
            {
                return;
            }
            // No jump makes the gateway repeat a check.
            tokio::time::sleep(std::time::Duration::from_millis(500)).await;
            self.pass(6).await;
        }
        let mapping = self.stored(device).await;
        self.violate(Invariant::DisablingsShow, format!("{} is disabled: {mapping:?}", device.id));
    }

    pub fn check_revocations(&mut self) {
        for device in self.devices {
            if device.is_revoked && self.works(device) {
                self.violate(
                    Invariant::RevocationsHold,
                    format!("{} connects to {:?}", device.id, device.hub),
                );
            }
        }
    }

    pub async fn check_open_devices(&mut self) {
        for device in self.all_devices() {
            if !device.was_closed && self.presence(device).await == Presence::Revoked {
                self.violate(Invariant::OnlyClosedDevicesAreOut, format!("{} is disabled", device.id));
            }
        }
    }

    /// Repeats the case's first lockout for one device. Without one, the device is revoked after its arrival.
    pub fn plan_lockout(&self, device: usize) -> Lockout {
        let step = self.lockout.unwrap_or(Step { kind: Kind::Revoke, device: 0, hub: 1, variant: 0 });
        let moment = match [Moment::BeforeOutage, Moment::AfterArrival, Moment::AfterReturn][step.hub] {
            // Such a device has no old identity.
            Moment::BeforeOutage if step.kind == Kind::AppDeletes => Moment::AfterArrival,
            moment => moment,
        };
        // After the restoration, only a sweep would find the change.
        let is_unseen =
            step.kind != Kind::Revoke && step.device < DEVICES / 2 && moment != Moment::AfterReturn;
        Lockout { step: Step { device, ..step }, moment, is_unseen, is_done: false }
    }

    pub async fn lock_out_at(&mut self, moment: Moment, lockout: &mut Option<Lockout>, lost: &'static str) {
        let Some(lockout) = lockout.as_mut().filter(|lockout| lockout.moment == moment) else { return };
        let step = lockout.step;
        self.devices[step.device].was_closed = true;
        if step.kind == Kind::Revoke {
            let code = self.revoke_device(step.device).await;
            if code != u8::from(moment == Moment::AfterArrival) {
                self.violate(Invariant::RevocationsHold, format!("exit code {code} {moment:?} of {lost}"));
            }
        } else if lockout.is_unseen {
            self.close_in_azure(step).await;
        } else {
            self.close_through_gateway(step).await;
        }
        if step.kind == Kind::AppDeletes {
            self.devices[step.device].is_boxed = true;
        }
        lockout.is_done = true;
        // Azure's clock must show that a disabling came before the evacuation.
        self.pass(6).await;
    }

    async fn close_in_azure(&mut self, step: Step) {
        let closed = self.devices[step.device];
        let hub = closed.hub.unwrap();
        self.log(format!("{:?} {} directly at {hub}", step.kind, closed.id));
        let service = &self.bed.hubs[hub];
        if step.kind == Kind::AppDeletes {
            return service.delete_identity(&device(closed.id), &IfMatch::Any).await.unwrap();
        }
        let mut identity = service.identity(&device(closed.id)).await.unwrap();
        identity.status = Some(DeviceStatus::Disabled);
        service.put_identity(&identity, &IfMatch::Any).await.unwrap();
    }

    /// Checks that neither the `lost` hub nor the one that the device has last used admits it.
    pub fn check_lockout(&mut self, lockout: Option<Lockout>, lost: &'static str) {
        let Some(Lockout { step, is_done: true, .. }) = lockout else { return };
        let closed = self.devices[step.device];
        let mut hubs = self.bed.admitting_hubs(closed.id).into_iter();
        if let Some(hub) = hubs.find(|hub| *hub == lost || closed.hub == Some(hub)) {
            let invariant =
                if step.kind == Kind::Revoke { Invariant::RevocationsHold } else { Invariant::LockoutsHold };
            self.violate(invariant, format!("{hub} admits {}", closed.id));
        }
    }
}
