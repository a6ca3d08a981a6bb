//! The Azure checks of `berth doctor`. They change nothing in Azure or in the directory.
//!
//! Any node can become the leader, so each node tests its own credentials. The leader coordinates these probes and
//! charges them to its budgets first.

mod check;
mod explain;
mod findings;
mod links;
mod probe;
mod secrets;
mod survey;
mod target;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use berth_azure::EndpointError;
use berth_consensus::raft::MemberStatus;
use berth_core::{Hub, HubName, PlaceState, Scope, ScopeName, Topology};
use berth_proto::error::ApiError;
use berth_proto::internal::probe_request::Target;
use berth_proto::internal::{self as peer, ProbeRequest, ProbeResult};
use berth_proto::kinds::CheckKind;
use berth_proto::v1::{Check, CheckStatus};
use check::Subject;
use futures_util::future::{BoxFuture, join_all};
use futures_util::{StreamExt, stream};
use links::ScopeLinks;
use probe::{Prober, single};
use survey::{Survey, SurveyCache};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, timeout_at};

use crate::azure::gate::{Gate, Priority};
use crate::azure::listing::Allocation;
use crate::azure::rights::{DPS_CALLS, REGISTRY_CALLS};
use crate::node::budget::BudgetKey;
use crate::node::config::{AzureConfig, LiveHubCredentials};
use crate::reconciler::Reconciler;
use crate::term::Term;

/// Maximum services that are probed at once. 200 hubs that never respond take four rounds of 11 s.
const CONCURRENCY_MAX: usize = 64;
/// Spreads out the TLS handshakes, because a burst of them would delay lookups.
const START_INTERVAL: Duration = Duration::from_millis(10);
/// Covers the calls of the longest probe.
const PEER_TIMEOUT: Duration = Duration::from_secs(50);
/// The metric label of probes.
const OPERATION: &str = "doctor";

pub struct Doctor {
    reconciler: Reconciler,
    prober: Prober,
    running: Mutex<()>,
    surveys: parking_lot::Mutex<Option<Arc<SurveyCache>>>,
}

/// One run on the leader.
struct Diagnosis<'a> {
    doctor: &'a Doctor,
    topology: &'a Topology,
    survey: Result<Survey, String>,
    term: Arc<Term>,
    deadline: Instant,
    nodes: Vec<MemberStatus>,
    permits: Semaphore,
    starting: Mutex<()>,
}

impl Doctor {
    pub fn new(
        reconciler: Reconciler,
        config: &AzureConfig,
        hubs: LiveHubCredentials,
    ) -> Result<Self, EndpointError> {
        let (running, surveys) = Default::default();
        Ok(Self { reconciler, prober: Prober::new(config, hubs)?, running, surveys })
    }

    /// Runs all checks on all nodes. Fails on a follower.
    pub fn diagnose(&self, time_limit: Duration) -> BoxFuture<'_, Result<Vec<Check>, ApiError>> {
        Box::pin(async move {
            let (deadline, directory) = (Instant::now() + time_limit, &self.reconciler.directory);
            let not_leader = || ApiError::NotLeader { leader: directory.leader() };
            let term = self.reconciler.term().ok_or_else(not_leader)?;
            let Ok(_running) = timeout_at(deadline, self.running.lock()).await else {
                let check =
                    Subject("Azure".to_owned()).incomplete("another diagnosis is running", "try again later");
                return Ok(vec![check]);
            };
            let snapshot = directory.barrier().await?.snapshot;
            // Cached IDs or tokens could hide a change.
            self.surveys.lock().take();
            let mut diagnosis = Diagnosis {
                doctor: self,
                topology: snapshot.topology(),
                survey: Survey::new(self, &term, deadline),
                term,
                deadline,
                nodes: Vec::new(),
                permits: Semaphore::new(CONCURRENCY_MAX),
                starting: Mutex::default(),
            };
            let nodes = diagnosis.check_nodes().await;
            let (scopes, hubs, settings) = tokio::join!(
                diagnosis.check_scopes(),
                diagnosis.check_hubs(),
                diagnosis.check_hub_settings()
            );
            Ok(check::merge([secrets::check(snapshot.topology()), nodes, scopes, hubs, settings].concat()))
        })
    }

    /// Reads the links of a scope into [`Term::links`]. A failure keeps the previous ones.
    pub fn learn_links<'a>(
        &'a self,
        term: &'a Arc<Term>,
        scope: &'a Scope,
        deadline: Instant,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let Ok(survey) = Survey::new(self, term, deadline) else { return };
            let instances = survey.instances(scope).await.unwrap_or_default();
            if let Some(instance) = instances.iter().find(|instance| links::has_host(instance, scope)) {
                let names = instance.iot_hubs.iter().flatten().map(|link| link.name.clone()).collect();
                let policy = instance.allocation_policy.clone();
                term.set_links(
                    scope.no,
                    Allocation { links: names, is_partial: instance.is_in_namespace(), policy },
                );
            }
        })
    }

    /// Runs one probe on this node. The leader has already charged it.
    pub fn probe(&self, request: ProbeRequest) -> BoxFuture<'_, Result<ProbeResult, ApiError>> {
        Box::pin(async move {
            // The settings probe comes first, so its barrier covers the whole run.
            if matches!(request.target, Some(Target::Settings(_))) {
                self.reconciler.directory.barrier().await?;
            }
            let snapshot = self.reconciler.directory.newest();
            let topology = snapshot.topology();
            let unknown = || ApiError::invalid("target", "is not in the topology");
            let result = match request.target.ok_or_else(unknown)? {
                Target::Settings(_) => self.prober.probe_settings(topology).await,
                Target::Scope(name) => {
                    let scope = ScopeName::parse(&name).ok().and_then(|name| topology.scope_named(&name));
                    self.prober.probe_scope(scope.ok_or_else(unknown)?).await
                }
                Target::Hub(name) => {
                    self.prober.probe_hub(&HubName::parse(&name).map_err(|_| unknown())?).await
                }
            };
            result.map_err(|error| ApiError::invalid("target", error))
        })
    }
}

