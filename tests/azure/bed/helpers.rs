//! Fleets, steps and waits for tests that move the bed's clock themselves.
//!
//! The fleets have S1 quotas and pages of 100 rows. `BERTH_DEVICES=20000` gives them their full size.

use std::time::Duration;

use berth_azure::hub::{DeviceStatus, Identity};
use berth_azure::id::IdScope;
use berth_azure::{DeviceKey, IfMatch, SharedKey, dps};
use berth_core::{Hub, Status};
use berth_emulator::{Assignment, Clock, Command};
use berth_proto::v1;
use berth_tests::emulator::Devices;

use crate::bed::{AzureBed, DPS, HUBS, SCOPE, device, fail, ids, realistic_emulator};

pub const A: &str = HUBS[0];
pub const B: &str = HUBS[1];
/// The spare half of a budget lasts longer than this.
const STEP: Duration = Duration::from_secs(2);

pub fn fleet_size() -> u32 {
    std::env::var("BERTH_DEVICES").map_or(200, |text| text.parse().unwrap())
}

/// Returns devices from all parts of the fleet. `count` is their number in a fleet of 20,000.
pub fn some(count: u32) -> Vec<String> {
    ids("unit-", fleet_size()).step_by(20_000 / count as usize).collect()
}

/// Returns the first devices of a fleet.
pub fn units(count: u32) -> Vec<String> {
    ids("unit-", count).collect()
}

/// Returns the commands that a text prints in backticks, without the program and its connection flags.
pub fn printed_commands(text: &str) -> Vec<&str> {
    let commands = text.split('`').filter_map(|part| part.strip_prefix("berth "));
    commands.map(|command| command.split(" --endpoints").next().unwrap()).collect()
}

impl AzureBed {
    pub async fn realistic() -> Self {
        Self::real_time(realistic_emulator(), 1).await
    }

    /// Starts with sleeping devices on the first hub, and loads them.
    pub async fn with_individuals(count: u32) -> Self {
        let bed = Self::realistic().await;
        bed.seed("unit-", A, count).await;
        bed.finish_sweep().await;
        bed
    }

    /// Starts with a group of connected devices on the first hub. The directory is empty.
    pub async fn with_unknown_group(count: u32) -> Self {
        let fleet = Devices::new("unit-", count).group("meters");
        let bed = Self::real_time(realistic_emulator().without_quotas().devices(fleet), 1).await;
        bed.within(10, async || bed.run(Command::Status).await["hubs"][0]["connected"] == count).await;
        bed.set_throttles(true).await;
        bed.point_at(A).await;
        bed
    }

    pub async fn with_group(count: u32) -> Self {
        let bed = Self::with_unknown_group(count).await;
        bed.finish_sweep().await;
        bed
    }

    pub async fn set_throttles(&self, enabled: bool) {
        self.run(Command::Throttle { enabled, factor: 1.0 }).await;
    }

    /// Fails each read of an identity with one of Azure's error codes.
    pub async fn fail_identity_reads(&self, code: u32) {
        let Command::FailNext { mut fault } = fail("hub.identity.get", (code / 1_000) as u16, None, 1_000)
        else {
            unreachable!()
        };
        fault.code = Some(code);
        self.run(Command::FailNext { fault }).await;
    }

    pub async fn point_at(&self, hub: &str) {
        self.run(Command::PointGroup {
            dps: DPS.to_owned(),
            group: "meters".to_owned(),
            hub: hub.to_owned(),
        })
        .await;
    }

    pub async fn place_all(&self, devices: &[String], hub: &str) {
        for id in devices {
            self.run(Command::Place {
                dps: DPS.to_owned(),
                registration_id: id.clone(),
                hub: hub.to_owned(),
            })
            .await;
        }
    }

    /// Creates an empty group that points at the first hub.
    pub async fn create_group(&self) {
        let group =
            dps::EnrollmentGroup::new("meters".parse().unwrap(), dps::Attestation::symmetric_made_by_dps());
        self.dps.put_group(&group, &IfMatch::Absent).await.unwrap();
        self.point_at(A).await;
    }

    /// Registers a device of the group, and waits until DPS has assigned it.
    pub async fn register_by_group(&self, id: &str) {
        let key = self.group_key().await.derive(&id.parse().unwrap());
        self.register_with(id, DeviceKey::Held(key)).await;
        let is_assigned = |record: &Assignment| record.registration_id == id && record.status == "assigned";
        self.within(10, async || self.azure.assignments(SCOPE).iter().any(is_assigned)).await;
    }

