//! Property tests that compare the world with a simple model of DPS. The model has no etags, JSON or event
//! queue.

mod scenarios;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::clock::SeededRandomness;

const HUBS: [&str; 2] = ["hub-a", "hub-b"];
const ASSIGNING_MS: u64 = 1_000;
const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ModelPolicy {
    Migrate,
    Reset,
    Never,
}

#[derive(Debug, Clone)]
enum Step {
    /// Creates an enrollment, or replaces it with `If-Match: *`.
    Put {
        device: u8,
        hub: usize,
        policy: ModelPolicy,
        enabled: bool,
        replaces: bool,
    },
    DeleteEnrollment {
        device: u8,
    },
    DeleteRegistration {
        device: u8,
    },
    DeleteIdentity {
        device: u8,
        hub: usize,
    },
    Register {
        device: u8,
    },
    Tag {
        device: u8,
        hub: usize,
        tag: u8,
    },
    /// `Some` connects or disconnects the device. `None` disconnects all devices. This affects only
    /// statistics.
    Connect {
        device: u8,
        hub: usize,
        connect: Option<bool>,
    },
    Advance {
        ms: u64,
    },
}

#[derive(Debug, Clone, Copy, PartialEq)]
struct ModelEnrollment {
    hub: usize,
    policy: ModelPolicy,
    enabled: bool,
}

#[derive(Debug, Clone, Copy, PartialEq)]
struct ModelMove {
    done_ms: u64,
    target: usize,
    policy: ModelPolicy,
    /// The identity removed from the old hub, represented by its optional tag.
    removed_identity: Option<Option<u8>>,
}

#[derive(Debug, Clone, PartialEq, Default)]
struct ModelRegistration {
    hub: Option<usize>,
    substatus: Option<&'static str>,
    moving: Option<ModelMove>,
}

/// The identities of both hubs, each with its tag.
type Identities = [BTreeMap<u8, Option<u8>>; 2];

#[derive(Debug, Default)]
struct Model {
    now_ms: u64,
    enrolled: BTreeMap<u8, ModelEnrollment>,
    registered: BTreeMap<u8, ModelRegistration>,
    hubs: Identities,
}

impl Model {
    /// Applies a step and returns its HTTP status, or 0 if the step is not a request.
    fn step(&mut self, step: &Step) -> u16 {
        match *step {
            Step::Put { device, hub, policy, enabled, replaces } => {
                match (self.enrolled.contains_key(&device), replaces) {
                    (true, false) => return 409,
                    (false, true) => return 404,
                    _ => {}
                }
                self.enrolled.insert(device, ModelEnrollment { hub, policy, enabled });
                200
            }
            Step::DeleteEnrollment { device } => self.enrolled.remove(&device).map_or(404, |_| 204),
            Step::DeleteRegistration { device } => match self.registered.get(&device) {
                None => 404,
                Some(entry) if entry.moving.is_some() => 409,
                Some(_) => {
                    self.registered.remove(&device);
                    204
                }
            },
            Step::DeleteIdentity { device, hub } => self.hubs[hub].remove(&device).map_or(404, |_| 204),
            Step::Tag { device, hub, tag } => match self.hubs[hub].get_mut(&device) {
                None => 404,
                Some(entry) => {
                    *entry = Some(tag);
                    200
                }
            },
            Step::Register { device } => self.register(device),
            Step::Connect { .. } => 0,
            Step::Advance { ms } => {
                self.now_ms += ms;
                let ended: Vec<u8> = self
                    .registered
                    .iter()
                    .filter_map(|(device, entry)| {
                        entry.moving.is_some_and(|moving| moving.done_ms <= self.now_ms).then_some(*device)
                    })
                    .collect();
                ended.into_iter().for_each(|device| self.arrive(device));
                0
            }
        }
    }

    fn register(&mut self, device: u8) -> u16 {
        let Some(enrolled) = self.enrolled.get(&device).copied() else { return 404 };
        if !enrolled.enabled {
            return 200;
        }
        let entry = self.registered.entry(device).or_default();
        if entry.moving.is_some() {
            return 409;
        }
        let target = match (entry.hub, enrolled.policy) {
            (Some(current), ModelPolicy::Never) => current,
            _ => enrolled.hub,
        };
        let source = entry.hub.filter(|from| *from != target);
        let removed_identity = source.and_then(|from| self.hubs[from].remove(&device));
        entry.moving = Some(ModelMove {
            done_ms: self.now_ms + ASSIGNING_MS,
            target,
            policy: enrolled.policy,
            removed_identity,
        });
        202
    }

