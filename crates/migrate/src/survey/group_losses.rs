//! Finds the modules and queued messages that the devices of a group would lose if the operator pointed it.
//!
//! Berth cannot hold those devices, and a sample would miss most of them. A query cannot select a group, so this reads
//! the rows of each hub that has devices of the group. Queries lag, so a twin read confirms a row.

use std::collections::{BTreeMap, BTreeSet};

use berth_azure::hub::QUEUED_CONDITION;
use berth_core::hop::Health;
use berth_core::risk::{RiskKind, RiskKinds};
use berth_core::{Hub, HubNo, MigrationNo, Scope, ScopeNo};
use berth_reconcile::{FailureCause, GroupRow, HubRefusal, MODULES_QUERY, QueryError, QueryResult};
use futures_util::future::join_all;

use super::MoveSurvey;
use super::group_rows::Loss;
use super::modules::EDGE_AGENT;
use super::queries::PlanQuery;
use crate::groups::counts::{Class, GroupCounts};
use crate::member::groups::needs_pointing;

/// An S1 hub takes five minutes for these pages.
const PAGES_MAX: usize = 64;

/// A group, and the hub at which the operator would point it.
#[derive(Clone, Copy)]
pub(super) struct Pointing<'s> {
    pub(super) scope: &'s Scope,
    pub(super) group: &'s GroupRow,
    pub(super) destination: &'s Hub,
}

pub(super) type PointingKey = (ScopeNo, String, HubNo);

impl Pointing<'_> {
    pub(super) fn key(&self) -> PointingKey {
        (self.scope.no, self.group.name.clone(), self.destination.no)
    }
}

#[derive(Default)]
pub(super) struct GroupLosses {
    checked: BTreeSet<PointingKey>,
    pub(super) losses: Vec<Loss>,
    pub(super) gaps: Vec<Gap>,
}

/// A hub whose rows Berth could not read to their end.
pub(super) struct Gap {
    pointing: PointingKey,
    pub(super) hub: HubNo,
    pub(super) facts: String,
    pub(super) error: QueryError,
}

impl Gap {
    /// Returns false if the hub will never answer the query, as a Basic hub does. The sample then decides.
    pub(super) fn withholds(&self) -> bool {
        self.error.cause.is_temporary()
            || self.error.cause == FailureCause::HubRefused(HubRefusal::OutOfMessages)
    }

    /// Says what is unread, and what the operator can do about the hub.
    pub(super) fn describe(&self) -> String {
        let remedy = match self.error.cause {
            FailureCause::HubRefused(HubRefusal::OutOfMessages) => {
                format!("; {}", Health::OutOfMessages.remedy())
            }
            FailureCause::Unavailable if self.error.is_from_azure => {
                "; if the hub is lost, mark it with `berth hub offline`".to_owned()
            }
            _ => String::new(),
        };
        format!("Berth has not checked {}: {}{remedy}", self.facts, self.error.problem)
    }
}

