//! Limits the revocations in flight to what Azure's budgets can serve. More would only wait until they time out.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use berth_client::{Client, Error, v1};
use tokio::sync::{Semaphore, SemaphorePermit};
use v1::azure_budget::Place;

use super::selection::Target;

/// These keep the registry of one S1 unit busy.
pub(super) const SLOTS_MIN: usize = 4;
const SLOTS_MAX: usize = 64;
/// The calls a minute that one slot needs. A revocation takes five seconds, and makes two calls at its hub.
const HUB_CALLS_PER_SLOT: u64 = 15;
/// The same for DPS, at which it makes four to six.
const DPS_CALLS_PER_SLOT: u64 = 40;
const PAGE_SIZE: u32 = 1_000;

pub(super) struct Pace {
    hub_slots: BTreeMap<String, usize>,
    /// The slots that all hubs share.
    shared: Semaphore,
    shared_count: Cell<usize>,
}

impl Pace {
    pub(super) async fn read(client: &Client, targets: &[Target]) -> Result<Self, Error> {
        let scopes = BTreeSet::from_iter(targets.iter().map(|target| target.scope.as_str()));
        let mut hub_slots = BTreeMap::new();
        let mut shared_count = SLOTS_MAX;
        let mut request = v1::GetBudgetRequest { page_size: PAGE_SIZE, ..Default::default() };
        let mut has_more = targets.len() > SLOTS_MIN;
        while has_more {
            let page = client.budget(request.clone()).await?;
            for budget in page.budgets {
                match budget.place {
                    Some(Place::Hub(hub)) => {
                        _ = hub_slots.insert(hub, slots(budget.per_minute / HUB_CALLS_PER_SLOT))
                    }
                    // A device without a scope may be in any.
                    Some(Place::Scope(scope)) if scopes.contains(scope.as_str()) || scopes.contains("") => {
                        shared_count = shared_count.min(slots(budget.per_minute / DPS_CALLS_PER_SLOT));
                    }
                    _ => {}
                }
            }
            has_more = !page.next_page_token.is_empty();
            request.page_token = page.next_page_token;
        }
        Ok(Self { hub_slots, shared: Semaphore::new(shared_count), shared_count: Cell::new(shared_count) })
    }

    pub(super) fn slots_at(&self, hub: &str) -> usize {
        self.hub_slots.get(hub).copied().unwrap_or(SLOTS_MIN)
    }

    pub(super) async fn take_slot(&self) -> Option<SemaphorePermit<'_>> {
        self.shared.acquire().await.ok()
    }

    /// Gives a slot up after its call has found no budget, as at a small standby or beside a migration.
    pub(super) fn slow_down(&self, slot: SemaphorePermit<'_>) {
        if self.shared_count.get() > SLOTS_MIN {
            self.shared_count.update(|count| count - 1);
            slot.forget();
        }
    }
}

fn slots(count: u64) -> usize {
    usize::try_from(count).unwrap_or(SLOTS_MAX).clamp(SLOTS_MIN, SLOTS_MAX)
}
