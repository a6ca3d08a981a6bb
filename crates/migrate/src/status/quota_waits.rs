//! Remembers which limit has recently slowed each migration, for its status.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_core::{HubNo, MigrationNo, ScopeNo};
use berth_proto::v1;
use berth_reconcile::Term;
use parking_lot::Mutex;

/// A wait counts for this long. It outlasts a batch of members.
const LIFETIME: Duration = Duration::from_secs(20);

/// A limit that a migration can wait for. If it waits for several, its status shows the first in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Quota {
    /// The migration's own limit, in devices a minute.
    Rate(u64),
    Registry(HubNo),
    Registrations(ScopeNo),
    /// The polls that replace the queries can spend the operations.
    RefusedQueries(HubNo),
    Operations(ScopeNo),
    Queries(HubNo),
}

pub struct QuotaWaits {
    term: Arc<Term>,
    /// The monotonic time at which a migration last waited for a limit.
    waits: Mutex<BTreeMap<(MigrationNo, Quota), Duration>>,
}

impl QuotaWaits {
    pub fn new(term: Arc<Term>) -> Self {
        Self { term, waits: Mutex::default() }
    }

    pub fn record(&self, no: MigrationNo, quota: Quota) {
        let now = self.term.clock.monotonic();
        let mut waits = self.waits.lock();
        waits.retain(|_, at| now < *at + LIFETIME);
        waits.insert((no, quota), now);
    }

    /// Returns true if members are queued behind a limit. Queries only watch the members that wait for their devices.
    pub fn holds_members(&self, no: MigrationNo) -> bool {
        let now = self.term.clock.monotonic();
        self.waits.lock().iter().any(|((migration, quota), at)| {
            *migration == no
                && now < *at + LIFETIME
                && !matches!(quota, Quota::Queries(_) | Quota::RefusedQueries(_))
        })
    }

    /// Records the budgets of a scope that a batch of members has used up.
    pub fn record_spent_budgets(&self, no: MigrationNo, scope: ScopeNo) {
        let snapshot = self.term.directory.newest();
        let Some(scope) = snapshot.topology().scope(scope) else { return };
        let budgets = [
            (Quota::Registrations(scope.no), self.term.azure.arrival_gate(scope)),
            (Quota::Operations(scope.no), self.term.azure.dps_gate(scope)),
        ];
        for (quota, gate) in budgets {
            if gate.is_nearly_spent() {
                // The start limits begin empty, so they delay the first batches even if DPS sets the pace.
                let is_start_limit = |quota| matches!(quota, Quota::Rate(_) | Quota::Registry(_));
                self.waits.lock().retain(|(migration, limit), _| *migration != no || !is_start_limit(*limit));
                self.record(no, quota);
            }
        }
    }

    pub fn awaited(&self, no: MigrationNo) -> Option<v1::AwaitedQuota> {
        let now = self.term.clock.monotonic();
        let waits = self.waits.lock();
        let (&(_, quota), _) =
            waits.iter().find(|((migration, _), at)| *migration == no && now < **at + LIFETIME)?;
        let snapshot = self.term.directory.newest();
        let topology = snapshot.topology();
        let (kind, text) = match quota {
            Quota::Rate(rate) => ("RATE", format!("its own rate of {rate} a minute")),
            Quota::Registry(no) => {
                let hub = topology.hub(no)?;
                let rate = self.term.quotas.0.hub_registry(hub);
                ("HUB_REGISTRY", format!("the registry quota of {}, {rate} operations a minute", hub.name))
            }
            Quota::Registrations(no) => {
                let scope = topology.scope(no)?;
                let rate = self.term.quotas.0.registration_budget(scope);
                let name = &scope.name;
                let text = format!("Berth's share of the DPS registrations of scope {name}, {rate} a minute");
                ("DPS_REGISTRATIONS", text)
            }
            Quota::Operations(no) => {
                let scope = topology.scope(no)?;
                let rate = self.term.quotas.scope_rate(scope);
                let name = &scope.name;
                let text = format!("Berth's share of the DPS operations of scope {name}, {rate} a minute");
                ("DPS_OPERATIONS", text)
            }
            Quota::RefusedQueries(no) => {
                let name = &topology.hub(no)?.name;
                (
                    "HUB_QUERIES",
                    format!(
                        "polls of DPS, because a query of {name} has failed or found no budget; if that lasts, run `berth doctor`"
                    ),
                )
            }
            Quota::Queries(no) => {
                let hub = topology.hub(no)?;
                let rate = self.term.quotas.query_rate(hub);
                ("HUB_QUERIES", format!("Berth's share of the queries of {}, {rate} a minute", hub.name))
            }
        };
        Some(v1::AwaitedQuota { kind: kind.to_owned(), text })
    }
}
