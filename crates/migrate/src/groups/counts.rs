//! Counts the directory's devices by enrollment group and hub. It makes no Azure call.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_core::migration::Phase;
use berth_core::{DeviceId, HubNo, Mapping, MigrationNo, Revision, ScopeNo, Status};
use berth_reconcile::{Term, fold_devices, id_hash};
use berth_store::machine::Snapshot;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

/// The counts serve for this long for each counted device: 10 s for a million.
const LIFETIME_PER_DEVICE: Duration = Duration::from_micros(10);
/// Clients wait 2 s for the leader's observations.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Devices that a change of a group treats alike.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Class {
    pub scope: Option<ScopeNo>,
    /// The hash of the group's name, if a listing has shown it.
    pub group: Option<u64>,
    pub hub: HubNo,
    /// The devices are known to be in the move.
    pub is_member: bool,
    /// A move of the whole hub would take the devices.
    pub is_free: bool,
    pub is_retired: bool,
    /// The devices have no individual enrollment.
    pub needs_group: bool,
    /// The open migration that has the devices, and their target.
    pub moved_by: Option<(MigrationNo, HubNo)>,
}

impl Class {
    pub fn of(term: &Term, device: &DeviceId, mapping: &Mapping) -> Option<Self> {
        let registration = mapping.scope.zip(mapping.registration.resolve(device));
        Some(Self {
            scope: mapping.scope,
            group: registration.and_then(|(scope, id)| term.group_index.group_of(scope, &id)),
            hub: mapping.hub?,
            is_member: false,
            is_free: mapping.member.is_none() && mapping.status == Status::Assigned,
            is_retired: mapping.is_retired(),
            needs_group: mapping
                .scope
                .and_then(|scope| term.enrolled(scope))
                .is_some_and(|ids| ids.lacks(device.as_str())),
            moved_by: mapping.member.map(|member| (member.migration, member.target)),
        })
    }

    pub fn is_in(&self, scope: ScopeNo, group: &str) -> bool {
        self.scope == Some(scope) && self.group == Some(id_hash(group))
    }

    /// Until a group is listed to its end, it may have any device without a known group.
    pub fn may_be_in(&self, term: &Term, scope: ScopeNo, group: &str) -> bool {
        let is_unknown = self.scope == Some(scope) && self.group.is_none();
        self.is_in(scope, group) || (is_unknown && !term.group_index.is_complete(scope, group))
    }
}

/// The size of each class, with one of its devices.
pub type GroupCounts = Vec<(Class, u64, DeviceId)>;

struct Counter {
    term: Arc<Term>,
    members: BTreeSet<String>,
    classes: BTreeMap<Class, (u64, DeviceId)>,
}

impl Counter {
    fn add(&mut self, id: &str, mapping: &Mapping) {
        let Ok(device) = DeviceId::parse(id) else { return };
        let Some(mut class) = Class::of(&self.term, &device, mapping) else { return };
        class.is_member = self.members.contains(id);
        self.classes.entry(class).or_insert((0, device)).0 += 1;
    }
}

/// `members` are devices of a planned move.
pub async fn count_devices(term: &Arc<Term>, snapshot: &Snapshot, members: BTreeSet<String>) -> GroupCounts {
    let counter = Counter { term: Arc::clone(term), members, classes: BTreeMap::new() };
    let counter = fold_devices(snapshot, counter, Counter::add).await;
    let classes = counter.map(|counter| counter.classes).unwrap_or_default();
    classes.into_iter().map(|(class, (count, example))| (class, count, example)).collect()
}

/// The counts that all polling callers share.
pub struct SharedGroupCounts {
    term: Arc<Term>,
    last: Mutex<Arc<GroupCounts>>,
    /// A scan holds this lock.
    basis: Arc<tokio::sync::Mutex<Option<Basis>>>,
}

/// The state from which the last counts were taken.
struct Basis {
    /// The end of the last sweep, and the open migrations. A change outdates the counts at once.
    events: (Option<u64>, Vec<(MigrationNo, Phase)>),
    /// The versions of the directory and of the group index. A change outdates it at `expires_at`.
    versions: (Revision, u64),
    expires_at: Instant,
}

impl SharedGroupCounts {
    pub fn new(term: Arc<Term>) -> Arc<Self> {
        Arc::new(Self { term, last: Mutex::default(), basis: Arc::default() })
    }

    /// Returns the previous counts if new ones take too long.
    pub async fn recent(self: &Arc<Self>) -> Arc<GroupCounts> {
        timeout(WAIT_MAX, self.current()).await.unwrap_or_else(|_| self.last.lock().clone())
    }

    pub async fn current(self: &Arc<Self>) -> Arc<GroupCounts> {
        let mut basis = Arc::clone(&self.basis).lock_owned().await;
        let snapshot = self.term.directory.newest();
        let phases = Vec::from_iter(snapshot.migrations().open().map(|open| (open.head.no, open.head.phase)));
        let events = (self.term.sweep_results.lock().ended_ms, phases);
        let versions = (snapshot.revision(), self.term.group_index.version());
        let is_current = basis.as_ref().is_some_and(|basis| {
            basis.events == events && (basis.versions == versions || Instant::now() < basis.expires_at)
        });
        if !is_current {
            let shared = Arc::clone(self);
            // The scan outlives a caller that gives up, so the next caller gets its result.
            let scan = Box::pin(async move {
                let group_counts = count_devices(&shared.term, &snapshot, BTreeSet::new()).await;
                let devices: u64 = group_counts.iter().map(|(_, count, _)| count).sum();
                let expires_at = Instant::now() + LIFETIME_PER_DEVICE * devices as u32;
                *shared.last.lock() = Arc::new(group_counts);
                *basis = Some(Basis { events, versions, expires_at });
            });
            let panics = self.term.raft.panics().clone();
            let _ = tokio::spawn(async move { panics.catch("group-counts", scan).await }).await;
        }
        self.last.lock().clone()
    }
}
