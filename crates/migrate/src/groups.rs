//! Enrollment groups: their devices, and the commands that point them.

pub mod counts;
pub mod pointing;