    pub async fn group_key(&self) -> SharedKey {
        let attestation = self.dps.group_attestation(&"meters".parse().unwrap()).await.unwrap();
        SharedKey::decode(&attestation.symmetric_key.unwrap().primary.unwrap()).unwrap()
    }

    /// Empties the budgets of all scopes, and of the registries of `hubs`.
    pub fn spend_budgets(&self, hubs: &[&Hub]) {
        let Some(term) = self.node.reconciler().term() else { return };
        let snapshot = self.node.directory().newest();
        let scopes = snapshot.topology().scopes().map(|scope| term.azure.dps_gate(scope));
        for gate in scopes.chain(hubs.iter().map(|hub| term.azure.registry_gate(hub))) {
            while gate.reserve().is_ok() {}
        }
    }

    pub async fn register_in_group(&self, devices: &[String]) {
        self.set_throttles(false).await;
        let key = self.group_key().await;
        for id in devices {
            self.register_with(id, DeviceKey::Held(key.derive(&id.parse().unwrap()))).await;
        }
        self.set_throttles(true).await;
    }

    pub async fn register_with(&self, id: &str, key: DeviceKey) {
        let scope = IdScope::new(SCOPE).unwrap();
        let firmware = dps::Device::new(
            self.azure_client.clone(),
            DPS.parse().unwrap(),
            scope,
            id.parse().unwrap(),
            key,
        );
        firmware.unwrap().begin(None).await.unwrap();
    }

    pub async fn connect(&self, id: &str, hub: &str) {
        self.run(Command::Connect { hub: hub.to_owned(), device: id.to_owned() }).await;
    }

    pub async fn json(&self, line: &str) -> serde_json::Value {
        let (_, output) = self.try_berth(&format!("{line} --json")).await;
        let start = output.find("{\n").unwrap_or_else(|| panic!("{output}"));
        serde_json::Deserializer::from_str(&output[start..]).into_iter().next().unwrap().unwrap()
    }

    pub async fn delete_identities(&self, devices: &[String], hub: &str) {
        self.set_throttles(false).await;
        for id in devices {
            self.hubs[hub].delete_identity(&device(id), &IfMatch::Any).await.unwrap();
        }
        self.set_throttles(true).await;
    }

    pub async fn set_identities(&self, devices: &[String], status: DeviceStatus) {
        self.set_throttles(false).await;
        for id in devices {
            let mut identity = self.hubs[A].identity(&device(id)).await.unwrap();
            identity.status = Some(status.clone());
            self.hubs[A].put_identity(&identity, &IfMatch::Any).await.unwrap();
        }
        self.set_throttles(true).await;
    }

    pub async fn add_module(&self, id: &str, hub: &str) {
        let body = serde_json::json!({ "deviceId": id, "moduleId": "sensor" }).to_string();
        let path = ["devices", id, "modules", "sensor"];
        let query = Some("api-version=2021-04-12");
        let headers = http::HeaderMap::new();
        let call =
            berth_azure::Relay::new("put module", http::Method::PUT, &path, query, headers, body.into());
        self.hubs[hub].relay(&call, Duration::from_secs(60)).await.map(drop).unwrap();
    }

    pub async fn delete_record(&self, id: &str) {
        self.dps.delete_registration(&id.parse().unwrap(), &IfMatch::Any).await.unwrap();
    }

    /// Deletes the identity, the registration and the enrollment.
    pub async fn decommission(&self, id: &str, hub: &str) {
        self.delete_identities(&[id.to_owned()], hub).await;
        self.delete_record(id).await;
        self.dps.delete_enrollment(&id.parse().unwrap(), &IfMatch::Any).await.unwrap();
    }

    pub async fn set_outage(&self, service: &str, out: bool) {
        self.run(Command::Outage { service: service.to_owned(), out }).await;
    }

    /// Waits until the status of the first migration contains `text`, and returns that status.
    pub async fn await_status(&self, text: &str) -> String {
        self.within(10, async || self.berth("migrate status 1").await.contains(text)).await;
        self.berth("migrate status 1").await
    }

    pub async fn create_identities(&self, devices: &[String], hub: &str) {
        self.set_throttles(false).await;
        for id in devices {
            self.hubs[hub].put_identity(&Identity::new(device(id)), &IfMatch::Absent).await.unwrap();
        }
        self.set_throttles(true).await;
    }

    /// Advances the clock until a state is reached, and returns the minutes that have passed.
    pub async fn within(&self, minutes_max: u32, is_done: impl AsyncFn() -> bool) -> f64 {
        self.step_until(STEP, minutes_max, is_done).await
    }

