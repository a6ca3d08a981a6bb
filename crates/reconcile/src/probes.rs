//! Watches the health of hubs and DPS instances, and reads whether a device is connected.

pub mod connections;
mod departures;
pub mod hub_health;
mod lost_identities;
pub mod outages;
