//! The leader tasks that carry out migrations.
//!
//! - `driver` advances each migration through its phases.
//! - `worker` moves the members. It runs the state machine in [`berth_core::member_check`] for each of them.
//! - `traffic` switches Traffic Manager endpoints.
//!
//! All progress is in the directory. The tasks hold only cursors and timers, so a new leader just starts over.

mod arm;
mod batch;
mod blocked;
mod chunk_index;
mod driver;
mod members;
mod schedule;
mod stage;
mod traffic;
mod worker;

pub use arm::ArmClient;
pub use driver::Driver;
pub use members::chunk_members;
pub use stage::{Stager, StagingError, StagingOrder};
pub use traffic::TrafficSwitcher;
pub use worker::MemberMover;
