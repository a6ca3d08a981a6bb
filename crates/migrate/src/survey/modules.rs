//! Finds the modules of a move's members, and names them for the operator's consent.

use std::collections::BTreeSet;

use berth_core::risk::{Affected, RiskKind};
use berth_core::{DeviceId, Hub};
use berth_reconcile::{DeviceModules, MODULES_QUERY, QueryResult, modules_in};
use futures_util::future::join_all;

use super::queries::PlanQuery;
use super::twins::devices_at;
use super::{Member, MoveSurvey};

/// Every IoT Edge device has this module.
pub(super) const EDGE_AGENT: &str = "$edgeAgent";

/// The modules that the queries of a survey have shown.
#[derive(Default)]
pub(super) struct SeenModules {
    /// Has every sampled member with modules, unless `has_failed`.
    pub(super) by_device: DeviceModules,
    pub(super) has_failed: bool,
    /// A hub has further modules.
    has_more: bool,
}

impl MoveSurvey<'_> {
    /// A return to a lost hub deletes the modules there too.
    pub(super) async fn find_modules(&self) -> SeenModules {
        let sample = self.request.sample.iter();
        let destinations = sample.clone().map(|member| &member.to);
        let homes = destinations.filter(|name| self.hub(name).is_some_and(|hub| self.is_lost_source(hub)));
        let hubs = self.hubs(sample.map(|member| &member.from).chain(homes));
        let mut seen = SeenModules::default();
        for (hub, read) in hubs.iter().zip(join_all(hubs.iter().map(|hub| self.read_modules(hub))).await) {
            match read {
                Ok(at_hub) => {
                    seen.by_device.extend(at_hub.by_device);
                    seen.has_more |= at_hub.has_more;
                }
                Err(error) => {
                    seen.has_failed |= error.cause.is_temporary();
                    self.note_gap(devices_at(hub), &error);
                }
            }
        }
        seen
    }

    async fn read_modules(&self, hub: &Hub) -> QueryResult<SeenModules> {
        // The twin reads report a missing credential.
        if self.term.azure.check_credential(hub).await.is_err() {
            return Ok(SeenModules::default());
        }
        // Most hubs have few modules, and the list of all of them serves any sample.
        let mut page = self.first_page(hub, PlanQuery::Modules, MODULES_QUERY).await?;
        let has_more = page.next.is_some();
        if has_more {
            let sample = self.request.sample.iter();
            let members = sample.filter(|member| [&member.from, &member.to].contains(&&hub.name.to_string()));
            // An ID can contain a single quote, but no double quote.
            let ids = BTreeSet::from_iter(members.map(|member| format!("\"{}\"", member.device_id)));
            let text = format!("{MODULES_QUERY} WHERE deviceId IN [{}]", Vec::from_iter(ids).join(", "));
            page.rows.extend(self.first_page(hub, PlanQuery::SampledModules, &text).await?.rows);
        }
        Ok(SeenModules { by_device: modules_in(&page.rows), has_failed: false, has_more })
    }

    pub(super) fn is_lost_source(&self, hub: &Hub) -> bool {
        let lost = self.snapshot.migrations().lost_sources(self.snapshot.topology());
        lost.iter().any(|source| source.hub.no == hub.no)
    }

    /// Adds the module IDs of the members and of the groups' devices to `affected`. Returns what limits those counts.
    pub(super) fn count_modules(
        &self,
        affected: &mut Affected,
        members: &[Member<'_>],
        mut of_groups: DeviceModules,
        seen: &SeenModules,
    ) -> String {
        let is_partial = (self.request.sample.len() as u64) < self.request.population;
        let origins = self.hubs(self.request.pairs.iter().map(|pair| &pair.from));
        let may_be_member = |device: &str| {
            let Ok(device) = DeviceId::parse(device) else { return false };
            let Ok(Some(mapping)) = self.snapshot.device(&device) else { return false };
            match mapping.member {
                Some(member) => member.migration.0 == self.request.migration,
                None => self.request.migration == 0 && origins.iter().any(|hub| mapping.hub == Some(hub.no)),
            }
        };
        for (device, ids) in seen.by_device.iter().filter(|(_, ids)| !ids.contains(EDGE_AGENT)) {
            let is_sampled =
                |member: &Member<'_>| member.device.as_str() == device && member.hop.has(RiskKind::Modules);
            if members.iter().any(is_sampled) || (is_partial && may_be_member(device)) {
                of_groups.entry(device.clone()).or_default().extend(ids.iter().cloned());
            }
        }
        of_groups.values().for_each(|ids| affected.add_modules(ids));
        let is_inexact =
            is_partial && self.request.migration == 0 && !origins.iter().all(|hub| self.is_emptied(hub));
        let limits = [
            (is_inexact, "; the counts of the modules include devices of the source that may stay"),
            (seen.has_more, "; the source has more modules than Berth has counted"),
        ];
        limits.into_iter().filter_map(|(applies, text)| applies.then_some(text)).collect()
    }
}
