//! Keeps the directory and Azure consistent.
//!
//! Only the leader calls Azure. Its budgets, caches and drift list belong to one term. A result from an earlier term,
//! or for an earlier epoch of a device, is discarded.
//!
//! Each module depends only on those above it:
//!
//! | Module | Purpose |
//! |---|---|
//! | `leader` | Runs a task while this node is the leader |
//! | `outcome` | The result and error types |
//! | `azure` | The [`Authority`] trait and its REST implementation |
//! | `state` | In-memory state: budgets, caches, drift |
//! | `reconciler` | The shared handle |
//! | `gate` | The only path to DPS and hubs: term check, budget, metrics, throttling |
//! | `learn` | Finds registration IDs |
//! | `verify` | Compares one device with Azure and repairs its mapping |
//! | `enroll` | Updates enrollments and nudges devices |
//! | `sweep` | Compares all devices |
//! | `doctor` | Tests the credentials of all nodes, within the leader's budgets |
//! | `hold` | Ends the Azure hold after a restore |
//! | `clock` | Resets the log's clock after a jump |

mod azure;
mod clock;
mod doctor;
mod enroll;
mod gate;
mod hold;
mod leader;
mod learn;
mod outcome;
mod reconciler;
mod state;
mod sweep;
mod verify;

pub(crate) use azure::authority::classify_error;
pub use azure::authority::{
    Authority, AuthorityError, BULK_WRITE_MAX, EnrollmentRecord, MayWrite, SkippedWrites, WriteMethod,
};
pub use azure::client::AzureAuthority;
pub use azure::listing::{Cursor, EnrollmentRow, IdentityRow, Listing, RegistrationRow};
pub use doctor::Doctor;
pub use enroll::enforce::Enforcement;
pub use enroll::nudge::NudgeRequest;
pub use enroll::sample::{EnrollmentObstacle, SampledEnrollments};
pub(crate) use enroll::writer::EnrollmentUpdate;
pub(crate) use leader::while_leading;
pub(crate) use outcome::QueryError;
pub use outcome::{FailureCause, Finding, Verification};
pub use reconciler::Reconciler;
pub(crate) use reconciler::{has_dps, missing_dps_reason};
pub(crate) use state::budget::millis;
pub use state::budget::{GRANT_TTL, Quotas};
pub use state::drifts::{DriftAspect, DriftEntry, DriftKey};
pub use state::sweep::{SweepOptions, SweepPhase, SweepPlan, SweepReport, SweepState};
pub use sweep::schedule::StartSweepError;
pub use verify::forward::exhausted_scope_hint;
pub use verify::operator::{BudgetStatus, DriftPage};
