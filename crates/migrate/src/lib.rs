//! The leader tasks that carry out migrations.
//!
//! - `driver` advances each migration through its phases.
//! - `worker` moves the members. It runs the state machine in [`berth_core::member_check`] for each of them.
//! - `traffic` switches Traffic Manager endpoints.
//!
//! All progress is in the directory. The tasks hold only cursors and timers, so a new leader just starts over.
//!
//! Each leader starts polling at a different position, so frequent failovers do not starve the end of the list. Traffic
//! Manager writes have no ETag, so `traffic` records the old value first.
//!
//! Only an evacuation takes members from another migration. Abort rules do not count these as failures, because a
//! rollback could send other devices back to the lost hub.
//!
//! **After a migration, a device's enrollment names the directory's hub, or the device is listed as drift.** Three
//! parts keep this rule:
//!
//! - A rollback keeps a member until its enrollment is restored and DPS shows it at the source.
//! - `reconcile/former` checks the stragglers and the members that another write has moved or removed. Their outcomes
//!   are replicated, so each leader lists them again.
//! - A restore pauses the migrations, and its sweep marks the members that were instructed after the backup
//!   (`reconcile/sweep/restored`).

mod arm;
mod driver;
mod members;
mod stage;
mod traffic;
mod worker;

pub use arm::ArmClient;
pub use driver::Driver;
pub use members::chunk_members;
pub use stage::{Stager, StagingError, StagingOrder};
pub use traffic::TrafficSwitcher;
pub use worker::MemberMover;
