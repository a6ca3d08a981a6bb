//! Startup, shutdown and the handle of a running emulator.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use berth_host::net::TcpListener;
use serde_json::Value;
use thiserror::Error;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use crate::auth::Bearers;
use crate::clock::{Clock, Randomness, Time};
use crate::config::{Config, ConfigError};
use crate::control::{Command, CommandError};
use crate::devices::{Behaviours, Fleets};
use crate::hosts::certificate_names;
use crate::http::{ARM_HOSTS, EmulatorService, GLOBAL_DEVICE_HOST, Port, ServiceParts, Tls, TlsError, serve};
use crate::world::{DeviceAtHub, DpsKey, Hub, LoadError, MessageRecord, World};

#[derive(Debug, Error)]
pub enum StartError {
    #[error("invalid configuration: {0}")]
    Config(#[from] ConfigError),
    #[error("cannot listen on {address}: choose another address, or port 0")]
    Listen { address: SocketAddr, source: io::Error },
    #[error("TLS could not be set up: {0}")]
    Tls(#[from] TlsError),
    #[error("{path} could not be read or written")]
    File { path: PathBuf, source: io::Error },
    #[error("{0}")]
    State(#[from] LoadError),
}

/// The entry point. See [`Emulator::start`].
#[derive(Debug)]
pub struct Emulator;

/// Handle of a running emulator. Dropping it stops the emulator without saving its state.
pub struct RunningEmulator {
    service: Arc<EmulatorService>,
    tasks: JoinSet<()>,
    https: SocketAddr,
    http: Option<SocketAddr>,
    amqp: Option<SocketAddr>,
    ca_pem: String,
}

/// A device's registration state in DPS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assignment {
    /// The registration ID, as it was first stored.
    pub registration_id: String,
    /// The device ID in its hub.
    pub device_id: String,
    /// The hub of the last successful assignment.
    pub hub: Option<String>,
    /// `unassigned`, `assigning`, `assigned` or `listen_error`.
    pub status: &'static str,
    /// When the record last changed.
    pub updated: Time,
}

impl Emulator {
    /// Starts the configured services. `random` supplies keys, etags and IDs. Certificates always use system
    /// randomness.
    pub async fn start(
        config: Config,
        clock: Arc<dyn Clock>,
        random: Arc<dyn Randomness>,
    ) -> Result<RunningEmulator, StartError> {
        config.check()?;
        let file_error = |path: &PathBuf, source| StartError::File { path: path.clone(), source };
        let trusted = match &config.webhook.ca_file {
            None => None,
            Some(path) => Some(std::fs::read(path).map_err(|source| file_error(path, source))?),
        };
        let tls = Tls::new(server_names(&config), trusted.as_deref())?;
        if let Some(path) = &config.ca_file {
            std::fs::write(path, &tls.ca_pem).map_err(|source| file_error(path, source))?;
        }
        let mut world = World::new(&config, Arc::clone(&random));
        if let Some(path) = &config.state_file {
            world.load(path, clock.now())?;
        }
        let (https, https_address) = bind(config.listen)?;
        let (plain, http) = bind_optional(config.listen_http)?.unzip();
        let (second_tls, amqp) = bind_optional(config.listen_amqp)?.unzip();
        let fleets = config.fleets.iter().map(|fleet| (fleet.prefix.clone(), fleet.behaviour));
        let (device_events, receiver) = match config.fleets.is_empty() {
            true => (None, None),
            false => {
                let (device_events, receiver) = mpsc::unbounded_channel();
                (Some(device_events), Some(receiver))
            }
        };
        let service = Arc::new(EmulatorService::new(ServiceParts {
            world,
            clock,
            random,
            bearers: Bearers::new(&config),
            behaviours: Behaviours::new(fleets.collect()),
            device_events,
            control: config.control.enabled.then(|| config.control.token.clone()),
            state_file: config.state_file.clone(),
            webhook_tls: tls.client,
            webhook_timeout: Duration::from_millis(config.webhook.timeout_ms),
            finishes_abandoned_calls: config.finishes_abandoned_calls,
        }));
        let mut tasks = JoinSet::new();
        tasks.spawn(Arc::clone(&service).run_scheduler());
        let acceptor = TlsAcceptor::from(tls.server);
        for listener in [https].into_iter().chain(second_tls) {
            tasks.spawn(serve(listener, Port::Tls, acceptor.clone(), Arc::clone(&service)));
        }
        if let Some(listener) = plain {
            tasks.spawn(serve(listener, Port::Plain, acceptor, Arc::clone(&service)));
        }
        if let Some(receiver) = receiver {
            tasks.spawn(Fleets::new(Arc::clone(&service), &config.fleets).run(receiver));
        }
        Ok(RunningEmulator { service, tasks, https: https_address, http, amqp, ca_pem: tls.ca_pem })
    }
}

fn bind(address: SocketAddr) -> Result<(TcpListener, SocketAddr), StartError> {
    let listen_error = |source| StartError::Listen { address, source };
    let listener = TcpListener::bind(address).map_err(listen_error)?;
    let bound = listener.local_addr().map_err(listen_error)?;
    Ok((listener, bound))
}

fn bind_optional(address: Option<SocketAddr>) -> Result<Option<(TcpListener, SocketAddr)>, StartError> {
    let Some(address) = address else { return Ok(None) };
    bind(address).map(Some)
}

/// Returns all names for the server certificate.
fn server_names(config: &Config) -> Vec<String> {
    let fixed =
        ["localhost", "127.0.0.1", "::1", GLOBAL_DEVICE_HOST].into_iter().chain(ARM_HOSTS).map(str::to_owned);
    let distrust = config.switches.distrust_national_classic_hosts;
    let hubs: std::collections::BTreeSet<_> = config
        .hubs
        .iter()
        .flat_map(|hub| certificate_names(&hub.host.to_ascii_lowercase(), distrust))
        .collect();
    let configured = config.names.iter().chain(&hubs);
    let configured =
        configured.chain(config.dps.iter().map(|dps| &dps.host)).map(|name| name.to_ascii_lowercase());
    let mut names: Vec<String> = fixed.chain(configured).collect();
    names.sort_unstable();
    names.dedup();
    names
}

impl RunningEmulator {
    pub fn https_address(&self) -> SocketAddr {
        self.https
    }

    pub fn http_address(&self) -> Option<SocketAddr> {
        self.http
    }

    /// The bound address of [`Config::listen_amqp`].
    pub fn amqp_address(&self) -> Option<SocketAddr> {
        self.amqp
    }

    /// The CA certificate that clients must trust.
    pub fn ca_pem(&self) -> &str {
        &self.ca_pem
    }

    /// Runs a control command and returns its result.
    pub async fn command(&self, command: Command) -> Result<Value, CommandError> {
        command.run(&self.service).await
    }

    /// Returns all registrations of an ID scope, or none if it is unknown. Injected faults do not affect the
    /// result.
    pub fn assignments(&self, id_scope: &str) -> Vec<Assignment> {
        self.service.with_world(|world, _| {
            let dps = world.dps.iter().find(|dps| dps.id_scope.eq_ignore_ascii_case(id_scope));
            let registrations = dps.into_iter().flat_map(|dps| dps.registrations.values());
            registrations
                .map(|record| Assignment {
                    registration_id: record.id.to_string(),
                    device_id: record.device_id.to_string(),
                    hub: record.hub.as_deref().map(str::to_owned),
                    status: record.status(),
                    updated: record.updated,
                })
                .collect()
        })
    }

    /// Returns the ID and enabled flag of each device, or none if the hub is unknown. Injected faults do not
    /// affect the result.
    pub fn identities(&self, hub: &str) -> Vec<(String, bool)> {
        self.service.with_world(|world, _| {
            let hub = world.hub_index(&hub.to_ascii_lowercase()).map(|index| &world.hubs[index]);
            let devices = hub.into_iter().flat_map(|hub| &hub.devices);
            devices.map(|(id, identity)| (id.to_string(), identity.enabled)).collect()
        })
    }

    /// Starts to record which desired properties reach their devices. The record has no limit.
    pub fn record_deliveries(&self) {
        self.service.with_world(|world, _| world.hubs.iter_mut().for_each(Hub::record_deliveries));
    }

    /// Returns a device's state at each hub. Injected faults do not affect the result.
    pub fn device(&self, id: &str) -> Vec<DeviceAtHub> {
        self.service.with_world(|world, _| {
            let key = DpsKey::new(id);
            let is_assigned = |hub: &Hub| {
                let mut records = world.dps.iter().filter_map(|dps| dps.registrations.get(&key));
                records.any(|record| record.hub.as_ref() == Some(&hub.host))
            };
            world.hubs.iter().map(|hub| hub.describe_device(id, is_assigned(hub))).collect()
        })
    }

    /// Returns the latest message events of all hubs, oldest first. The log keeps 100,000 events or 64 MiB.
    pub fn messages(&self) -> Vec<MessageRecord> {
        self.service.with_world(|world, _| world.message_log.records())
    }

    /// Returns call counts by operation and status.
    pub fn calls(&self) -> BTreeMap<(&'static str, u16), u64> {
        self.service.calls()
    }

    #[cfg(test)]
    pub(crate) fn service(&self) -> &Arc<EmulatorService> {
        &self.service
    }

    /// Waits up to two seconds for running requests, then saves the state if a state file is configured.
    pub async fn stop(mut self) -> Result<(), CommandError> {
        self.service.amqp.stop();
        self.service.stopping.cancel();
        while self.tasks.join_next().await.is_some() {}
        if self.service.state_file.is_some() {
            Command::Save.run(&self.service).await?;
        }
        Ok(())
    }
}

impl Drop for RunningEmulator {
    fn drop(&mut self) {
        self.service.stopping.cancel();
    }
}
