//! Sweeps compare all devices with Azure by listing every DPS instance and hub. They use only spare budget.
//!
//! A listing is only a hint, because hub queries lag and devices move. The sweep verifies each suspect individually
//! before it records drift or repairs a mapping. Only a device that has no mapping can be added from the listings.

mod add;
mod compare;
mod forecast;
mod identities;
mod list;
pub mod names;
pub mod report;
mod restored;
mod retry;
pub mod run;
mod suspects;
mod trust;
mod unknown;
