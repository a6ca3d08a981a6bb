//! The reconciler's in-memory state. None of it is replicated.

pub mod budget;
pub mod cache;
pub mod disconnects;
pub mod drifts;
pub mod exhausted;
pub mod groups;
pub mod hubs;
pub mod nudges;
pub mod rollbacks;
pub mod scans;
pub mod singleflight;
pub mod sweep;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use berth_core::member_check::{CachedEnrollment, Hindrance};
use berth_core::{DeviceId, HubNo, MigrationNo, RegistrationId, ScopeNo};
use tokio::sync::Mutex;

use self::budget::Budgets;
use self::cache::EpochCache;
use self::disconnects::Disconnects;
use self::drifts::DriftList;
use self::groups::ScopeGroups;
use self::hubs::HubReads;
use self::nudges::NudgeHistory;
use self::rollbacks::RollbackActivity;
use self::scans::ScanState;
use crate::quota_waits::Quota;

/// The state that belongs to one term of leadership.
#[derive(Default)]
pub struct TermState {
    pub term: u64,
    /// Its back-offs carry over to the next term.
    pub budgets: Budgets,
    /// Recent findings, so that repeated reports cause one Azure query.
    pub findings: EpochCache<DeviceId>,
    /// Recent findings for devices that are not in the directory.
    pub absent: EpochCache<(ScopeNo, DeviceId)>,
    /// The error codes of failed registrations. They outlast a change of the mapping, so their epoch is 0.
    pub failures: EpochCache<DeviceId, u32>,
    pub drifts: DriftList,
    /// Registration IDs that the directory does not store, each with the time it was read.
    pub ids: HashMap<(ScopeNo, DeviceId), (RegistrationId, u64)>,
    /// The monotonic time at which a migration last waited for a limit.
    pub quota_waits: BTreeMap<(MigrationNo, Quota), Duration>,
    pub rollbacks: BTreeMap<MigrationNo, RollbackActivity>,
    pub scans: BTreeMap<ScopeNo, ScanState>,
    /// Each device's destination and the state of its enrollment.
    pub enrollments: EpochCache<DeviceId, (HubNo, CachedEnrollment)>,
    /// Devices whose enrollments are written one at a time, because DPS rejected their whole batch.
    pub unbatched: EpochCache<DeviceId, ()>,
    /// Scopes whose DPS has called the allocation hook.
    pub hooked: BTreeSet<ScopeNo>,
    /// A read of a scope's groups holds its lock, so concurrent checks share that read.
    pub groups: BTreeMap<ScopeNo, Arc<Mutex<ScopeGroups>>>,
    pub nudged: EpochCache<DeviceId, NudgeHistory>,
    pub disconnects: Disconnects,
    /// The reasons why members have not settled.
    pub blocked: EpochCache<DeviceId, Hindrance>,
    pub hubs: BTreeMap<HubNo, HubReads>,
}
