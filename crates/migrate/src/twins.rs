//! Restores the twins that devices have left at a lost hub, and closes a member at both hubs if it is closed at one.
//!
//! DPS replaces the old twin when its device returns, and a pointed group can send it home at any time. The twin therefore
//! follows the device as soon as its old hub answers.

pub mod census;
mod history;
mod merge;
mod new_identity;
mod old_identity;
mod reopening;
pub mod restore;
mod rests;
pub mod sources;
mod tender;
