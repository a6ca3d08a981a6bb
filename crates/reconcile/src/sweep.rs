//! Sweeps compare all devices with Azure by listing every DPS instance and hub. They use only spare budget.
//!
//! A listing is only a hint, because hub queries lag and devices move. The sweep verifies each suspect individually
//! before it records drift or repairs a mapping. The listings only add an unknown device, or the scope of a known one.

mod add;
mod awaited;
pub mod compare;
pub mod counts;
mod forecast;
pub mod gaps;
mod identities;
mod leftovers;
mod list;
pub mod names;
pub mod plan;
pub mod report;
mod restored;
mod retry;
pub mod run;
pub mod silent;
mod stragglers;
pub mod stranded;
mod suspects;
mod trust;
mod unknown;