    fn arrive(&mut self, device: u8) {
        let Some(entry) = self.registered.get_mut(&device) else { return };
        let Some(moving) = entry.moving.take() else { return };
        let hub = &mut self.hubs[moving.target];
        match entry.hub {
            None if hub.contains_key(&device) => entry.substatus = Some("reprovisionedToInitialAssignment"),
            None => {
                hub.insert(device, None);
                entry.substatus = Some("initialAssignment");
            }
            Some(from) if from != moving.target => {
                let migrates = moving.policy == ModelPolicy::Migrate;
                hub.insert(device, moving.removed_identity.flatten().filter(|_| migrates));
                entry.substatus = Some(if migrates { "deviceDataMigrated" } else { "deviceDataReset" });
            }
            Some(_) if moving.policy == ModelPolicy::Reset => {
                hub.insert(device, None);
                entry.substatus = Some("deviceDataReset");
            }
            Some(_) => {
                hub.entry(device).or_insert(None);
            }
        }
        entry.hub = Some(moving.target);
    }
}

struct TestWorld {
    world: World,
    now: Time,
}

fn name(device: u8) -> String {
    format!("Device-{device}")
}

fn object(value: Value) -> Object {
    value.as_object().cloned().unwrap()
}

impl TestWorld {
    fn new(seed: u64) -> Self {
        let config = r#"
            [throttle]
            enabled = false
            [[hubs]]
            host = "hub-a"
            [[hubs]]
            host = "hub-b"
            [[dps]]
            id_scope = "0ne1"
            host = "dps"
            hubs = [{ host = "hub-a" }, { host = "hub-b" }]
        "#;
        let config = Config::from_toml(config).unwrap();
        let world = World::new(&config, Arc::new(SeededRandomness::new(seed)));
        Self { world, now: Time::from_unix_seconds(1_000) }
    }

    fn step(&mut self, step: &Step) -> u16 {
        let now = self.now;
        let status = |result: Result<u16, DpsApiError>| result.unwrap_or_else(|error| error.status);
        let hub_status =
            |result: Result<u16, HubApiError>| result.unwrap_or_else(|error| error.code.status());
        match *step {
            Step::Put { device, hub, policy, enabled, replaces } => {
                let (update, migrate) = match policy {
                    ModelPolicy::Migrate => (true, true),
                    ModelPolicy::Reset => (true, false),
                    ModelPolicy::Never => (false, false),
                };
                let id = name(device);
                let body = json!({
                    "registrationId": id,
                    "attestation": { "type": "symmetricKey",
                        "symmetricKey": { "primaryKey": KEY, "secondaryKey": KEY } },
                    "iotHubs": [HUBS[hub]],
                    "provisioningStatus": if enabled { "enabled" } else { "disabled" },
                    "reprovisionPolicy": { "updateHubAssignment": update, "migrateDeviceData": migrate },
                });
                let if_match = replaces.then_some("*");
                status(self.world.with_dps(0, now, |dps, env| {
                    dps.put(EnrollmentKind::Individual, &id, object(body), if_match, env).map(|_| 200)
                }))
            }
            Step::DeleteEnrollment { device } => status(self.world.with_dps(0, now, |dps, env| {
                dps.delete(EnrollmentKind::Individual, &name(device), None, env).map(|()| 204)
            })),
            Step::DeleteRegistration { device } => status(self.world.with_dps(0, now, |dps, env| {
                dps.delete_registration(&name(device), None, env).map(|()| 204)
            })),
            Step::DeleteIdentity { device, hub } => {
                hub_status(self.world.hubs[hub].delete(&name(device), Some("*"), now).map(|()| 204))
            }
            Step::Tag { device, hub, tag } => {
                let id = name(device);
                let target = IdentityRef { device: &id, module: None };
                let body = object(json!({ "tags": { "tag": tag } }));
                hub_status(
                    self.world.hubs[hub]
                        .write_twin(target, &body, None, super::TwinWrite::Patch, now)
                        .map(|_| 200),
                )
            }
            Step::Connect { device, hub, connect } => {
                let throttle = self.world.throttle.clone();
                let hub = &mut self.world.hubs[hub];
                match connect {
                    Some(true) => {
                        let _absent_or_disabled = hub.connect(&name(device), &throttle, now);
                    }
                    Some(false) => {
                        hub.disconnect(&name(device), now);
                    }
                    None => {
                        hub.disconnect_all(now);
                    }
                }
                0
            }
            Step::Register { device } => {
                // Use a different letter case than the enrollment.
                let id = name(device).to_uppercase();
                let attested = match self.world.attest(0, &id, |_| true) {
                    Ok(attested) => attested,
                    Err(error) => return error.status,
                };
                status(self.world.register(0, &id, attested, None, "2021-10-01", now).map(
                    |(registered, _)| match registered {
                        super::RegisterOutcome::Assigning { .. } => 202,
                        super::RegisterOutcome::Disabled => 200,
                    },
                ))
            }
            Step::Advance { ms } => {
                self.now = now.plus(Duration::from_millis(ms));
                self.world.run_due_events(self.now);
                0
            }
        }
    }

