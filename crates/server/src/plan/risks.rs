//! Adds the risks to the plan of a migration, and fills the older fields that repeat them.

use std::sync::Arc;
use std::time::Duration;

use berth_core::migration::{Conflict, MigrationSpec, Mode, Population};
use berth_core::plan::Plan;
use berth_core::risk::{Affected, Risk, RiskKind, RiskKinds, Severity, open_migrations};
use berth_core::{DeviceId, MigrationNo, PlaceState, Topology};
use berth_proto::convert::{
    CONFLICT_RISKS, duration_message, pair_message, plan_message, risk_message, split_risks,
};
use berth_proto::{internal as peer, v1};
use berth_store::machine::Snapshot;

use super::consent::Consent;
use super::traffic::TIME_LIMIT;
use crate::rpc::Api;

/// The kinds that `PlannedUnreachable.notes` repeats, in its order. `warnings` repeats the others.
const UNREACHABLE_NOTES: [RiskKind; 3] = [RiskKind::Unreachable, RiskKind::SourceLost, RiskKind::OriginDown];

impl Api {
    /// Surveys the move in Azure, and returns the plan with its risks. Also updates the estimates in `plan`.
    ///
    /// `migration` is set if the migration already exists. Otherwise the caller adds the directory's obstacles.
    pub(crate) async fn assess_plan(
        &self,
        snapshot: Snapshot,
        spec: &MigrationSpec,
        migration: Option<MigrationNo>,
        plan: &mut Plan,
        sample_size: u32,
    ) -> v1::MigrationPlan {
        let topology = &Arc::clone(&snapshot.meta().topology);
        let request = survey_request(&snapshot, spec, migration, plan, sample_size);
        let mut risks = Vec::new();
        if migration.is_none() {
            risks.extend(open_migrations(topology, snapshot.migrations(), spec));
        }
        let unaccepted = match migration.and_then(|no| snapshot.migrations().get(no)) {
            Some(migration) => migration.unaccepted().unwrap_or_default() - spec.accepted,
            None if spec.is_evacuation() => RiskKinds::NONE,
            None => RiskKinds::ALL - spec.accepted,
        };
        // The snapshot must not stay pinned while Azure responds.
        drop(snapshot);
        let (inspection, endpoints) =
            tokio::join!(self.inspect(request), self.check_traffic(spec, "spec.traffic", TIME_LIMIT));
        let mut obstacles = Vec::new();
        match endpoints {
            Ok(warnings) => risks.extend(warnings),
            Err(error) => {
                // The creation and the start of a manual migration show only risks.
                if !spec.is_automatic {
                    risks.push(Risk::new(RiskKind::Other, error.to_string()));
                }
                obstacles.push(error.into());
            }
        }
        risks.extend(children_left(&self.directory.newest(), spec, migration, plan, &inspection.survey));
        risks.extend(self.blind_handover(topology, spec, plan));
        plan.estimate(topology, &self.reconciler.quotas.0, inspection.mix());
        let switch = plan.switch(spec);
        let assessment = self.assess(inspection, switch, [plan.advice.clone(), risks].concat());

        let mut message = plan_message(plan);
        if migration.is_none() {
            message.obstacles = obstacles;
        }
        let mut findings = assessment.findings;
        add_sampled_conflicts(&mut message, plan, &findings);
        add_directory_risks(&mut findings, plan, &assessment.survey.enrollments.clone().unwrap_or_default());
        Consent { unaccepted, is_cut_over: spec.mode == Mode::CutOver }
            .apply(&mut findings, &assessment.survey);
        let mut noted: &[RiskKind] = &[];
        if switch.devices > 0 {
            noted = &UNREACHABLE_NOTES;
            let notes = noted.iter().flat_map(|kind| findings.iter().filter(|risk| risk.is(*kind)));
            message.unreachable = Some(v1::PlannedUnreachable {
                devices: switch.devices,
                takes: assessment.duration_ms.map(|ms| duration_message(Duration::from_millis(ms))),
                notes: notes.map(|risk| risk.text.clone()).collect(),
                hubs_down: assessment.survey.origins_down,
            });
        }
        let others = findings.iter().filter(|risk| !noted.iter().any(|kind| risk.is(*kind)));
        message.warnings = others.map(|risk| risk.text.clone()).collect();
        (message.risks, message.advice) = split_risks(findings);
        message.enrollments = assessment.survey.enrollments;
        message.target_checks = assessment.target_checks;
        message
    }

