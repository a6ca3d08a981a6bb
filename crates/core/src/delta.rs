//! The result of [`crate::decide`].

use crate::migration::MigrationChange;
use crate::{
    DeviceId, HubNo, LabelSetNo, Labels, Mapping, Outcome, RegistrationId, Rejection, Reply, RequestId,
    ScopeNo, StampNo, TopologyChange,
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// The caller writes the delta and advances the revision.
    Accepted { outcome: Outcome, delta: Box<Delta> },
    /// A retry, with its first outcome. The state and the revision do not change.
    Repeated(Outcome),
    /// The state and the revision do not change.
    Rejected(Rejection),
}

/// The writes of one revision, in a deterministic order.
///
/// A `None` value deletes its key. An `i64` is added to a counter.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Delta {
    pub devices: Vec<(DeviceId, Option<Mapping>)>,
    /// Index entries for explicit registration IDs.
    pub registrations: Vec<(ScopeNo, RegistrationId, Option<DeviceId>)>,
    /// A stamp's device count changes by the sum over its hubs.
    pub hub_devices: Vec<(HubNo, i64)>,
    pub hub_reserved: Vec<(HubNo, i64)>,
    pub stamp_reserved: Vec<(StampNo, i64)>,
    pub scope_devices: Vec<(ScopeNo, i64)>,
    pub label_sets: Vec<(LabelSetNo, Option<Labels>)>,
    /// Excludes the empty label set.
    pub label_set_devices: Vec<(LabelSetNo, i64)>,
    pub topology: Vec<TopologyChange>,
    /// Must be applied in order.
    pub migrations: Vec<MigrationChange>,
    pub reply: Option<(RequestId, Reply)>,
    /// The reply to evict.
    pub evicted_reply: Option<RequestId>,
}
