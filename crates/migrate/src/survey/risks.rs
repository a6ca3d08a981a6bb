//! Turns the readings of a survey into the risks of a plan.

use std::collections::BTreeMap;

use berth_core::hop::{Health, Hop};
use berth_core::risk::{Affected, Risk, RiskKind};
use berth_core::{HubName, counted};
use berth_io::az;
use berth_proto::v1;
use berth_reconcile::FailureCause;

use super::group_losses::GroupLosses;
use super::modules::SeenModules;
use super::{Member, MoveSurvey};

/// The risks that only an enrollment or a registration shows.
const FROM_DPS: [RiskKind; 8] = [
    RiskKind::NoLever,
    RiskKind::TwinNotCarried,
    RiskKind::EnrollmentDisabled,
    RiskKind::KeepsHub,
    RiskKind::OfGroup,
    RiskKind::OtherWebhook,
    RiskKind::HubNotOffered,
    RiskKind::NoPolicy,
];

/// A plan's findings outside its sample.
pub(super) struct Unsampled {
    pub(super) counts: [(RiskKind, Affected); 3],
    pub(super) modules: SeenModules,
    pub(super) group_advice: Option<Risk>,
    pub(super) of_groups: GroupLosses,
}

impl MoveSurvey<'_> {
    /// Returns the risks of the move, followed by the facts that could not be checked.
    pub(super) fn list_risks(
        &self,
        members: &[Member<'_>],
        enrollments: &v1::PlannedEnrollments,
        Unsampled { counts, modules, group_advice, of_groups }: Unsampled,
    ) -> Vec<Risk> {
        let mut affected = self.tally(members, enrollments.read);
        for (kind, devices) in counts.into_iter().filter(|(_, found)| found.devices > 0) {
            affected.entry(kind).or_insert(devices);
        }
        self.add_group_losses(&mut affected, &of_groups);
        let module_limits = affected.get_mut(&RiskKind::Modules).map(|affected| {
            let losses = of_groups.losses.iter().filter(|loss| loss.kind == RiskKind::Modules);
            let owners = losses.map(|loss| (loss.device.to_string(), loss.modules.clone()));
            self.count_modules(affected, members, owners.collect(), &modules)
        });
        if let Some(down) = affected.get_mut(&RiskKind::DestinationDown) {
            self.find_spent_destinations(down);
        }
        for (kind, devices) in &mut affected {
            let hubs =
                if *kind == RiskKind::TwinOverwritten { &devices.destinations } else { &devices.origins };
            devices.save_command = az::save_twins(hubs.first().map_or("HUB_NAME", HubName::as_str));
        }
        let mut risks = Vec::from_iter(affected.into_iter().map(|(kind, devices)| devices.into_risk(kind)));
        if let Some(risk) = risks.iter_mut().find(|risk| risk.kind == RiskKind::Modules) {
            risk.text.extend(module_limits);
        }
        match (group_advice, risks.iter_mut().find(|risk| risk.kind == RiskKind::OfGroup)) {
            (Some(advice), Some(risk)) => {
                *risk = Risk {
                    devices: risk.devices,
                    found: risk.found,
                    examples: risk.examples.clone(),
                    ..advice
                }
            }
            (advice, _) => risks.extend(advice),
        }
        let messages = enrollments.messages.max(of_groups.losses.iter().map(|loss| loss.messages).sum());
        if messages > 0 {
            let text = format!(
                "about {} would stay on the old hub; let the devices receive them first",
                counted(messages, "queued message")
            );
            match risks.iter_mut().find(|risk| risk.kind == RiskKind::QueuedMessages) {
                Some(risk) => risk.text = format!("{text}; {}", risk.text),
                None => risks.push(Risk::new(RiskKind::QueuedMessages, text)),
            }
        }
        for gap in of_groups.gaps.iter().filter(|gap| !gap.withholds()) {
            self.note_gap(gap.facts.clone(), &gap.error);
        }
        // Berth checks any other member later, but it cannot hold a group that was pointed on the strength of this plan.
        if let Some(gap) = of_groups.gaps.iter().find(|gap| gap.withholds()) {
            let text = format!(
                "{}; a migration keeps trying, and its status shows the command after that check",
                gap.describe()
            );
            risks.push(Risk { accept: RiskKind::NotChecked.into(), ..Risk::new(RiskKind::NotChecked, text) });
        }
        for (facts, cause) in self.gaps.lock().iter() {
            // The budget sets the size of a sample. Only an empty sample shows a fault.
            let is_sized = cause.cause == FailureCause::Overloaded
                && enrollments.read > 0
                && (self.request.is_origin_lost || self.silent_hubs.lock().is_empty());
            let kind = if is_sized { RiskKind::Assumption } else { RiskKind::NotChecked };
            risks.push(Risk::new(kind, format!("Berth could not check {facts}: {}", cause.problem)));
        }
        risks
    }

    /// The sample may have found some of these devices too.
    fn add_group_losses(&self, by_kind: &mut BTreeMap<RiskKind, Affected>, of_groups: &GroupLosses) {
        let name = |no| self.snapshot.topology().hub(no).map(|hub| hub.name.clone());
        for loss in &of_groups.losses {
            let (.., destination) = loss.pointing;
            let affected = by_kind.entry(loss.kind).or_default();
            affected.is_loss = true;
            affected.examples.push(loss.device.clone());
            affected.origins.extend(name(loss.hub));
            affected.destinations.extend(name(destination));
        }
        for affected in by_kind.values_mut() {
            affected.examples.sort();
            affected.examples.dedup();
            affected.devices = affected.devices.max(affected.examples.len() as u64);
        }
    }

    pub(super) fn find_spent_destinations(&self, down: &mut Affected) {
        let hubs = down.destinations.iter().filter_map(|name| self.hub(name.as_str()));
        let spent = hubs.filter(|hub| self.health(hub) == Health::OutOfMessages);
        down.out_of_messages = spent.map(|hub| hub.name.clone()).collect();
    }

    /// Groups the hops by risk. `read` is the number of members that were read in DPS.
    fn tally(&self, members: &[Member<'_>], read: u32) -> BTreeMap<RiskKind, Affected> {
        let population = self.request.population;
        let is_complete = population > 0 && u64::from(read) == population;
        let mut by_kind = BTreeMap::<RiskKind, Affected>::new();
        for pair in &self.request.pairs {
            let Some(destination) = self.hub(&pair.to) else { continue };
            let origin = self.hub(&pair.from);
            let mut hop = Hop::default();
            self.add_hub_facts(&mut hop, origin, destination);
            for kind in hop.risks() {
                // If the sample has every member, the members' own hops give the other risks.
                if is_complete && kind != RiskKind::DestinationDown {
                    continue;
                }
                let affected = by_kind.entry(kind).or_default();
                affected.devices += pair.devices;
                affected.origins.extend(origin.map(|hub| hub.name.clone()));
                affected.destinations.insert(destination.name.clone());
            }
        }
        for member in members {
            for kind in member.hop.risks() {
                let affected = by_kind.entry(kind).or_default();
                affected.found += 1;
                affected.is_loss |= member.losses().has(kind);
                affected.sample_size = if FROM_DPS.contains(&kind) { read as usize } else { members.len() };
                let estimate = Affected::extrapolate(affected.found.into(), affected.sample_size, population);
                affected.devices = affected.devices.max(estimate.min(population));
                affected.examples.push(member.device.clone());
                affected.origins.insert(member.origin.name.clone());
                affected.destinations.insert(member.destination.name.clone());
            }
        }
        by_kind
    }

    pub(super) fn summarize(&self, members: &[Member<'_>]) -> v1::PlannedEnrollments {
        let population = self.request.population;
        let errors = Vec::from_iter(members.iter().filter_map(|member| member.dps_error.as_ref()));
        if let Some(first) = errors.iter().min_by_key(|error| error.cause == FailureCause::Overloaded) {
            self.note_gap(
                format!(
                    "{} of {} for lost twins",
                    errors.len(),
                    counted(members.len() as u64, "sampled enrollment")
                ),
                first,
            );
        }
        let queued = Vec::from_iter(members.iter().filter_map(|member| member.messages));
        let messages = queued.iter().fold(0, |sum: u64, messages| sum.saturating_add(*messages));
        v1::PlannedEnrollments {
            members: population,
            read: (members.len() - errors.len()) as u32,
            trouble: errors.first().map(|error| error.problem.clone()).unwrap_or_default(),
            hubs_read: queued.len() as u32,
            messages: Affected::extrapolate(messages, queued.len(), population),
        }
    }
}
