//! Two apps that call devices, one through `Follow` and one through a `Resolver`.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use berth_azure::hub::{self, MethodCall};
use berth_client::{
    Call, Client, DeviceError, HubFailure as _, HubFailureKind, Options, ResolveError, Resolved, Resolver,
    ResolverOptions, v1,
};
use berth_host::random_range;
use berth_tests::load::{self, device_id};
use berth_tests::process::admin_channel;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::{Channel, Endpoint};

use super::case::Trait;
use super::cluster::{APPS, Sim, endpoint};
use super::devices::{DELETED, SLEEPER, WITH_DPS};
use super::record::{Invariant, Record};
use crate::app::{Answer, Operation};
use crate::bed::device;

pub static HUBS: LazyLock<Vec<String>> = LazyLock::new(load::hubs);

/// The deadline of a call.
pub const PROMPT: Duration = Duration::from_secs(10);
/// The gRPC guide gives each request of `Follow` this time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
const PAUSE_MS_MAX: u64 = 1_000;

pub struct App {
    interface: Interface,
    hubs: BTreeMap<&'static str, hub::Service>,
    record: Record,
}

enum Interface {
    /// Each request goes to a random one of these nodes.
    Follow { nodes: Vec<Channel>, first_step: Option<v1::Consistency> },
    /// It has the highest epoch that each device has had.
    Resolver(Resolver, Mutex<BTreeMap<String, u64>>),
}

impl Sim {
    pub fn start_apps(&mut self) {
        for (index, ip) in APPS.into_iter().enumerate() {
            self.world.spawn(ip, async {});
            let app = Arc::new(self.world.enter(ip, || self.new_app(index)));
            self.apps.push(Arc::clone(&app));
            let is_busy = self.is_busy.subscribe();
            self.world.spawn(ip, async move {
                while *is_busy.borrow() {
                    let id = match random_range(0..12) {
                        0 => SLEEPER.to_owned(),
                        1 => DELETED.to_owned(),
                        _ => device_id(random_range(WITH_DPS)),
                    };
                    let app = Arc::clone(&app);
                    tokio::spawn(async move { app.call(&id).await });
                    sleep(Duration::from_millis(random_range(0..PAUSE_MS_MAX))).await;
                }
            });
        }
    }

    fn new_app(&self, index: usize) -> App {
        let nodes =
            if self.has(Trait::Regions) { vec![endpoint(index)] } else { [0, 1, 2].map(endpoint).into() };
        let first_step = match (self.has(Trait::Local), self.has(Trait::Bounded)) {
            (true, _) => berth_client::local(),
            (false, true) => berth_client::bounded(Duration::from_secs(5)),
            (false, false) => None,
        };
        let interface = if index == 0 {
            let channel = |addr| {
                let endpoint = Endpoint::from_shared(format!("http://{addr}")).unwrap();
                admin_channel(&endpoint.timeout(REQUEST_TIMEOUT), addr)
            };
            Interface::Follow { nodes: nodes.into_iter().map(channel).collect(), first_step }
        } else {
            let client =
                Client::connect(&Vec::from_iter(nodes.iter().map(ToString::to_string)), Options::default())
                    .unwrap();
            if self.has(Trait::Regions) {
                client.prefer_endpoints();
            }
            let resolver = Resolver::new(client, ResolverOptions::default()).unwrap();
            Interface::Resolver(resolver.with_first_step(first_step), Mutex::default())
        };
        let hubs = HUBS.iter().map(|name| (name.as_str(), self.azure.hub(name))).collect();
        App { interface, hubs, record: self.record.clone() }
    }
}

impl App {
    /// Invokes a method of a device.
    pub async fn call(&self, id: &str) -> Answer {
        let (name, answer) = match &self.interface {
            Interface::Follow { nodes, first_step } => {
                let answer = timeout(PROMPT, self.follow(id, nodes, first_step.clone())).await;
                ("Follow", answer.unwrap_or(Answer::Temporary))
            }
            Interface::Resolver(resolver, epochs) => ("Resolver", self.resolve(id, resolver, epochs).await),
        };
        if answer == Answer::NotFound && id != DELETED {
            self.record.violate(Invariant::LiveDevicesAreNotDenied, format!("{name} says that {id} is gone"));
        }
        let line = format!("{} {name} {id} {answer:?}", self.record.stamp());
        self.record.lock().answers.push(line);
        answer
    }

    async fn follow(&self, id: &str, nodes: &[Channel], first_step: Option<v1::Consistency>) -> Answer {
        let mut operation = Operation::over(nodes[0].clone(), id);
        operation.set_first_step(first_step);
        while operation.end.is_none() {
            operation.switch_to(nodes[random_range(0..nodes.len())].clone());
            if let Err(status) = operation.try_step(&self.hubs).await {
                // Only a failure of the connection has a source. A node that is paused during a step misses the step's
                // deadline, and either side can notice that first.
                let is_late = matches!(status.code(), tonic::Code::Cancelled | tonic::Code::DeadlineExceeded);
                if status.source().is_none() && !is_late {
                    self.record.violate(Invariant::NothingFails, format!("Follow of {id}: {status}"));
                }
                operation.waited += Duration::from_secs(1);
            }
            sleep(std::mem::take(&mut operation.waited)).await;
        }
        operation.answer()
    }

    async fn resolve(&self, id: &str, resolver: &Resolver, epochs: &Mutex<BTreeMap<String, u64>>) -> Answer {
        let (floor, started) = (epochs.lock().get(id).copied().unwrap_or(0), Instant::now());
        let invoke = |at: Resolved| {
            if at.epoch < floor {
                let problem = format!("{at:?} follows epoch {floor}, {:?} into the call", started.elapsed());
                self.record.violate(Invariant::EpochsNeverFall, problem);
            }
            epochs
                .lock()
                .entry(id.to_owned())
                .and_modify(|epoch| *epoch = at.epoch.max(*epoch))
                .or_insert(at.epoch);
            async move {
                self.hubs[at.hub.as_str()].attempts(1).invoke(&device(id), &MethodCall::new("ping")).await
            }
        };
        let call = Call { deadline: PROMPT, kind: v1::OperationKind::Method, ..Call::default() };
        match resolver.with_device(id, call, invoke).await {
            Ok(_) => Answer::Success,
            Err(DeviceError::Unresolved(ResolveError::NoHub(no_hub)))
                if no_hub.confirmed && no_hub.kind != v1::NegativeKind::Enrolling =>
            {
                Answer::NotFound
            }
            Err(DeviceError::Failed { failure, again_after: None, .. }) => match failure.seen() {
                HubFailureKind::NotFound => Answer::NotFound,
                HubFailureKind::Offline => Answer::Offline,
                _ => Answer::Temporary,
            },
            Err(_) => Answer::Temporary,
        }
    }
}
