//! Keeps the directory and Azure consistent.
//!
//! Only the leader calls Azure. [`Reconciler`] creates a [`Leader`] for each [`Term`], with empty caches and an empty drift
//! list. A result from an earlier term, or for an earlier epoch of a device, is discarded. `berth_migrate` moves devices.
//!
//! A report takes this path:
//!
//! ```text
//! follower → verify/device → verify/flights (one query for all callers) → ids → azure (the registration)
//!          → verify/identities ⇄ core's judge → a repaired mapping, or drift
//!          → verify/absence → core's conclude → what the app is told about an absent device
//!          → verify/hub_loss (a write that needs the same proof), verify/repeat (a check that could not decide)
//! ```
//!
//! The code uses the terms of the manual, and these:
//!
//! | Term | Meaning |
//! |---|---|
//! | Check | One verification of a device. A *flight* is a check that concurrent callers share. |
//! | Reading | What DPS or a hub has answered in a check. In a *miss*, the mapped hub lacks the device. |
//! | Exempt | A hub or scope that a proof of absence need not read, such as a hub that is offline or has no credential |
//! | Required scope | A scope that such a proof must read, because it links the hub of a device without a scope |
//! | Standing proof | A proof of absence from the last ten minutes. It answers if a new check fails. |
//! | Lane | The queued checks that need the same budgets |
//! | Aspect | The subject of a drift entry. A device can have one entry for each. |
//! | Marker | The status reason that a disconnect writes into the identity that it disables |
//!
//! The modules are layers, from the bottom to the top:
//!
//! | Module | Purpose |
//! |---|---|
//! | `outcome` | Results and errors |
//! | `node` | What all terms share: options, credentials, budgets, metrics and reads of the directory |
//! | `azure` | Every call to DPS or a hub, with its budget, retries and errors |
//! | `term` | What one term has found out: cached reads, drift, the checks to repeat and the results of sweeps |
//! | `ids` | Finds registration IDs |
//! | `probes` | Watches the health of hubs, and reads whether a device is connected |
//! | `verify` | Compares one device with Azure and repairs its mapping |
//! | `enrollments` | Points enrollments at hubs |
//! | `leader` | Builds the parts above for one term |
//! | `revoke` | Closes the scopes and the hubs for one device |
//! | `sweep` | Compares all devices: daily, when a hub's count changes, and when a move empties a hub |
//! | `reconciler` | The entry point, a follower's answers, and the background tasks |
//! | `doctor` | Tests the credentials of all nodes, within the leader's budgets. Checks the targets of a plan. |
//! | [`hook`] | Tells DPS the hub of a registering device |
//!
//! - **Budgets.** Concurrent reports about one registration share a query.
//!   Background work leaves half of each token bucket for reports. When a budget is exhausted, followers briefly answer
//!   most reports themselves, so a flood of reports costs about as much as lookups.
//! - **Read-through** queries every scope that allows it, because a device promoted from test to production exists in
//!   both. The latest registration wins.
//! - **Sweeps** (`sweep`) keep only hashes of Azure's listings, which bounds memory. If a listing lacks many devices,
//!   the sweep checks a sample before it trusts that listing.
//! - **The hook** (`hook`) checks the secret before it reads the body. It commits a placement before it responds, so
//!   repeated calls get the same hub. `verify/placement` confirms it later.
//!   The scope is in the URL because the body does not identify the DPS instance.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod azure;
mod doctor;
mod enrollments;
pub mod hook;
mod ids;
mod leader;
mod node;
mod outcome;
mod probes;
mod reconciler;
mod revoke;
mod sweep;
mod term;
mod verify;

pub use azure::Azure;
pub use azure::api::{
    AzureApi, BULK_WRITE_MAX, EnrollmentRecord, MayWrite, RefusedWrite, RegistrationRecord, SkippedWrites,
    WriteMethod, observe_identity, twin_identity,
};
pub use azure::belongings::twin_belongings;
pub use azure::client::HttpAzureApi;
pub use azure::device_rows::HubRow;
pub use azure::errors::{AzureApiError, classify_error};
pub use azure::gate::{BudgetStatus, DPS_OPERATIONS, Gate, Priority};
pub use azure::hubs::{IdentityWrite, NudgeCall, timestamp};
pub use azure::id_list::QUERY_DEVICES_MAX;
pub use azure::listing::{
    Allocation, Cursor, EXPECTED_PAGE_ROWS, EnrollmentRow, GroupRow, IdentityRow, Listing, RegistrationRow,
    id_hash,
};
pub use azure::markers::Markers;
pub use azure::pages::Pages;
pub use azure::revocation::{Closing, revocation_reason};
pub use azure::twins::{TwinValues, TwinWrite};
pub use doctor::Doctor;
pub use enrollments::enforce::Enforcement;
pub use enrollments::{EnrollmentUpdate, Enrollments};
pub use ids::{DeviceQuery, RegistrationIds};
pub use leader::Leader;
pub use node::NodeContext;
pub use node::budget::{BudgetKey, GRANT_TTL, Quotas, Rate, ReportRank, Reporter, millis};
pub use node::config::{AzureConfig, LiveHubCredentials};
pub use node::directory::{
    count_mappings, directory_side, dps_address, fold_devices, has_destination, has_dps, is_in_transit,
    missing_dps_reason, served_scope,
};
pub use node::hook_secrets::load_secrets as load_hook_secrets;
pub use node::left_twins::{LeftTwin, left_twin};
pub use node::metrics::ReconcileMetrics;
pub use node::scope_access::AllowedCredentials;
pub use outcome::{
    FailureCause, Finding, HubRefusal, Proof, QueryError, QueryResult, RETRY_DELAY, Verification,
    overloaded_error,
};
pub use probes::connections::ConnectionChecks;
pub use probes::hub_health::{DeviceModules, HubHealth, MODULES_QUERY, MemberReading, modules_in};
pub use probes::outages::Outages;
pub use reconciler::Reconciler;
pub use reconciler::follower::exhausted_scope_hint;
pub use reconciler::sweeps::StartSweepError;
pub use revoke::{Revocation, Revoked};
pub use sweep::compare::PLACEMENT_TTL_MS;
pub use sweep::gaps::sweep_gaps;
pub use sweep::plan::plan_sweep;
pub use sweep::report::{SweepOptions, SweepPhase, SweepPlan, SweepReport, SweepState};
pub use sweep::stranded::{closed_sources, hubs_to_search};
pub use term::Term;
pub use term::cache::DeviceCache;
pub use term::drift::list::{DRIFTS_MAX, DriftAspect, DriftEntry, DriftKey, is_second_identity};
pub use term::drift::{DriftPage, Drifts};
pub use term::epoch_cache::EpochCache;
pub use term::group_index::GroupIndex;
pub use verify::Verifier;
pub use verify::priority::report_rank;
pub use verify::read_through::reads_through;
