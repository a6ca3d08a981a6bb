//! Finds what a move leaves at its origins: the children of IoT Edge gateways, and identities without a mapping.

use berth_core::risk::Affected;
use berth_core::{DeviceId, Hub};
use berth_reconcile::{DeviceModules, count_mappings, is_second_identity};
use futures_util::future::join_all;
use serde_json::Value;

use super::queries::PlanQuery;
use super::{MoveSurvey, PROBES_MAX};
use crate::nudge::disconnect::edge::children_of;

/// The conditions for this many gateways fit into one query.
const GATEWAYS_MAX: usize = 14;

impl MoveSurvey<'_> {
    /// Returns one page of children for each origin, each child with its gateway.
    ///
    /// Every gateway has modules, so a sampled origin without any needs no query.
    pub(super) async fn find_children(
        &self,
        origins: &[&Hub],
        with_modules: &DeviceModules,
    ) -> Vec<(String, String)> {
        if !self.request.finds_unmoved || self.request.is_origin_lost {
            return Vec::new();
        }
        let pages = origins.iter().take(PROBES_MAX).map(|hub| self.read_children(hub, with_modules));
        join_all(pages).await.iter().flatten().flatten().filter_map(child_and_gateway).collect()
    }

    async fn read_children(&self, hub: &Hub, with_modules: &DeviceModules) -> Option<Vec<Value>> {
        let mut sampled =
            Vec::from_iter(self.request.sample.iter().filter(|member| member.from == hub.name.as_str()));
        if !sampled.is_empty() && with_modules.is_empty() {
            return None;
        }
        sampled.retain(|member| with_modules.contains_key(&member.device_id));
        let conditions = sampled.iter().take(GATEWAYS_MAX).map(async |member| {
            let device = DeviceId::parse(&member.device_id).ok()?;
            let twin = self.read_twin(hub, &device).await.ok()??;
            twin.capabilities?.iot_edge.then_some(children_of(&device, &twin.device_scope?))
        });
        let mut condition = Vec::from_iter(join_all(conditions).await.into_iter().flatten()).join(" OR ");
        if condition.is_empty() || self.is_emptied(hub) {
            condition = "is_defined(deviceScope)".to_owned();
        }
        let text = format!("SELECT deviceId, deviceScope, parentScopes FROM devices WHERE {condition}");
        let facts = format!("{} for the children of IoT Edge gateways", hub.name);
        Some(self.query(hub, PlanQuery::Children, &text, facts).await?.rows)
    }

    /// Counts the identities that have no mapping at an origin that the move empties.
    pub(super) async fn count_unknown(&self, origins: &[&Hub]) -> Affected {
        let mut affected = Affected::default();
        let emptied = Vec::from_iter(origins.iter().filter(|hub| self.is_emptied(hub)).take(PROBES_MAX));
        if !self.request.finds_unmoved || emptied.is_empty() {
            return affected;
        }
        let totals = join_all(emptied.iter().map(|hub| self.read_total(hub))).await;
        // The seats of a hub include its retired devices, which have no identity.
        let mapped =
            if totals.iter().any(Option::is_some) { count_mappings(&self.snapshot).await } else { None };
        for (hub, total) in emptied.into_iter().zip(totals) {
            let drifts = &self.term.drifts;
            let name = Some(&hub.name);
            let orphans = drifts.recorded_devices(|_, drift| {
                drift.is_unknown_identity() && drift.theirs.hub.as_ref() == name
            });
            let spare = drifts.recorded_devices(|aspect, drift| {
                is_second_identity(aspect, drift) && drift.theirs.hub.as_ref() == name
            });
            let mut unknown = orphans.len() as u64;
            if let Some((total, mapped)) = total.zip(mapped.as_ref()) {
                let mapped = mapped.get(&hub.no).map_or(0, |count| count.unsigned_abs());
                unknown = unknown
                    .max(total.saturating_sub(mapped + self.count_in_transit(hub) + spare.len() as u64));
            }
            if unknown > 0 {
                affected.devices += unknown;
                affected.examples.extend(orphans);
                affected.origins.insert(hub.name.clone());
            }
        }
        affected
    }

    async fn read_total(&self, hub: &Hub) -> Option<u64> {
        if self.request.is_origin_lost {
            return None;
        }
        self.count_identities(hub, format!("{} for unknown identities", hub.name)).await
    }

    pub(super) fn is_emptied(&self, hub: &Hub) -> bool {
        let pairs = self.request.pairs.iter().filter(|pair| pair.from == hub.name.as_str());
        pairs.map(|pair| pair.devices).sum::<u64>() >= self.snapshot.hub_seats(hub.no).devices
    }
}

/// Returns `None` for a gateway without a parent. A scope has the form `ms-azure-iot-edge://GATEWAY-GENERATION`.
fn child_and_gateway(row: &Value) -> Option<(String, String)> {
    let child = row["deviceId"].as_str()?;
    let scope = row["parentScopes"][0].as_str().or(row["deviceScope"].as_str())?;
    let (gateway, _) = scope.split_once("://")?.1.rsplit_once('-')?;
    (gateway != child).then(|| (child.to_owned(), gateway.to_owned()))
}
