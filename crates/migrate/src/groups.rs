//! Enrollment groups: their devices, the commands that point them, and the groups that undo a move.

pub mod counts;
pub mod pointing;
pub mod split;
