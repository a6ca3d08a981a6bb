//! Compares what Berth says after its migrations with the state of the emulator.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_azure::id::HostName;
use berth_azure::traffic_manager::{ARM_HOST, EndpointKind, EndpointStatus, ProfileName, Service};
use berth_azure::{ARM_SCOPE, Client, Credential, Endpoints, KeySource, StoredToken, System, Transport};
use berth_client::v1::{self, MemberOutcome, TrafficStage};
use berth_core::reconcile::{CONFIRMED_TTL_MS, DRIFT_TTL_MS};
use berth_emulator::Command;
use berth_tests::azure::DPS;
use berth_tests::history::{Device, ObservedMapping};
use berth_tests::load::{Caller, device_id, hub_name, read_at};
use berth_tests::process::eventually;
use futures_util::future::join_all;

use super::case::Trait;
use super::cluster::{AZURE, OPERATOR, Sim, endpoint};
use super::devices::{AWAKE, WANDERER, WITH_DPS, device_number};
use super::record::Invariant;

/// Berth lists the enrollment of a device that has left its migration after seven seconds. If a write was late, it reads
/// the enrollment again 30 s later.
const LISTING_MAX: Duration = Duration::from_secs(45);

impl Sim {
    /// Lets every device register again, and returns those that apps must then reach.
    ///
    /// That excludes a listed device which stays at another hub than its mapping names. Only an operator can move it.
    pub fn check_end_state(&mut self, migrations: &[v1::Migration]) -> Vec<Device> {
        // The test's own reads must be current.
        self.tell_azure(Command::Lie { service: DPS.to_owned(), ms: 0 });
        self.tell_azure(Command::QueryLag { hub: DPS.to_owned(), ms: 0 });
        // Only the last migration of a device says where it is now.
        let members = Vec::from_iter(migrations.iter().flat_map(|migration| self.members(migration)));
        let mut members: BTreeMap<_, _> =
            members.into_iter().map(|member| (device_number(&member.device_id).unwrap(), member)).collect();
        let mut listed = self.drifting_devices();
        let stragglers = members.iter().filter(|(_, member)| member.outcome() == MemberOutcome::Straggler);
        listed.extend(stragglers.map(|(device, _)| *device));
        let mut known = Vec::from_iter(WITH_DPS.filter(|device| !listed.contains(device)));
        if self.has(Trait::Wanders) {
            // Only a report or a sweep can tell Berth of its move.
            members.remove(&WANDERER);
            known.retain(|device| *device != WANDERER);
        }

        self.check_outcomes(&members);
        self.check_lookups(&known);
        let mut mappings = self.look_up(0, known);
        for (device, hubs) in self.enrolled_elsewhere(&mappings) {
            let has_left = members.get(&device).is_some_and(|member| {
                matches!(member.outcome(), MemberOutcome::Diverted | MemberOutcome::ChangedElsewhere)
            });
            if has_left && self.wait_for_drift(device) {
                listed.insert(device);
                mappings.remove(&device);
            } else {
                let problem =
                    format!("device {device} has {:?}, and is enrolled at {hubs:?}", mappings[&device]);
                self.record.violate(Invariant::EnrollmentsAgree, problem);
            }
        }
        migrations.iter().flat_map(|migration| &migration.traffic).for_each(|step| self.check_endpoint(step));
        // The operator can point the group at one hub only, even if two migrations have split its members.
        if self.group_to_point().is_some() && migrations.len() > 1 {
            mappings.retain(|device, _| !AWAKE.contains(device));
        }
        let hubs_before = self.true_hubs();
        self.register_all();
        let hubs = self.true_hubs();
        for (device, mapping) in mappings.iter().filter(|(device, mapping)| hubs[device] != mapping.hub) {
            let problem = format!("device {device} has {mapping:?}, and registers at hub {}", hubs[device]);
            self.record.violate(Invariant::RegistrationsAgree, problem);
        }
        self.pass(Duration::from_millis(CONFIRMED_TTL_MS));
        let mappings = self.look_up(0, WITH_DPS);
        let is_left_behind = |device: &Device| {
            let has_stayed = hubs_before.get(device).is_none_or(|hub| *hub == hubs[device]);
            listed.contains(device) && has_stayed && hubs[device] != mappings[device].hub
        };
        let reachable = Vec::from_iter(WITH_DPS.filter(|device| !is_left_behind(device)));
        // Berth caches the drift of a listed device for longer, so it follows that device to a third hub later.
        if reachable.iter().any(|device| listed.contains(device) && hubs[device] != mappings[device].hub) {
            self.pass(Duration::from_millis(DRIFT_TTL_MS - CONFIRMED_TTL_MS));
        }
        reachable
    }

    /// Returns false if Berth does not list the device in time.
    fn wait_for_drift(&mut self, device: Device) -> bool {
        let deadline = self.world.now() + LISTING_MAX;
        while !self.drifting_devices().contains(&device) {
            if self.world.now() > deadline {
                return false;
            }
            self.pass(Duration::from_secs(2));
        }
        true
    }

