//! Keeps the directory and Azure consistent.
//!
//! Only the leader calls Azure. Its budgets, caches and drift list belong to one term. A result from an earlier term,
//! or for an earlier epoch of a device, is discarded.
//!
//! Each module depends only on those above it:
//!
//! | Module | Purpose |
//! |---|---|
//! | `config`, `metrics` | The crate's options and metrics |
//! | `hook_secrets` | Reads the secrets of the allocation hook |
//! | `leader` | Runs a task while this node is the leader |
//! | `outcome` | The result and error types |
//! | `azure` | The [`Authority`] trait and its REST implementation |
//! | `state` | In-memory state: budgets, caches, drift |
//! | `reconciler` | The shared handle |
//! | `back_off` | Copies back-offs to the other nodes |
//! | `gate` | The only path to DPS and hubs: term check, budget, metrics, throttling |
//! | `learn` | Finds registration IDs |
//! | `verify` | Compares one device with Azure and repairs its mapping |
//! | `hubs` | Probes the hubs of a move, and reads its members there |
//! | `survey` | Finds the risks of a planned move |
//! | `disconnect` | Disables identities for a short time, and makes sure that they are enabled again |
//! | `enroll` | Updates enrollments, deletes registration records and nudges devices |
//! | `former` | Checks the enrollments of devices that have left a migration |
//! | `unreachable` | Counts and checks the devices that are not at their mapped hub |
//! | `sweep` | Compares all devices |
//! | `doctor` | Tests the credentials of all nodes, within the leader's budgets. Checks the targets of a plan. |
//! | `hold` | Ends the Azure hold after a restore |
//! | `clock` | Resets the log's clock after a jump |
//! | [`hook`] | Tells DPS the hub of a registering device |
//!
//! - **Budgets.** Every DPS and hub call passes `AzureGate`. Concurrent reports about one registration share a query.
//!   Background work leaves half of each token bucket for reports. When a budget is exhausted, followers briefly answer
//!   most reports themselves, so a flood of reports costs about as much as lookups.
//! - **Read-through** queries every scope that allows it, because a device promoted from test to production exists in
//!   both. The latest registration wins.
//! - **Sweeps** (`sweep`) keep only hashes of Azure's listings, which bounds memory. If a listing lacks many devices,
//!   the sweep checks a sample before it trusts that listing.
//! - **The hook** (`hook`) checks the secret before it reads the body. It commits a placement before it responds, so
//!   repeated calls get the same hub. The scope is in the URL because the body does not identify the DPS instance.
//! - **Disconnects** have one durable state, a marker in the identity's status reason, so any leader can release them.

mod azure;
mod back_off;
mod clock;
mod config;
mod disconnect;
mod doctor;
mod enroll;
mod former;
mod gate;
mod groups;
mod hold;
pub mod hook;
mod hook_secrets;
mod hubs;
mod leader;
mod learn;
mod metrics;
mod outcome;
mod quota_waits;
mod reconciler;
mod state;
mod survey;
mod sweep;
mod unreachable;
mod verify;

pub use azure::authority::classify_error;
pub use azure::authority::{
    Authority, AuthorityError, BULK_WRITE_MAX, EnrollmentRecord, MayWrite, RefusedWrite, RegistrationRecord,
    SkippedWrites, WriteMethod,
};
pub use azure::client::AzureAuthority;
pub use azure::listing::{Cursor, EnrollmentRow, GroupRow, IdentityRow, Listing, RegistrationRow};
pub use azure::scope_access::AllowedCredentials;
pub use config::{AzureConfig, LiveHubCredentials};
pub use doctor::Doctor;
pub use enroll::enforce::Enforcement;
pub use enroll::idle_rollback::{ROLLBACK_ENDS_AFTER, ROLLBACK_IDLE_AFTER};
pub use enroll::nudge::NudgeNeed;
pub use enroll::signs::{HubAnswer, HubRow, QUERY_DEVICES_MAX};
pub use enroll::writer::EnrollmentUpdate;
pub use hook_secrets::load_secrets as load_hook_secrets;
pub use leader::while_leading;
pub use metrics::ReconcileMetrics;
pub use outcome::QueryError;
pub use outcome::{FailureCause, Finding, Proof, Verification};
pub use quota_waits::Quota;
pub use reconciler::Reconciler;
pub use reconciler::{has_dps, missing_dps_reason};
pub use state::budget::{GRANT_TTL, Quotas};
pub use state::budget::{Priority, millis};
pub use state::drifts::{DriftAspect, DriftEntry, DriftKey, is_second_identity};
pub use state::nudges::NudgeRequest;
pub use state::sweep::{SweepOptions, SweepPhase, SweepPlan, SweepReport, SweepState};
pub use sweep::schedule::StartSweepError;
pub use verify::forward::exhausted_scope_hint;
pub use verify::operator::{BudgetStatus, DriftPage};
pub use verify::priority::report_priority;
