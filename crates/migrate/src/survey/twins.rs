//! Reads the twins of a planned move at both of its hubs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_azure::hub::Twin;
use berth_core::reconcile::ObservedIdentity;
use berth_core::risk::Affected;
use berth_core::{DeviceId, Hub, HubNo};
use berth_reconcile::{
    FailureCause, HubRefusal, Priority, QueryError, QueryResult, twin_belongings, twin_identity,
};
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde_json::Value;

use super::{Member, MoveSurvey};
use crate::member::hubs::PROBES_MAX;

const QUERY_TTL: Duration = Duration::from_secs(60);

/// The last query of each kind at each hub. It serves the next plan if the hub's few queries are spent.
#[derive(Default)]
pub struct PlanQueries(Mutex<BTreeMap<(HubNo, PlanQuery), CachedQuery>>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PlanQuery {
    Children,
    Modules,
    SampledModules,
    Count,
}

#[derive(Debug, Clone)]
pub(super) struct CachedQuery {
    text: String,
    pub(super) rows: Vec<Value>,
    has_more: bool,
    /// Monotonic time.
    expires: Duration,
}

impl MoveSurvey<'_> {
    pub(super) async fn read_twin(&self, hub: &Hub, device: &DeviceId) -> QueryResult<Option<Twin>> {
        let read = async {
            let _permit = self.twin_reads.get(&hub.no).ok_or_else(QueryError::superseded)?.acquire().await;
            self.term.azure.twin(hub, device, Priority::Urgent).await
        };
        self.in_time(read).await
    }

    pub(super) async fn add_origin_twin(&self, member: &mut Member<'_>, read: QueryResult<Option<Twin>>) {
        let hop = &mut member.hop;
        match read {
            Ok(Some(twin)) => {
                hop.origin.identity = twin_identity(&twin);
                hop.belongings = twin_belongings(&twin);
                member.messages = twin.cloud_to_device_message_count;
            }
            Ok(None) => {
                // A hub may hide the twin of a disabled device.
                let identity = self.read_registry(member.origin, &member.device).await;
                hop.origin.identity = identity.unwrap_or(ObservedIdentity::Missing);
            }
            Err(error) => {
                member.has_gap |= self.term.azure.has_credential(member.origin) && !is_not_in_tier(&error);
                self.note_gap(devices_at(member.origin), &error);
                hop.origin.lacks_twins = is_not_in_tier(&error);
                if error.is_from_azure && error.cause.is_closed_hub() {
                    hop.origin.identity =
                        self.read_registry(member.origin, &member.device).await.unwrap_or_default();
                }
            }
        }
    }

    /// Reads the registry if it has spare budget.
    async fn read_registry(&self, hub: &Hub, device: &DeviceId) -> Option<ObservedIdentity> {
        let has_budget = self.term.azure.registry_gate(hub).time_until_spare(1) == Ok(None);
        if !has_budget {
            return None;
        }
        self.in_time(self.term.azure.identity(hub, device, Priority::Immediate)).await.ok()
    }

    /// Returns devices that have modules, including all such sampled members. A return to a lost hub deletes those there too.
    pub(super) async fn find_modules(&self) -> BTreeSet<String> {
        let lost = self.snapshot.migrations().lost_sources(self.snapshot.topology());
        let sample = self.request.sample.iter();
        let destinations = sample.clone().map(|member| &member.to);
        let homes = destinations.filter(|name| lost.iter().any(|source| source.hub.name.as_str() == *name));
        let hubs = self.hubs(sample.map(|member| &member.from).chain(homes));
        let rows = join_all(hubs.into_iter().map(|hub| self.read_modules(hub))).await;
        rows.iter().flatten().filter_map(|row| Some(row["deviceId"].as_str()?.to_owned())).collect()
    }

    async fn read_modules(&self, hub: &Hub) -> Vec<Value> {
        // Most hubs have few modules, and the list of all of them serves any sample.
        let all = "SELECT deviceId FROM devices.modules";
        let Some(page) = self.query(hub, PlanQuery::Modules, all.to_owned(), devices_at(hub)).await else {
            return Vec::new();
        };
        if !page.has_more {
            return page.rows;
        }
        let members = self
            .request
            .sample
            .iter()
            .filter(|member| [&member.from, &member.to].contains(&&hub.name.to_string()));
        // An ID can contain a single quote, but no double quote.
        let ids = BTreeSet::from_iter(members.map(|member| format!("\"{}\"", member.device_id)));
        let text = format!("{all} WHERE deviceId IN [{}]", Vec::from_iter(ids).join(", "));
        let sampled = self.query(hub, PlanQuery::SampledModules, text, devices_at(hub)).await;
        [page.rows, sampled.map(|page| page.rows).unwrap_or_default()].concat()
    }

    /// Counts the identities at the destinations that have no mapping there. Members outside the sample may own them.
    pub(super) async fn count_unmapped(&self, destinations: &[&Hub]) -> Affected {
        let mut affected = Affected::default();
        let sampled = self.request.sample.len() as u64;
        if sampled == 0 || sampled >= self.request.population || self.request.is_origin_lost {
            return affected;
        }
        let queries =
            destinations.iter().take(PROBES_MAX).map(|hub| self.count_identities(hub, overwritten_at(hub)));
        for (hub, identities) in destinations.iter().zip(join_all(queries).await) {
            let expected = self.snapshot.hub_seats(hub.no).devices + self.count_in_transit(hub);
            let unmapped =
                identities.unwrap_or(0).saturating_sub(expected + self.left_twins.protected_at(hub.no));
            if unmapped > 0 {
                affected.devices = affected.devices.saturating_add(unmapped).min(self.request.population);
                affected.destinations.insert(hub.name.clone());
            }
        }
        affected
    }

    /// A hub's statistics would also count devices that were deleted days ago.
    pub(super) async fn count_identities(&self, hub: &Hub, facts: String) -> Option<u64> {
        let text = "SELECT COUNT() AS total FROM devices".to_owned();
        self.query(hub, PlanQuery::Count, text, facts).await?.rows.first()?["total"].as_u64()
    }

    /// Counts the unconfirmed members that may be at the hub, but are not mapped to it.
    pub(super) fn count_in_transit(&self, hub: &Hub) -> u64 {
        let waves = self.snapshot.migrations().open().flat_map(|migration| &migration.waves);
        let in_transit = waves.flat_map(|wave| &wave.pairs).map(|((source, target), counts)| match hub.no {
            no if no == *source => counts.active.at_target() - counts.active.settled(),
            no if no == *target => counts.active.unconfirmed_at_source(),
            _ => 0,
        });
        in_transit.sum()
    }

    /// Returns the first page. If the query fails, notes that `facts` were not checked.
    pub(super) async fn query(
        &self,
        hub: &Hub,
        kind: PlanQuery,
        text: String,
        facts: String,
    ) -> Option<CachedQuery> {
        // The twin reads report a missing credential.
        self.term.azure.check_credential(hub).await.ok()?;
        let now = self.term.clock.monotonic();
        let cached = self.queries.0.lock().get(&(hub.no, kind)).cloned();
        // The cache serves a query only if the budget is spent.
        if let Some(cached) = cached
            && cached.text == text
            && now < cached.expires
            && !self.term.azure.may_query(hub)
        {
            return Some(cached);
        }
        let pages = self.term.azure.query(hub, &text, Priority::Urgent, |row| Some(row.clone()));
        match self.in_time(pages.page_at(None)).await {
            Ok(page) => {
                let cached = CachedQuery {
                    text,
                    rows: page.rows,
                    has_more: page.next.is_some(),
                    expires: now + QUERY_TTL,
                };
                self.queries.0.lock().insert((hub.no, kind), cached.clone());
                Some(cached)
            }
            Err(error) => {
                if matches!(kind, PlanQuery::Modules | PlanQuery::SampledModules)
                    && error.cause.is_temporary()
                {
                    *self.lacks_modules.lock() = true;
                }
                self.note_gap(facts, &error);
                None
            }
        }
    }
}

pub(super) fn is_not_in_tier(error: &QueryError) -> bool {
    error.cause == FailureCause::HubRefused(HubRefusal::NotInTier)
}

/// Names the facts that a failed read at an origin leaves open.
pub(super) fn devices_at(hub: &Hub) -> String {
    format!("{} for disabled identities, IoT Edge devices, modules and queued messages", hub.name)
}

/// Names the facts that a failed read at a destination leaves open.
pub(super) fn overwritten_at(hub: &Hub) -> String {
    format!("{} for twins that the move would overwrite", hub.name)
}