    /// Warns if a handover has members without DPS, and Berth cannot read a hub to see them arrive.
    fn blind_handover(&self, topology: &Topology, spec: &MigrationSpec, plan: &Plan) -> Option<Risk> {
        let lacks_dps = [Conflict::NoScope, Conflict::ScopeNotServed]
            .iter()
            .any(|conflict| plan.conflicts.contains_key(conflict));
        if spec.mode != Mode::Handover || !lacks_dps {
            return None;
        }
        let mut hubs = plan
            .pairs
            .iter()
            .flat_map(|pair| [&pair.target, &pair.source])
            .filter_map(|name| topology.hub_named(name));
        let unreadable = hubs.find(|hub| !self.reconciler.has_credential(hub))?;
        let text = format!(
            "this handover will never finish, because Berth has no credential for {} and cannot see a device without \
             DPS arrive; set azure.hub_credentials, or use --cut-over",
            unreadable.name
        );
        Some(Risk::new(RiskKind::NotChecked, text))
    }
}

/// Names the children whose gateways are members, and that are no members themselves.
fn children_left(
    snapshot: &Snapshot,
    spec: &MigrationSpec,
    migration: Option<MigrationNo>,
    plan: &Plan,
    survey: &peer::MoveSurveyed,
) -> Option<Risk> {
    let is_member = |device: &DeviceId| {
        let Ok(Some(mapping)) = snapshot.device(device) else { return false };
        match &spec.population {
            _ if migration.is_some() => mapping.member.map(|member| member.migration) == migration,
            Population::Listed => plan.lists(device),
            Population::Selected(selector) => snapshot
                .labels(mapping.labels)
                .is_some_and(|labels| selector.matches(snapshot.topology(), device, &mapping, labels)),
        }
    };
    let mut affected = Affected::default();
    for (child, gateway) in &survey.children {
        if let (Ok(child), Ok(gateway)) = (DeviceId::parse(child), DeviceId::parse(gateway))
            && is_member(&gateway)
            && !is_member(&child)
        {
            affected.devices += 1;
            affected.examples.push(child);
        }
    }
    // A problem makes commands ask. A released command gains no prompt, but it has always asked about a sampled gateway.
    let asks = survey.risks.iter().any(|risk| risk.is(RiskKind::IotEdge));
    let severity = if asks { Severity::Problem } else { Severity::Warning };
    (affected.devices > 0).then(|| affected.into_risk(RiskKind::ChildrenLeft).with_severity(severity))
}

fn survey_request(
    snapshot: &Snapshot,
    spec: &MigrationSpec,
    migration: Option<MigrationNo>,
    plan: &Plan,
    sample_size: u32,
) -> peer::SurveyMove {
    let topology = snapshot.topology();
    let mut pairs = Vec::from_iter(plan.pairs.iter().map(pair_message));
    if pairs.is_empty() {
        // Members can be staged later, so the survey checks each active hub of the target.
        for hub in topology.hubs() {
            if hub.state == PlaceState::Active && spec.is_at_target(topology, hub.no) {
                pairs.push(v1::PlannedPair { to: hub.name.to_string(), ..Default::default() });
            }
        }
    }
    let sampled = plan.enrollment_sample.samples().take(sample_size as usize);
    let sample = sampled.filter_map(|member| route(snapshot, &pairs, migration, &member.device)).collect();
    let evacuated = topology.hubs().filter(|hub| spec.evacuates(topology, hub));
    peer::SurveyMove {
        sample,
        pairs,
        population: plan.enrollment_sample.population,
        is_origin_lost: spec.is_source_lost,
        evacuated: evacuated.map(|hub| hub.name.to_string()).collect(),
        migration: migration.map_or(0, |no| no.0),
        is_urgent: spec.is_evacuation(),
        finds_unmoved: sample_size > 0,
        switches_first: plan.switch(spec).is_first,
    }
}

