//! Configures and starts the Azure emulator.

use std::sync::Arc;

use berth_emulator::{
    AccessRight, BackOffConfig, Clock, Config, Emulator, FleetConfig, LinkedHub, PolicyConfig,
    RunningEmulator, Secret, SystemRandomness,
};
use serde_json::{from_value, json};

/// Bytes 0 to 31, as in Azure's documented test vectors. It is not a secret.
pub const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
pub const HUB_POLICY: &str = "iothubowner";
pub const DPS_POLICY: &str = "provisioningserviceowner";

/// Describes an emulator that listens on free ports, with and without TLS. By default, it enforces Azure's quotas.
#[derive(Clone)]
pub struct EmulatorBuilder(Config);

impl EmulatorBuilder {
    /// Each hub has one S1 unit, and the policy [`HUB_POLICY`].
    pub fn new(hubs: &[impl AsRef<str>]) -> Self {
        let hub =
            |host: &str| json!({ "host": host, "policies": [{ "name": HUB_POLICY, "primary_key": KEY }] });
        let hubs = Vec::from_iter(hubs.iter().map(|host| hub(host.as_ref())));
        Self(from_value(json!({ "listen_http": "127.0.0.1:0", "hubs": hubs })).unwrap())
    }

    /// Adds a DPS with the policy [`DPS_POLICY`]. It links all hubs, and assigns the first one at once.
    pub fn dps(self, scope: &str, host: &str) -> Self {
        let hubs = Vec::from_iter(self.0.hubs.iter().map(|hub| json!({ "host": hub.host })));
        let dps = json!({
            "id_scope": scope, "host": host, "allocation": "static", "assigning_ms": 0, "hubs": hubs,
            "policies": [{ "name": DPS_POLICY, "primary_key": KEY }],
        });
        self.edit(|config| config.dps.push(from_value(dps).unwrap()))
    }

    /// Adds devices that register at the first DPS.
    pub fn devices(self, Devices(mut fleet): Devices) -> Self {
        fleet.id_scope.clone_from(&self.0.dps[0].id_scope);
        self.edit(|config| config.fleets.push(fleet))
    }

    /// Tells a registering device to poll after one second instead of three.
    pub fn quick_polls(self) -> Self {
        self.edit(|config| config.dps.iter_mut().for_each(|dps| dps.retry_after_s = 1))
    }

    /// Accepts a bearer token with all rights.
    pub fn bearer(self, token: &str) -> Self {
        self.edit(|config| config.bearers.push(from_value(json!({ "token": token })).unwrap()))
    }

    /// Accepts a bearer token that can only read, for one audience or for all.
    pub fn reader(self, token: &str, audience: Option<&str>) -> Self {
        let bearer = json!({ "token": token, "audience": audience, "read_only": true });
        self.edit(|config| config.bearers.push(from_value(bearer).unwrap()))
    }

    /// Adds the Traffic Manager profile `fleet`, with a TTL of three seconds. `blue` is enabled, and `green` is not.
    pub fn traffic_manager(self) -> Self {
        let profile = json!({
            "subscription": "sub", "resource_group": "stamps", "name": "fleet", "ttl": 3,
            "endpoints": [
                { "name": "blue", "target": "blue.example.com", "weight": 100 },
                { "name": "green", "target": "green.example.com", "weight": 5, "enabled": false },
            ],
        });
        self.edit(|config| config.profiles.push(from_value(profile).unwrap()))
    }

    pub fn quota_factor(self, factor: u32) -> Self {
        self.edit(|config| config.throttle.factor = factor.into())
    }

    pub fn without_quotas(self) -> Self {
        self.edit(|config| config.throttle.enabled = false)
    }

    /// Limits the rows on a page of each listing.
    pub fn page_rows(self, rows: usize) -> Self {
        self.edit(|config| config.switches.query_page_max = rows)
    }

    pub fn query_lag_ms(self, lag: u64) -> Self {
        self.edit(|config| config.hubs.iter_mut().for_each(|hub| hub.query_lag_ms = lag))
    }

    /// Lets a call take effect after its caller has given up.
    pub fn late_writes(self) -> Self {
        self.edit(|config| config.finishes_abandoned_calls = true)
    }

    /// Changes any other setting.
    pub fn edit(mut self, edit: impl FnOnce(&mut Config)) -> Self {
        edit(&mut self.0);
        self
    }

    pub fn hubs(&self) -> Vec<String> {
        self.0.hubs.iter().map(|hub| hub.host.clone()).collect()
    }

    pub async fn start(self, clock: impl Clock) -> RunningEmulator {
        Emulator::start(self.0, Arc::new(clock), Arc::new(SystemRandomness)).await.unwrap()
    }
}

/// Simulated devices. By default, each has its own enrollment, registers at once and obeys nudges.
#[derive(Clone)]
pub struct Devices(FleetConfig);

impl Devices {
    /// The IDs are `prefix` and a number of six digits.
    pub fn new(prefix: &str, count: u32) -> Self {
        let fleet = json!({ "id_scope": "", "prefix": prefix, "devices": count });
        Self(from_value(fleet).unwrap()).spread_ms(1)
    }

    pub fn count(&self) -> u32 {
        self.0.devices
    }

    pub fn group<'a>(self, group: impl Into<Option<&'a str>>) -> Self {
        self.edit(|fleet| fleet.enrollment_group = group.into().map(str::to_owned))
    }

    pub fn registration_prefix(self, prefix: &str) -> Self {
        self.edit(|fleet| fleet.registration_prefix = Some(prefix.to_owned()))
    }

    pub fn ignoring_nudges(self) -> Self {
        self.edit(|fleet| fleet.ignores_nudges = true)
    }

    /// Spreads the first registrations over this time.
    pub fn spread_ms(self, spread: u64) -> Self {
        self.edit(|fleet| fleet.back_off.start_spread_ms = spread)
    }

    /// Sets the first and the longest delay after a failure.
    pub fn retries_ms(self, first_ms: u64, max_ms: u64) -> Self {
        self.edit(|fleet| fleet.back_off = BackOffConfig { first_ms, max_ms, ..fleet.back_off })
    }

    /// Sets the number of failed connections after which a device registers again.
    pub fn hub_attempts(self, attempts: u8) -> Self {
        self.edit(|fleet| fleet.back_off.hub_attempts = attempts)
    }

    /// Changes any other setting.
    pub fn edit(mut self, edit: impl FnOnce(&mut FleetConfig)) -> Self {
        edit(&mut self.0);
        self
    }
}

/// Returns a policy with the key [`KEY`]. `None` gives it all rights.
pub fn policy(name: &str, rights: Option<Vec<AccessRight>>) -> PolicyConfig {
    PolicyConfig { name: name.to_owned(), primary_key: Secret::new(KEY), secondary_key: None, rights }
}

/// Returns the links of a DPS to these hosts.
pub fn links(hosts: &[impl AsRef<str>]) -> Vec<LinkedHub> {
    hosts.iter().map(|host| LinkedHub { host: host.as_ref().to_owned(), weight: 1, latency_ms: 0 }).collect()
}
