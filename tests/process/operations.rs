//! The checks, reports and error messages that an operator relies on.

mod check;
mod cost;
pub mod dev;
mod doctor;
pub mod environment;
pub mod monitoring;
mod topology;
