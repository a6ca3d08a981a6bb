//! The parts of a migration's status that only the leader has.

pub mod arrivals;
pub mod holds;
pub mod idle_rollback;
pub mod quota_waits;
pub mod reasons;
pub mod surveys;
