//! Looks for the members and stragglers that have moved without an instruction.
//!
//! A pointed group sends all its devices to the target, whatever their waves, and a straggler arrives at any time.
//! Waves, pauses and the end of a migration therefore never stop this task. `search` reads the signs, and `ended` has
//! the calls that the searches of ended migrations share.

mod ended;
mod search;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_core::migration::{Migration, Phase};
use berth_core::{DeviceId, MigrationNo, Scope, ScopeNo, Topology};
use berth_reconcile::{Term, Verifier};
use berth_store::machine::Snapshot;
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::ended::SharedCalls;
use self::search::Search;
use crate::revoked::RevokedMembers;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The part of a migration's life that one search serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Forward,
    Returning,
    /// The migration is about to declare that its members are at their source.
    LastLook {
        /// The operator has ended it, so neither a failure nor a pointed group holds it.
        is_forced: bool,
    },
    Ended,
}

impl Stage {
    /// Returns `None` if there is nothing to look for.
    fn of(migration: &Migration) -> Option<Self> {
        let head = &migration.head;
        match head.phase {
            Phase::Completed | Phase::RolledBack if head.outcomes.stragglers() > 0 => Some(Self::Ended),
            _ if head.finalized_chunks > 0 || head.chunks == 0 => None,
            Phase::Cancelling => Some(Self::LastLook { is_forced: true }),
            Phase::RollingBack if head.leaves_stragglers || migration.tally().not_returned() == 0 => {
                Some(Self::LastLook { is_forced: head.leaves_stragglers })
            }
            Phase::RollingBack => Some(Self::Returning),
            Phase::Staging | Phase::Staged | Phase::Moving | Phase::Paused | Phase::Settling => {
                Some(Self::Forward)
            }
            _ => None,
        }
    }
}

pub struct UninstructedArrivals {
    term: Arc<Term>,
    verifier: Verifier,
    revoked: Arc<RevokedMembers>,
    shared: SharedCalls,
    /// The scopes in which a migration's last look has ended.
    cleared: Mutex<BTreeSet<(MigrationNo, ScopeNo, Stage)>>,
    /// The migrations for which a query of a hub has failed in the last look.
    blind: Mutex<BTreeSet<MigrationNo>>,
    /// The switched stragglers that a look has seen at their mapped hubs. `stragglers` takes them every second.
    pub(super) arrived: Mutex<BTreeSet<DeviceId>>,
    /// Signals the end of a last look.
    pub has_cleared: Notify,
}

impl UninstructedArrivals {
    pub fn new(term: Arc<Term>, verifier: Verifier, revoked: Arc<RevokedMembers>) -> Self {
        Self {
            term,
            verifier,
            revoked,
            shared: SharedCalls::default(),
            cleared: Mutex::default(),
            blind: Mutex::default(),
            arrived: Mutex::default(),
            has_cleared: Notify::new(),
        }
    }

    /// Returns true while a rollback or a cancellation must not finalize its members, because some may be at the target.
    pub fn holds(&self, snapshot: &Snapshot, migration: &Migration) -> bool {
        let Some(stage @ Stage::LastLook { .. }) = self.stage(snapshot, migration) else { return false };
        let cleared = self.cleared.lock();
        scopes_of(snapshot.topology(), migration)
            .any(|scope| !cleared.contains(&(migration.head.no, scope.no, stage)))
    }

    /// A rollback that ends without its revoked members first needs a last look that a failure can hold. It would
    /// otherwise abandon a member that a pointed group has just sent to the target.
    fn stage(&self, snapshot: &Snapshot, migration: &Migration) -> Option<Stage> {
        match Stage::of(migration)? {
            Stage::Returning => Stage::of(&self.revoked.omit(snapshot, migration).migration),
            stage => Some(stage),
        }
    }

    /// Returns true if a look would find the arrival of a straggler.
    pub fn sees_arrivals(&self, no: MigrationNo) -> bool {
        !self.blind.lock().contains(&no)
    }

    /// Runs one search for each migration and scope.
    pub async fn run(&self) -> ! {
        // A search is `None` while it runs.
        let mut searches = BTreeMap::new();
        let mut running = FuturesUnordered::new();
        loop {
            let wanted = self.wanted_searches();
            self.cleared.lock().retain(|(no, scope, stage)| wanted.get(&(*no, *scope)) == Some(stage));
            searches
                .retain(|key, search: &mut Option<Search<'_>>| search.is_none() || wanted.contains_key(key));
            for (key, stage) in wanted {
                let slot = searches.entry(key).or_insert_with(|| Some(Search::new(self, key, stage)));
                if let Some(mut search) = slot.take_if(|search| search.is_due(stage)) {
                    running.push(async move {
                        search.run().await;
                        (key, search)
                    });
                }
            }
            tokio::select! {
                Some((key, search)) = running.next() => drop(searches.insert(key, Some(search))),
                () = self.term.clock.idle(POLL_INTERVAL) => {}
            }
        }
    }

    fn wanted_searches(&self) -> BTreeMap<(MigrationNo, ScopeNo), Stage> {
        let snapshot = self.term.directory.newest();
        let mut wanted = BTreeMap::new();
        for migration in snapshot.migrations().iter() {
            let Some(stage) = self.stage(&snapshot, migration) else { continue };
            wanted.extend(
                scopes_of(snapshot.topology(), migration).map(|scope| ((migration.head.no, scope.no), stage)),
            );
        }
        wanted
    }
}

/// Returns the scopes that can send a device to a target of the migration.
fn scopes_of<'t>(topology: &'t Topology, migration: &Migration) -> impl Iterator<Item = &'t Scope> {
    topology.scopes().filter(|scope| {
        scope.has_dps() && migration.hub_pairs().any(|(_, target)| scope.linked_hubs.contains(&target))
    })
}