    /// Like [`Self::within`], but returns seconds. Its steps are short enough to waste no leftover budget.
    pub async fn soon(&self, minutes_max: u32, is_done: impl AsyncFn() -> bool) -> f64 {
        self.step_until(Duration::from_secs(1), minutes_max, is_done).await * 60.0
    }

    async fn step_until(&self, step: Duration, minutes_max: u32, is_done: impl AsyncFn() -> bool) -> f64 {
        let started = self.clock.now().micros();
        loop {
            self.rest().await;
            let minutes = (self.clock.now().micros() - started) as f64 / 60e6;
            if is_done().await {
                return minutes;
            }
            assert!(
                minutes <= minutes_max.into(),
                "the wait has not ended in {minutes_max} minutes: {:?}",
                self.azure.calls()
            );
            self.clock.advance(step);
        }
    }

    /// Lets time pass in steps of `step_s` seconds.
    pub async fn pass_minutes(&self, minutes: u64, step_s: u64) {
        let end = self.clock.now().plus(Duration::from_mins(minutes));
        while self.clock.now() < end {
            self.clock.advance(Duration::from_secs(step_s));
            self.rest().await;
        }
    }

    pub async fn finish_sweep(&self) -> v1::Sweep {
        self.pass_query_lag();
        self.client.start_sweep(v1::StartSweepRequest::default()).await.unwrap();
        self.await_sweep().await
    }

    pub async fn await_sweep(&self) -> v1::Sweep {
        let latest = async || {
            self.client.sweep().await.unwrap().sweep.filter(|sweep| sweep.state() != v1::SweepState::Running)
        };
        self.within(600, async || latest().await.is_some()).await;
        latest().await.unwrap()
    }

    /// Returns true if all lookups name `hub`, or no hub.
    pub fn are_at(&self, devices: &[String], hub: Option<&str>) -> bool {
        let snapshot = self.node.directory().newest();
        devices.iter().all(|id| {
            let mapping = snapshot
                .device(&id.parse().unwrap())
                .unwrap()
                .filter(|mapping| mapping.status == Status::Assigned);
            mapping.and_then(|mapping| snapshot.topology().hub(mapping.hub?)).map(|hub| hub.name.as_str())
                == hub
        })
    }

    pub async fn enrolled_hub(&self, id: &str) -> String {
        self.dps.enrollment(&id.parse().unwrap()).await.unwrap().iot_hubs.unwrap()[0].to_string()
    }

    pub async fn await_instructed(&self, count: u64) {
        self.within(10, async || {
            self.first_migration().await.members.unwrap_or_default().instructed == count
        })
        .await;
    }

    /// Turns the schedule on, and waits for the leader's first sweep.
    pub async fn scheduled(self) -> Self {
        let bed = self.with_scheduled_sweeps().await;
        bed.pass_minutes(21, 60).await;
        bed.await_sweep().await;
        bed
    }

    pub async fn first_migration(&self) -> v1::Migration {
        self.client.migrations(v1::ListMigrationsRequest::default()).await.unwrap().migrations.remove(0)
    }

    pub async fn reach(&self, phase: v1::MigrationPhase) -> v1::Migration {
        self.within(60, async || self.first_migration().await.phase() == phase).await;
        self.first_migration().await
    }

    pub fn count_calls(&self, prefix: &str) -> u64 {
        self.azure
            .calls()
            .iter()
            .filter(|((operation, _), _)| operation.starts_with(prefix))
            .map(|(_, count)| count)
            .sum()
    }

    pub async fn report_not_found(&self, id: &str) -> v1::ReportResponse {
        let mapping = self.mapping(id).await;
        let request = v1::ReportRequest {
            device_id: id.to_owned(),
            hub: mapping.hub,
            epoch: mapping.epoch,
            observation: v1::HubObservation::NotFound.into(),
        };
        self.client.report(request).await.unwrap()
    }

    /// Reports each device once, all in the same instant, so that most find no budget.
    pub async fn report_at_once(&self, devices: &[String]) {
        let _hold = self.clock.hold();
        for id in devices {
            self.report_not_found(id).await;
        }
    }

    /// Sends a hint, as the consumer of events does.
    pub async fn hint(&self, id: &str) -> v1::ReconcileDeviceResponse {
        self.clock.advance(Duration::from_millis(1_200));
        self.client
            .reconcile_device(v1::ReconcileDeviceRequest { device_id: id.to_owned(), ..Default::default() })
            .await
            .unwrap()
    }
}
