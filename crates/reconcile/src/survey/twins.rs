//! Reads the twins of a planned move at both of its hubs.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_azure::hub::Twin;
use berth_core::reconcile::ObservedIdentity;
use berth_core::risk::Affected;
use berth_core::{DeviceId, Hub};
use futures_util::future::join_all;
use serde_json::Value;

use super::{Member, Survey};
use crate::azure::client::{first_page, page_query};
use crate::hubs::{PROBES_MAX, twin_identity};
use crate::outcome::{QueryError, QueryResult};
use crate::state::hubs::{CachedQuery, PlanQuery};

const OPERATION: &str = "query devices";
const QUERY_TTL: Duration = Duration::from_secs(60);

impl Survey<'_> {
    pub(super) async fn read_twin(&self, hub: &Hub, device: &DeviceId) -> QueryResult<Option<Twin>> {
        let read = async {
            let _turn = self.twin_reads.get(&hub.no).ok_or_else(QueryError::superseded)?.acquire().await;
            self.reconciler.read_twin(self.term, hub, device).await
        };
        self.in_time(read).await
    }

    pub(super) async fn add_origin_twin(&self, member: &mut Member<'_>, read: QueryResult<Option<Twin>>) {
        let hop = &mut member.hop;
        match read {
            Ok(Some(twin)) => {
                hop.origin.identity = twin_identity(&twin);
                hop.is_edge = twin.capabilities.is_some_and(|capabilities| capabilities.iot_edge);
                let has_parent_scope = twin.parent_scopes.is_some_and(|scopes| !scopes.is_empty());
                let has_scope = twin.device_scope.is_some_and(|scope| !scope.is_empty());
                // The scope of a device that does not run IoT Edge is that of its parent.
                hop.has_parent = has_parent_scope || (has_scope && !hop.is_edge);
                member.messages = twin.cloud_to_device_message_count;
            }
            Ok(None) => hop.origin.identity = self.identity_without_twin(member.origin, &member.device).await,
            Err(error) => self.note_gap(devices_at(member.origin), &error.problem),
        }
    }

    /// Reads the registry if it has spare budget, because a hub may hide the twin of a disabled device.
    async fn identity_without_twin(&self, hub: &Hub, device: &DeviceId) -> ObservedIdentity {
        let has_budget = self.reconciler.registry_gate(self.term, hub).time_until_spare(1) == Ok(None);
        if !has_budget {
            return ObservedIdentity::Missing;
        }
        let read = self.reconciler.get_identity(self.term, hub, device);
        self.in_time(read).await.unwrap_or(ObservedIdentity::Missing)
    }

    /// Returns the sampled devices that have modules.
    pub(super) async fn find_modules(&self) -> BTreeSet<String> {
        let origins = self.hubs(self.request.sample.iter().map(|member| &member.from));
        let rows = join_all(origins.into_iter().map(|hub| self.read_modules(hub))).await;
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
        let members = self.request.sample.iter().filter(|member| member.from == hub.name.as_str());
        // An ID can contain a single quote, but no double quote.
        let ids = BTreeSet::from_iter(members.map(|member| format!("\"{}\"", member.device_id)));
        let text = format!("{all} WHERE deviceId IN [{}]", Vec::from_iter(ids).join(", "));
        self.query(hub, PlanQuery::SampledModules, text, devices_at(hub)).await.unwrap_or(page).rows
    }

    /// Counts the identities at the destinations that have no mapping there. Members outside the sample may own them.
    pub(super) async fn count_unmapped(&self, destinations: &[&Hub]) -> Affected {
        let mut affected = Affected::default();
        let sampled = self.request.sample.len() as u64;
        if sampled == 0 || sampled >= self.request.population || self.request.is_origin_lost {
            return affected;
        }
        let text = "SELECT COUNT() AS total FROM devices";
        let queries = destinations
            .iter()
            .take(PROBES_MAX)
            .map(|hub| self.query(hub, PlanQuery::Count, text.to_owned(), overwritten_at(hub)));
        for (hub, page) in destinations.iter().zip(join_all(queries).await) {
            let identities = page.and_then(|page| page.rows.first()?["total"].as_u64()).unwrap_or(0);
            let unmapped = identities.saturating_sub(self.expected_identities(hub));
            if unmapped > 0 {
                affected.devices = affected.devices.saturating_add(unmapped).min(self.request.population);
                affected.destinations.insert(hub.name.clone());
            }
        }
        affected
    }

    /// Counts the devices that are mapped to the hub, and the unconfirmed members that may be there too.
    fn expected_identities(&self, hub: &Hub) -> u64 {
        let waves = self.snapshot.migrations().open().flat_map(|migration| &migration.waves);
        let in_transit = waves.flat_map(|wave| &wave.pairs).map(|((source, target), counts)| match hub.no {
            no if no == *source => counts.active.at_target() - counts.active.settled(),
            no if no == *target => counts.active.unconfirmed_at_source(),
            _ => 0,
        });
        self.snapshot.hub_seats(hub.no).devices + in_transit.sum::<u64>()
    }

    /// Returns the first page. If the query fails, notes that `facts` were not checked.
    async fn query(&self, hub: &Hub, kind: PlanQuery, text: String, facts: String) -> Option<CachedQuery> {
        let reconciler = self.reconciler;
        // The twin reads report a missing credential.
        let service = reconciler.authority.hub_service(&hub.name).await.ok()?;
        let gate = reconciler.query_gate(self.term, hub);
        let now = reconciler.clock.monotonic();
        let cached = reconciler
            .with_term(self.term, |state| state.hubs.get(&hub.no)?.queries.get(&kind).cloned())
            .flatten();
        // The cache serves a query only if the budget is spent.
        if let Some(cached) = cached
            && cached.text == text
            && now < cached.expires
            && gate.check(OPERATION, 1).is_err()
        {
            return Some(cached);
        }
        let page = async {
            first_page(service.rows(page_query(&text, None)?), |row: &Value| Some(row.clone())).await
        };
        let read = async {
            gate.charge_urgently(OPERATION).await?;
            gate.send(OPERATION, Box::pin(page)).await
        };
        match self.in_time(read).await {
            Ok(page) => {
                let cached = CachedQuery {
                    text,
                    rows: page.rows,
                    has_more: page.next.is_some(),
                    expires: now + QUERY_TTL,
                };
                reconciler.with_term(self.term, |state| {
                    state.hubs.entry(hub.no).or_default().queries.insert(kind, cached.clone())
                });
                Some(cached)
            }
            Err(error) => {
                self.note_gap(facts, &error.problem);
                None
            }
        }
    }
}

/// Names the facts that a failed read at an origin leaves open.
fn devices_at(hub: &Hub) -> String {
    format!("{} for disabled identities, IoT Edge devices and modules", hub.name)
}

/// Names the facts that a failed read at a destination leaves open.
pub(super) fn overwritten_at(hub: &Hub) -> String {
    format!("{} for twins that the move would overwrite", hub.name)
}