/// Returns the hubs of a sampled member. Before staging has chosen its hub in a stamp, this takes the likeliest.
fn route(
    snapshot: &Snapshot,
    pairs: &[v1::PlannedPair],
    migration: Option<MigrationNo>,
    device: &DeviceId,
) -> Option<peer::SampledMember> {
    let name = |no| snapshot.topology().hub(no).map(|hub| hub.name.to_string());
    let mapping = snapshot.device(device).ok()??;
    let device_id = device.to_string();
    if let Some(member) = mapping.member.filter(|member| Some(member.migration) == migration) {
        return Some(peer::SampledMember { device_id, from: name(member.source)?, to: name(member.target)? });
    }
    let from = name(mapping.hub?)?;
    // The largest pair from the device's hub wins, or else the largest of all.
    let to = pairs.iter().max_by_key(|pair| (pair.from == from, pair.devices))?.to.clone();
    Some(peer::SampledMember { device_id, from, to })
}

fn add_sampled_conflicts(message: &mut v1::MigrationPlan, plan: &Plan, findings: &[v1::Risk]) {
    for (class, kind) in CONFLICT_RISKS {
        let Some(risk) = findings.iter().find(|risk| risk.is(kind)) else { continue };
        if message.conflicts.iter().any(|conflict| conflict.class() == class) {
            continue;
        }
        let sampled = plan.enrollment_sample.samples().map(|sample| v1::PlannedDevice {
            ordinal: sample.ordinal,
            device_id: sample.device.to_string(),
        });
        let mut samples = Vec::from_iter(sampled.filter(|device| risk.examples.contains(&device.device_id)));
        samples.sort_by_key(|device| device.ordinal);
        message.conflicts.push(v1::PlanConflict {
            class: class.into(),
            devices: risk.devices,
            excludes: false,
            samples,
            found: risk.found,
        });
    }
}

/// Adds what the mappings and labels show about the members that were not read in Azure.
fn add_directory_risks(findings: &mut Vec<v1::Risk>, plan: &Plan, sample: &v1::PlannedEnrollments) {
    let has_unread_enrollments = u64::from(sample.read) < plan.enrollment_sample.population;
    let has_unread_twins = u64::from(sample.hubs_read) < plan.members;
    for (conflict, kind, is_needed) in [
        (Conflict::Disabled, RiskKind::Revoked, has_unread_enrollments),
        (Conflict::IotEdge, RiskKind::IotEdge, has_unread_twins),
        (Conflict::IotEdgeChild, RiskKind::IotEdgeChild, has_unread_twins),
    ] {
        let Some(group) = plan.conflicts.get(&conflict) else { continue };
        let is_listed = |id: &String| group.samples.iter().any(|sample| sample.device.as_str() == id);
        let has_found_more =
            |risk: &v1::Risk| risk.devices >= group.devices && !risk.examples.iter().all(is_listed);
        if is_needed && !findings.iter().any(|risk| risk.is(kind) && has_found_more(risk)) {
            // A label is an estimate, but the sample may have confirmed the loss.
            let is_loss = findings.extract_if(.., |risk| risk.is(kind)).any(|risk| !risk.accept.is_empty());
            let examples = group.samples.iter().map(|sample| sample.device.clone()).collect();
            let affected = Affected { devices: group.devices, examples, is_loss, ..Affected::default() };
            findings.push(risk_message(affected.into_risk(kind)));
        }
    }
}
