//! Berth's data model and decision logic.
//!
//! [`decide`] takes a [`View`] of the directory and a [`Proposal`]. It returns the writes to apply, or a
//! [`Rejection`].
//!
//! This crate uses no clock, randomness, I/O, threads or unordered iteration. Every replica therefore
//! computes the same [`Decision`] for the same command and state.
//!
//! The log also keeps rejected commands, so `topology/secrets` refuses secrets before a command is proposed. Its rules
//! are heuristics (`secret`). They stay outside `decide`, so they can change without a feature level.
//!
//! `plan` applies the staging rules to one snapshot. It samples the members with the lowest hashes, so all nodes pick
//! the same sample. The leader checks the plan token just before it creates the migration. The token therefore catches
//! stale plans, while staging protects against races. `plan/targets` and `balance/shortlist` keep the target hubs in
//! order, so no step of a plan visits them all.
//!
//! The rules about Azure use the terms of the manual, and these:
//!
//! | Term | Meaning |
//! |---|---|
//! | Switched | A migration has chosen the mapping's hub, and Azure has not shown the device there since. |
//! | Expected | An operator or a cut-over has chosen the hub, and the device has yet to register there. |
//! | Late | DPS shows a straggler at a hub of its ended migration. |
//! | Guess | A hub, scope or registration ID that Azure has never confirmed |
//! | Directed | DPS will assign the destination at the device's next registration. |
//! | Lever | Berth's means of directing a device: its enrollment, its group or the hook |
//! | Hop | One device's way from the hub that it leaves to its destination; see [`hop`] |

pub mod allocation;
mod backoff;
pub mod balance;
pub mod capacity;
mod command;
pub mod cost;
mod decide;
mod delta;
pub mod disconnect;
pub mod doubt;
pub mod history;
pub mod hop;
pub mod id;
mod label;
pub mod levels;
pub mod limits;
mod mapping;
pub mod member_check;
pub mod migration;
pub mod model;
mod number;
mod outcome;
pub mod placement;
pub mod plan;
pub mod reachability;
pub mod reconcile;
pub mod risk;
pub mod secret;
pub mod token_bucket;
mod topology;
mod view;

pub use backoff::Backoff;
pub use command::{
    Assign, BATCH_DEVICES_MAX, Command, Learn, MarkTwins, MemberEvent, MemberUpdate, MigrationAction,
    MigrationStep, Precondition, Proposal, Provenance, Remove, SetMark, StageChunk,
};
pub use decide::{check_precondition, decide, resolve_status};
pub use delta::{Decision, Delta};
pub use id::{
    ArmName, DeviceId, DeviceIdRef, HubName, IdError, RegistrationId, RequestId, RouteKey, ScopeName,
    StampName,
};
pub use label::{LABELS_MAX, LabelError, LabelSetNo, Labels};
pub use mapping::{Evidence, EvidenceSource, Mapping, Origin, Registration, Status};
pub use number::{ChunkNo, Epoch, HubNo, MigrationNo, Revision, ScopeNo, StampNo, Timestamp, WaveNo};
pub use outcome::{
    DiffAction, DiffEntry, FieldChange, ItemRejection, ObjectKind, Outcome, Rejection, Reply, SoftLimit,
};
pub use plan::messages::{counted, format_duration, pluralize};
pub use topology::edit::{
    HubPatch, ObjectPatch, ObjectPrecondition, ObjectRef, RoutePatch, ScopePatch, StampPatch, TopologyEdit,
};
pub use topology::hosts::HubEndpoint;
pub use topology::routing::{Routing, RoutingError, check_routing};
pub use topology::secrets::{SECRET_PROBLEM, StoredSecret, redact_endpoint, redact_routing};
pub use topology::{
    Capacity, CapacityError, Cost, Hub, PlaceState, RepairRule, Route, Scope, Stamp, Tier, Topology,
    TopologyChange,
};
pub use view::{
    CASE_VARIANTS_MAX, FEATURE_LEVEL, LEVEL_FLOOR, REPLIES_MAX, REQUEST_ID_AHEAD_MS_MAX, Seats, View,
};
