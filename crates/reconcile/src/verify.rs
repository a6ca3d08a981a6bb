//! Compares single devices with Azure.

pub mod device;
pub mod forward;
mod freshness;
pub mod operator;
mod read_through;
mod registry;
mod secondary;
#[cfg(test)]
mod tests;