impl Diagnosis<'_> {
    /// Checks each node's settings, and selects the nodes that respond for the other probes.
    async fn check_nodes(&mut self) -> Vec<Check> {
        let members = self.doctor.reconciler.raft.status().members;
        let probes = members
            .iter()
            .map(|node| timeout_at(self.deadline, self.call(node, Target::Settings(peer::Empty {}))));
        let results = join_all(probes).await;
        let mut checks = Vec::new();
        for (node, result) in members.into_iter().zip(results) {
            let subject = Subject::new("node", &node.node.name);
            match result {
                Ok(Ok(result)) => {
                    checks.extend(on_node(result.checks, &node));
                    self.nodes.push(node);
                }
                Ok(Err(detail)) => checks.push(not_probed(&subject, detail)),
                Err(_) => checks.push(subject.timed_out()),
            }
        }
        let present = checks.iter().filter(|check| check.kind != CheckKind::MissingCredential);
        let present: BTreeSet<_> = present.map(|check| check.subject.clone()).collect();
        checks.retain(|check| present.contains(&check.subject));
        checks
    }

    async fn check_scopes(&self) -> Vec<Check> {
        // The results of a probe quote the host and the reference.
        let scopes = self.topology.scopes().filter(|scope| scope.redacted() == **scope);
        let (scopes, hostless): (Vec<_>, Vec<_>) = scopes.partition(|scope| scope.has_dps());
        let (instances, results) = tokio::join!(
            join_all(scopes.iter().map(|scope| async { self.survey.as_ref()?.instances(scope).await })),
            join_all(scopes.iter().map(|scope| self.probe_scope(scope)))
        );
        let mut checks = Vec::new();
        for ((scope, result), instances) in scopes.iter().zip(results).zip(instances) {
            let links = ScopeLinks::new(self.topology, scope).with_sample(&result.enabled_hubs);
            checks.extend(match instances.and_then(|all| links.compare(&all)) {
                Err(cause) if cause == survey::LATE => vec![Subject::new("scope", &scope.name).timed_out()],
                compared => {
                    compared.unwrap_or_else(|cause| links.compare_sample(&result.enrollment_hubs, &cause))
                }
            });
            checks.extend(result.checks);
            if !scope.read_through && !self.term.has_hook(scope.no) {
                let message = "the scope has no read-through, and DPS has not called the hook, so a new device may be unknown until a sweep";
                let fix = format!("`berth scope update {} --read-through true`", scope.name);
                checks.push(Subject::new("scope", &scope.name).unverified("NEW_DEVICES", message, &fix));
            }
        }
        checks.extend(hostless.into_iter().map(|scope| {
            Subject::new("scope", &scope.name).warning(
                "NO_SERVICE_HOST",
                "the scope has no service host, so Berth never calls its DPS",
                &format!(
                    "`berth scope update {} --service-host HOST --credential-ref file:PATH`",
                    scope.name
                ),
            )
        }));
        checks
    }

    async fn check_hubs(&self) -> Vec<Check> {
        let checks = join_all(self.topology.hubs().map(|hub| self.probe_hub(hub))).await.concat();
        let is_configured =
            |check: &Check| check.kind != CheckKind::MissingCredential && check.kind != CheckKind::HubOffline;
        if self.nodes.is_empty()
            || self.topology.scopes().any(Scope::has_dps)
            || checks.iter().any(is_configured)
        {
            return checks;
        }
        vec![Subject("Azure".to_owned()).unverified(
            CheckKind::NotConfigured,
            "the topology has no scope with a service host and no hub with a credential",
            "to use Azure, run `berth scope create ID_SCOPE --service-host HOST --credential-ref file:PATH` and set \
             [azure.hub_credentials]",
        )]
    }

    async fn check_hub_settings(&self) -> Vec<Check> {
        let Ok(survey) = &self.survey else { return Vec::new() };
        let hubs = self.topology.hubs().filter(|hub| hub.state != PlaceState::Offline);
        let scopes = Vec::from_iter(self.topology.scopes().filter(|scope| scope.has_dps()));
        let scopes = &scopes;
        let checks = Vec::from_iter(hubs.map(|hub| async move {
            let (facts, mut checks) = Box::pin(survey.hub(hub, false)).await;
            // The Reader role is optional, so a failed read does not change the exit code.
            checks.iter_mut().for_each(|check| check.set_status(CheckStatus::Unverified));
            let findings = facts.iter().flat_map(|facts| [facts.check_alone(), facts.compare_topology(hub)]);
            checks.extend(findings.flatten());
            if let Some(facts) = facts.filter(|facts| facts.resource.properties.disable_local_auth) {
                for scope in scopes.iter().filter(|scope| scope.linked_hubs.contains(&hub.no)) {
                    let instances = Box::pin(survey.instances(scope)).await.unwrap_or_default();
                    checks.extend(ScopeLinks::new(self.topology, scope).refused_key(&instances, &facts));
                }
            }
            checks
        }));
        // A short queue leaves room for the reads of plans.
        stream::iter(checks).buffer_unordered(4).concat().await
    }

    async fn probe_scope(&self, scope: &Scope) -> ProbeResult {
        let gate = self.term.azure.dps_gate(scope);
        let target = Target::Scope(scope.name.to_string());
        self.probe_on_all_nodes(&Subject::new("scope", &scope.name), &target, &gate, DPS_CALLS).await
    }

    async fn probe_hub(&self, hub: &Hub) -> Vec<Check> {
        let subject = Subject::new("hub", &hub.name);
        if hub.state == PlaceState::Offline {
            let fix = format!(
                "when it is back, run `berth hub cordon {}` and `berth doctor`; {}",
                hub.name,
                explain::DELETED_HUB_FIX
            );
            return vec![subject.unverified(CheckKind::HubOffline, "the hub is marked offline", &fix)];
        }
        let twins = (BudgetKey::HubTwins(hub.no), self.term.quotas.twin_rate(hub));
        let gate = self.term.azure.registry_gate(hub).with_rate(Some(twins));
        self.probe_on_all_nodes(&subject, &Target::Hub(hub.name.to_string()), &gate, REGISTRY_CALLS)
            .await
            .checks
    }

    async fn probe_on_all_nodes(
        &self,
        subject: &Subject,
        target: &Target,
        gate: &Gate<'_>,
        cost: u32,
    ) -> ProbeResult {
        let _permit = self.permits.acquire().await;
        if Instant::now() < self.deadline {
            let _turn = self.starting.lock().await;
            tokio::time::sleep(START_INTERVAL).await;
        }
        let probes = self.nodes.iter().map(|node| async move {
            if Instant::now() >= self.deadline {
                return single(subject.timed_out());
            }
            match timeout_at(self.deadline, self.charge_and_call(node, target, gate, cost)).await {
                Ok(Ok(result)) => result,
                Ok(Err(detail)) => single(not_probed(subject, detail)),
                Err(_) => single(subject.timed_out()),
            }
        });
        let (results, mut merged) = (join_all(probes).await, ProbeResult::default());
        for (node, result) in self.nodes.iter().zip(results) {
            merged.checks.extend(on_node(result.checks, node));
            merged.enrollment_hubs.extend(result.enrollment_hubs);
            merged.enabled_hubs.extend(result.enabled_hubs);
        }
        merged
    }

    async fn charge_and_call(
        &self,
        node: &MemberStatus,
        target: &Target,
        gate: &Gate<'_>,
        cost: u32,
    ) -> Result<ProbeResult, String> {
        // A small bucket cannot hold the whole cost at once.
        for _ in 0..cost {
            gate.acquire(OPERATION, 1, Priority::Patient).await.map_err(|_| "the leader changed")?;
        }
        let result = self.call(node, target.clone()).await?;
        if result.throttled {
            let retry_after = result.retry_after.and_then(|wait| Duration::try_from(wait).ok());
            gate.record_throttling(OPERATION, retry_after);
        }
        Ok(result)
    }

    async fn call(&self, node: &MemberStatus, target: Target) -> Result<ProbeResult, String> {
        let (raft, request) = (&self.doctor.reconciler.raft, ProbeRequest { target: Some(target) });
        if node.id == raft.id() {
            return Box::pin(self.doctor.probe(request)).await.map_err(|error| error.to_string());
        }
        let call = peer::ForwardRequest { call: Some(peer::forward_request::Call::Probe(request)) };
        let response = Box::pin(raft.call_peer(node.id, &node.node, call, PEER_TIMEOUT)).await;
        match response.map_err(|status| status.message().to_owned())?.answer {
            Some(peer::forward_response::Answer::Probe(result)) => Ok(result),
            _ => Err("unexpected response".to_owned()),
        }
    }
}

fn on_node(checks: Vec<Check>, node: &MemberStatus) -> impl Iterator<Item = Check> {
    checks.into_iter().map(|check| Check { nodes: vec![node.node.name.clone()], ..check })
}

fn not_probed(subject: &Subject, detail: String) -> Check {
    let fix = "start or upgrade the node if necessary, then run `berth doctor` again";
    Check { detail, ..subject.incomplete("the node did not test its credentials", fix) }
}
