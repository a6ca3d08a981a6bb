//! Compares single devices with Azure.

pub mod device;
mod failures;
pub mod forward;
mod freshness;
mod identities;
pub mod operator;
pub mod priority;
mod read_through;
mod registry;
pub mod secondary;
#[cfg(test)]
mod tests;