impl MoveSurvey<'_> {
    /// Returns the groups that may have members, each with their destination. It needs no result of the sample.
    pub(super) fn likely_pointings<'s>(
        &'s self,
        groups: &'s [(&Scope, GroupRow)],
        counts: &GroupCounts,
    ) -> Vec<Pointing<'s>> {
        let mut pointings = BTreeMap::new();
        for pair in &self.request.pairs {
            let Some((origin, destination)) = self.hub(&pair.from).zip(self.hub(&pair.to)) else { continue };
            for (scope, group) in groups {
                let has_member = counts.iter().any(|(class, ..)| {
                    class.is_member
                        && [origin.no, destination.no].contains(&class.hub)
                        && class.may_be_in(self.term, scope.no, &group.name)
                });
                // A member that has joined since the last listing is in no class of its group.
                let is_awaited =
                    self.snapshot.migrations().get(MigrationNo(self.request.migration)).is_some_and(
                        |migration| {
                            migration.groups().any(|memo| memo.scope == scope.no && memo.name == group.name)
                        },
                    );
                if (has_member || is_awaited) && needs_pointing(self.snapshot.topology(), group, destination)
                {
                    let pointing = Pointing { scope, group, destination };
                    pointings.insert(pointing.key(), pointing);
                }
            }
        }
        pointings.into_values().collect()
    }

    /// Returns the losses of exactly these `pointings`. It checks those that `earlier` has not.
    pub(super) async fn check_groups(
        &self,
        pointings: &[Pointing<'_>],
        counts: &GroupCounts,
        mut earlier: GroupLosses,
    ) -> GroupLosses {
        // An evacuation must not wait, because its devices have lost their hub.
        if !self.request.evacuated.is_empty() {
            return GroupLosses::default();
        }
        let mut by_hub = BTreeMap::<HubNo, Vec<Pointing<'_>>>::new();
        for pointing in pointings.iter().filter(|pointing| !earlier.checked.contains(&pointing.key())) {
            self.hubs_of(pointing, counts)
                .into_iter()
                .for_each(|hub| by_hub.entry(hub).or_default().push(*pointing));
        }
        let guarded = self.own.unwrap_or(RiskKinds::ALL);
        // The query for modules also shows the IoT Edge devices.
        let modules = [RiskKind::Modules, RiskKind::IotEdge].into_iter().find(|kind| guarded.has(*kind));
        let kinds =
            Vec::from_iter(modules.into_iter().chain((guarded & RiskKind::QueuedMessages.into()).iter()));
        let scans = by_hub.iter().flat_map(|(no, pointings)| {
            let hub = self.snapshot.topology().hub(*no);
            kinds.iter().filter_map(move |kind| Some(self.scan(hub?, *kind, pointings)))
        });
        for (losses, gaps) in join_all(Vec::from_iter(scans)).await {
            earlier.losses.extend(losses);
            earlier.gaps.extend(gaps);
        }
        earlier.checked = pointings.iter().map(Pointing::key).collect();
        earlier.losses.retain(|loss| earlier.checked.contains(&loss.pointing));
        earlier.gaps.retain(|gap| earlier.checked.contains(&gap.pointing));
        earlier
    }

    /// Returns the hubs at which the group's devices can lose something.
    fn hubs_of(&self, pointing: &Pointing<'_>, counts: &GroupCounts) -> BTreeSet<HubNo> {
        let Pointing { scope, group, destination } = *pointing;
        let topology = self.snapshot.topology();
        let is_in_group =
            |class: &Class| !class.is_retired && class.may_be_in(self.term, scope.no, &group.name);
        let mapped = counts
            .iter()
            .filter(|(class, ..)| is_in_group(class))
            .filter_map(|(class, ..)| topology.hub(class.hub));
        // After the switch of a cut-over, no mapping names the origin.
        let pairs = self.request.pairs.iter().filter(|pair| pair.to == destination.name.as_str());
        let origins =
            pairs.filter_map(|pair| self.hub(&pair.from)).filter(|hub| scope.linked_hubs.contains(&hub.no));
        let others = mapped.chain(origins).filter(|hub| hub.no != destination.no);
        // DPS deletes the modules that have survived at a lost hub when their device returns.
        let home = self.is_lost_source(destination).then_some(destination);
        let migration = self.snapshot.migrations().get(MigrationNo(self.request.migration));
        let is_readable = |hub: &&Hub| {
            self.term.azure.has_credential(hub) && !self.hub_health.is_lost(&self.snapshot, hub, migration)
        };
        others.chain(home).filter(is_readable).map(|hub| hub.no).collect()
    }

    /// Reads the rows of one `kind` until each group has such a loss, because one is enough to withhold its command.
    async fn scan(&self, hub: &Hub, kind: RiskKind, pointings: &[Pointing<'_>]) -> (Vec<Loss>, Vec<Gap>) {
        let mut losses = Vec::new();
        let Err(error) = self.read_rows(hub, kind, pointings, &mut losses).await else {
            return (losses, Vec::new());
        };
        let gap = |pointing: &Pointing<'_>| Gap {
            pointing: pointing.key(),
            hub: hub.no,
            facts: format!("the {} of the group's devices at {}", rows_of(kind), hub.name),
            error: error.clone(),
        };
        let gaps = pointings.iter().filter(|pointing| !has_loss(&losses, pointing, kind)).map(gap).collect();
        (losses, gaps)
    }

    async fn read_rows(
        &self,
        hub: &Hub,
        kind: RiskKind,
        pointings: &[Pointing<'_>],
        losses: &mut Vec<Loss>,
    ) -> QueryResult<()> {
        // The operator has given this hub up. Its outage would otherwise block the moves of all other hubs.
        if self.snapshot.topology().is_offline(hub) {
            return Err(QueryError::permanent("the hub is offline"));
        }
        let (query, text) = match kind {
            RiskKind::Modules => (PlanQuery::Modules, MODULES_QUERY.to_owned()),
            RiskKind::IotEdge => {
                (PlanQuery::EdgeAgents, format!("{MODULES_QUERY} WHERE moduleId = '{EDGE_AGENT}'"))
            }
            _ if pointings.iter().all(|pointing| pointing.destination.no == hub.no) => return Ok(()),
            _ => (
                PlanQuery::Queues,
                format!(
                    "SELECT deviceId, connectionState, cloudToDeviceMessageCount FROM devices WHERE {QUEUED_CONDITION}"
                ),
            ),
        };
        let mut page = self.first_page(hub, query, &text).await?;
        let mut pages = 1;
        loop {
            self.confirm_rows(hub, &page.rows, pointings, pages == 1, losses).await?;
            if pointings.iter().all(|pointing| has_loss(losses, pointing, kind)) {
                return Ok(());
            }
            let Some(cursor) = page.next else { return Ok(()) };
            // A plan has no time to wait for the budget, and its other queries need the reserve.
            let may_go_on =
                self.own.is_some() || self.term.azure.query_gate(hub).time_until_spare(1) == Ok(None);
            if pages == PAGES_MAX || !may_go_on {
                let rows = rows_of(kind);
                return Err(QueryError::temporary(format!("the hub has more {rows} than Berth has read")));
            }
            page = self.page_at(hub, &text, Some(&cursor)).await?;
            pages += 1;
        }
    }
}

fn rows_of(kind: RiskKind) -> &'static str {
    if kind == RiskKind::QueuedMessages { "queues" } else { "modules" }
}

pub(super) fn has_loss(losses: &[Loss], pointing: &Pointing<'_>, kind: RiskKind) -> bool {
    let key = pointing.key();
    losses.iter().any(|loss| loss.kind == kind && loss.pointing == key)
}