    fn drifting_devices(&mut self) -> BTreeSet<Device> {
        let operator = self.operator.clone();
        let list = async move { operator.list_drift(v1::ListDriftRequest::default()).await };
        let drifts = self.call(OPERATOR, list).unwrap().drifts;
        let devices = BTreeSet::from_iter(drifts.iter().filter_map(|drift| device_number(&drift.device_id)));
        self.record.log(format!("the drift list has the devices {devices:?}"));
        devices
    }

    fn check_outcomes(&self, members: &BTreeMap<Device, v1::MigrationMember>) {
        for (number, hub) in self.true_hubs() {
            let Some(member) = members.get(&number) else { continue };
            let expected = match member.outcome() {
                MemberOutcome::Settled => &member.to,
                MemberOutcome::RolledBack => &member.from,
                _ => continue,
            };
            if hub_name(hub) != *expected {
                self.record
                    .violate(Invariant::OutcomesAreTrue, format!("the device is at hub {hub}: {member:?}"));
            }
        }
    }

    pub fn look_up(
        &mut self,
        node: usize,
        devices: impl IntoIterator<Item = Device>,
    ) -> BTreeMap<Device, ObservedMapping> {
        let devices = Vec::from_iter(devices);
        if devices.is_empty() {
            return BTreeMap::new();
        }
        self.call(OPERATOR, async move {
            let caller = Caller::new(&[endpoint(node)]);
            let found = eventually(|| caller.look_up(0, &devices, read_at::linearizable())).await;
            let (_, found) = found.expect("a healthy node answers no lookup");
            devices
                .into_iter()
                .zip(found.into_iter().map(|seen| seen.expect("a device is missing")))
                .collect()
        })
    }

    /// A device whose record Berth has deleted has no hub in DPS until it registers.
    pub fn check_lookups(&mut self, devices: &[Device]) {
        for node in 0..3 {
            let (mappings, hubs) = (self.look_up(node, devices.to_vec()), self.true_hubs());
            for (device, seen) in mappings {
                if let Some(hub) = hubs.get(&device).filter(|hub| **hub != seen.hub) {
                    let problem =
                        format!("n{} says {seen:?} for device {device}, but DPS says hub {hub}", node + 1);
                    self.record.violate(Invariant::LookupsAreRight, problem);
                }
            }
        }
    }

    /// Reads the individual enrollments. The registration that follows also checks groups and the hook.
    fn enrolled_elsewhere(
        &mut self,
        mappings: &BTreeMap<Device, ObservedMapping>,
    ) -> Vec<(Device, Vec<HostName>)> {
        let (azure, devices) = (Arc::clone(&self.azure), Vec::from_iter(mappings.keys().copied()));
        let enrollments = self.call(AZURE, async move {
            let dps = azure.dps();
            join_all(
                devices
                    .into_iter()
                    .map(async |device| dps.enrollment(&device_id(device).parse().unwrap()).await),
            )
            .await
        });
        let mut elsewhere = Vec::new();
        for ((device, mapping), enrollment) in mappings.iter().zip(enrollments) {
            let hubs = match enrollment {
                Ok(enrollment) => enrollment.iot_hubs.unwrap_or_default(),
                Err(berth_azure::AzureError::NotFound { .. }) => continue,
                Err(error) => panic!("device {device}: {error}"),
            };
            if hubs.iter().any(|hub| hub.as_str() != hub_name(mapping.hub)) {
                elsewhere.push((*device, hubs));
            }
        }
        elsewhere
    }

    fn check_endpoint(&mut self, traffic: &v1::MigrationTraffic) {
        let step = traffic.step.clone().unwrap();
        let is_switched = traffic.stage() == TrafficStage::Done;
        let expected = step.enabled.map(|is_enabled| is_enabled == is_switched);
        let (azure, token) = (Arc::clone(&self.azure), KeySource::File(self.arm_relay.token.clone()));
        let endpoint = self.call(AZURE, async move {
            let address = HostName::new(&azure.running().https_address().to_string()).unwrap();
            let endpoints =
                Endpoints::public().all_at(address).trust_pem(azure.running().ca_pem().as_bytes());
            let system = Arc::new(System::new());
            let client = Client::new(Transport::new(endpoints.unwrap()).unwrap(), system.clone());
            let credential = Credential::bearer(Arc::new(StoredToken::new(token, system)), ARM_SCOPE);
            let [subscription, resource_group, profile, endpoint] =
                [step.subscription, step.resource_group, step.profile, step.endpoint]
                    .map(|name| name.parse().unwrap());
            let profile = ProfileName { subscription, resource_group, profile };
            let service = Service::new(client, HostName::new(ARM_HOST).unwrap(), credential, profile);
            service.endpoint(&EndpointKind::External, &endpoint).await.unwrap()
        });
        let status = endpoint.properties.endpoint_status;
        if Some(status == Some(EndpointStatus::Enabled)) != expected {
            self.record
                .violate(Invariant::EndpointsAgree, format!("the endpoint is {status:?}: {traffic:?}"));
        }
    }
}