    /// Returns the observable state in the model's representation.
    fn snapshot(&self) -> (BTreeMap<u8, ModelRegistration>, Identities) {
        let index = |id: &str| id.rsplit('-').next().unwrap().parse::<u8>().unwrap();
        let registered = self.world.dps[0].registrations.values().map(|entry| {
            let output = entry.to_json();
            let hub = entry.hub.as_deref().map(|hub| HUBS.iter().position(|known| *known == hub).unwrap());
            let substatus = entry.substatus.map(|_| {
                [
                    "initialAssignment",
                    "deviceDataMigrated",
                    "deviceDataReset",
                    "reprovisionedToInitialAssignment",
                ][entry.substatus.unwrap() as usize]
            });
            if output["status"] == "assigned" {
                assert_eq!(output["assignedHub"], json!(entry.hub));
                assert_eq!(output["substatus"], json!(substatus));
            }
            assert_eq!(output["status"] == "assigning", entry.pending.is_some());
            (index(&entry.id), ModelRegistration { hub, substatus, moving: None })
        });
        for hub in &self.world.hubs {
            let enabled = hub.devices.values().filter(|identity| identity.enabled).count();
            assert_eq!(hub.device_statistics()["enabledDeviceCount"], enabled);
            assert_eq!(hub.connected(), hub.devices.values().filter(|identity| identity.connected).count());
        }
        let hub = |hub: usize| {
            let devices = self.world.hubs[hub].devices.iter();
            devices
                .map(|(id, identity)| {
                    let tag = identity.find(id, &["tags", "tag"]).and_then(|tag| tag.as_u64());
                    (index(id), tag.map(|tag| tag as u8))
                })
                .collect()
        };
        (registered.collect(), [hub(0), hub(1)])
    }
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let device = 0..4u8;
    let policy = prop_oneof![Just(ModelPolicy::Migrate), Just(ModelPolicy::Reset), Just(ModelPolicy::Never)];
    let step = prop_oneof![
        5 => (device.clone(), 0..2usize, policy, prop::bool::weighted(0.9), any::<bool>()).prop_map(
            |(device, hub, policy, enabled, replaces)| Step::Put { device, hub, policy, enabled, replaces }
        ),
        1 => device.clone().prop_map(|device| Step::DeleteEnrollment { device }),
        1 => device.clone().prop_map(|device| Step::DeleteRegistration { device }),
        1 => (device.clone(), 0..2usize).prop_map(|(device, hub)| Step::DeleteIdentity { device, hub }),
        6 => device.clone().prop_map(|device| Step::Register { device }),
        2 => (device.clone(), 0..2usize, prop::option::weighted(0.9, prop::bool::weighted(0.8)))
            .prop_map(|(device, hub, connect)| Step::Connect { device, hub, connect }),
        2 => (device, 0..2usize, any::<u8>()).prop_map(|(device, hub, tag)| Step::Tag { device, hub, tag }),
        5 => (0..1_500u64).prop_map(|ms| Step::Advance { ms }),
    ];
    prop::collection::vec(step, 1..80)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn dps_matches_model(seed: u64, steps in steps()) {
        let (mut actual, mut model) = (TestWorld::new(seed), Model::default());
        for (index, step) in steps.iter().enumerate() {
            prop_assert_eq!(actual.step(step), model.step(step), "step {} {:?}", index, step);
            let (registered, hubs) = actual.snapshot();
            let mut expected = model.registered.clone();
            expected.values_mut().for_each(|entry| entry.moving = None);
            prop_assert_eq!(registered, expected, "step {} {:?}", index, step);
            prop_assert_eq!(&hubs, &model.hubs, "step {} {:?}", index, step);
        }
    }

    #[test]
    fn state_file_round_trips(seed: u64, steps in steps()) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state");
        let mut actual = TestWorld::new(seed);
        steps.iter().for_each(|step| { actual.step(step); });
        write_state(&path, &actual.world.serialize_state().unwrap()).unwrap();
        let mut restored = TestWorld::new(seed);
        restored.world.load(&path, actual.now).unwrap();
        let end = actual.now.plus(Duration::from_millis(ASSIGNING_MS));
        actual.world.run_due_events(end);
        restored.world.run_due_events(end);
        prop_assert_eq!(actual.snapshot(), restored.snapshot());
    }
}
