//! Finds the arrivals that the checks of pending members do not see, and confirms that arrived devices connect.

pub mod canaries;
pub mod stragglers;
pub mod uninstructed;
pub mod without_dps;
