//! Checks that the targets of a move can serve its devices.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_azure::resources::DpsProperties;
use berth_core::{Hub, HubName, Scope, Topology};
use berth_proto::convert::target_not_checked;
use berth_proto::internal::CheckTargets;
use berth_proto::v1::Check;
use futures_util::future::{BoxFuture, join_all};

use super::Doctor;
use super::check::{Subject, merge, names};
use super::findings::HubFacts;
use super::links::ScopeLinks;
use super::survey::{GRANT_READER, Survey};

const HUBS_MAX: usize = 16;

impl Doctor {
    /// Returns at least one result.
    pub fn check_targets(&self, request: CheckTargets) -> BoxFuture<'_, Vec<Check>> {
        let check = async move {
            let term = self.reconciler.term().ok_or("the leadership changed")?;
            // The check runs beside a plan's sample or an evacuation's probe, and has the same limit.
            let deadline =
                term.clock.instant() + Duration::from_secs(if request.is_evacuation { 2 } else { 4 });
            let checks = self.survey_targets(&Survey::new(self, &term, deadline)?, &request).await;
            if !term.is_current() {
                return Err("the leadership changed".to_owned());
            }
            Ok(merge(checks))
        };
        Box::pin(async { check.await.unwrap_or_else(|cause: String| vec![target_not_checked(&cause)]) })
    }

    async fn survey_targets(&self, survey: &Survey, request: &CheckTargets) -> Vec<Check> {
        let (snapshot, pairs) = (self.reconciler.directory.newest(), &request.pairs);
        let (topology, subject, mut seen) =
            (snapshot.topology(), Subject("target".to_owned()), BTreeSet::new());
        let find = |name: &String| topology.resolve_hub(&HubName::parse(name).ok()?);
        let is_target = |hub: &Hub| pairs.iter().any(|pair| pair.to == hub.name.as_str());
        let is_offline = |hub: &Hub| topology.is_offline(hub) && !is_target(hub);
        let all = pairs.iter().map(|pair| &pair.to).chain(pairs.iter().map(|pair| &pair.from));
        let (mut skipped, mut hubs): (Vec<_>, Vec<_>) =
            all.filter_map(find).filter(|hub| seen.insert(hub.no)).partition(|hub| is_offline(hub));
        if request.is_origin_lost {
            skipped.clear();
        }
        skipped.extend(hubs.split_off(HUBS_MAX.min(hubs.len())));
        let mut checks = Vec::from_iter(names(skipped.iter().map(|hub| hub.name.as_str())).map(|names| {
            let message = format!("{names} not checked: a plan reads {HUBS_MAX} hubs, and no offline source");
            let report =
                if skipped.iter().any(|hub| is_target(hub)) { Subject::incomplete } else { Subject::skipped };
            report(&subject, &message, "compare them yourself, or plan a smaller move")
        }));

        let moves = Vec::from_iter(pairs.iter().filter_map(|pair| Some((find(&pair.from), find(&pair.to)?))));
        let sources = Vec::from_iter(moves.iter().filter_map(|(source, _)| Some((*source)?.name.clone())));
        let scopes = targets_by_scope(topology, &moves);
        let (reads, instances) = tokio::join!(
            join_all(hubs.iter().map(|hub| survey.hub(hub, true))),
            join_all(scopes.iter().map(|(scope, _)| survey.instances(scope))),
        );
        let facts = || reads.iter().filter_map(|(facts, _)| facts.as_ref());
        for ((scope, targets), instances) in scopes.into_iter().zip(instances) {
            if let Ok(instances) = &instances {
                let links = ScopeLinks::new(topology, scope);
                checks.extend(
                    moves
                        .iter()
                        .filter_map(|(source, target)| links.changed_endpoint(instances, (*source)?, target)),
                );
            }
            checks.extend(check_links(topology, scope, (&targets, &sources), instances, facts()));
        }
        for target in facts().filter(|facts| find(&facts.name).is_some_and(is_target)) {
            let sources = pairs.iter().filter(|pair| pair.to == target.name).filter_map(|pair| {
                let devices = snapshot.hub_seats(find(&pair.from)?.no).devices.max(1);
                Some((facts().find(|facts| facts.name == pair.from)?, pair.devices as f64 / devices as f64))
            });
            checks.extend(target.check_alone());
            checks.extend(target.compare_sources(&Vec::from_iter(sources), self.reconciler.clock.now_ms()));
        }
        for (hub, (_, gaps)) in hubs.iter().zip(reads) {
            if is_target(hub) || !request.is_origin_lost {
                checks.extend(gaps);
            }
        }
        if checks.is_empty() { vec![subject.ok("TARGET", "the check found nothing")] } else { checks }
    }
}

/// Returns each scope whose DPS has to reach a target, with those targets. A move is a source and a target.
fn targets_by_scope<'a>(
    topology: &'a Topology,
    moves: &[(Option<&Hub>, &Hub)],
) -> Vec<(&'a Scope, BTreeSet<HubName>)> {
    let mut scopes = Vec::new();
    for scope in topology.scopes() {
        // The results quote the scope's host, so it must not look like a secret.
        if !scope.has_dps() || scope.redacted().service_host != scope.service_host {
            continue;
        }
        let served = moves.iter().filter(|(source, target)| serves(topology, scope, *source, target));
        let targets = BTreeSet::from_iter(served.map(|(_, target)| target.name.clone()));
        if !targets.is_empty() {
            scopes.push((scope, targets));
        }
    }
    scopes
}

/// Checks the links from a scope's DPS to `targets`. `hubs` has the settings of all hubs that were read.
fn check_links<'a>(
    topology: &Topology,
    scope: &Scope,
    (targets, sources): (&BTreeSet<HubName>, &[HubName]),
    instances: Result<Vec<DpsProperties>, String>,
    hubs: impl Iterator<Item = &'a HubFacts>,
) -> Vec<Check> {
    let links = ScopeLinks::new(topology, scope).for_targets(targets.clone(), sources.to_vec());
    let mut checks = Vec::new();
    if let Ok(instances) = &instances {
        for hub in hubs {
            if targets.iter().any(|name| name.as_str() == hub.name) {
                checks.extend(links.refused_key(instances, hub));
            }
        }
    }
    match instances.and_then(|instances| links.compare(&instances)) {
        Ok(found) => checks.extend(found),
        Err(cause) => {
            let message = format!("links not checked: {cause}");
            let fix = format!("check its linked hubs in the Azure portal, {GRANT_READER}");
            checks.push(Subject::new("scope", &scope.name).skipped(&message, &fix));
        }
    }
    checks
}

/// Returns true if the scope's DPS has to reach `target`.
///
/// The request does not name the devices' scopes. A scope that links only the source counts if no scope links both hubs.
fn serves(topology: &Topology, scope: &Scope, source: Option<&Hub>, target: &Hub) -> bool {
    let links_source = |scope: &Scope| source.is_none_or(|hub| scope.linked_hubs.contains(&hub.no));
    let links_target = |scope: &Scope| scope.linked_hubs.contains(&target.no);
    if links_target(scope) {
        return true;
    }
    links_source(scope) && !topology.scopes().any(|other| links_source(other) && links_target(other))
}
