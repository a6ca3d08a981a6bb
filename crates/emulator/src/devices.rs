//! Simulated devices.

mod back_off;
mod behaviour;
mod fleet;
mod signing;

pub use behaviour::Behaviour;
pub(crate) use behaviour::{Behaviours, OVERRIDES_MAX};
pub(crate) use fleet::{Fleets, REPROVISION};

/// A notification for the simulated device with the given ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DeviceEvent {
    Disconnected(Box<str>),
    /// The `reprovision` direct method was called.
    Reprovision(Box<str>),
    TwinUpdated(Box<str>),
}
