//! A client for Azure Traffic Manager, through Azure Resource Manager (ARM).
//!
//! Traffic Manager only controls DNS. Resolvers cache its responses for the profile's TTL, and open
//! connections do not move. It can route to your own hosts, but not to hubs or DPS, whose names are bound to
//! certificates and signatures.

mod model;
mod service;

pub use model::{
    DnsConfig, Endpoint, EndpointChange, EndpointKind, EndpointProperties, EndpointStatus, PRIORITY_MAX,
    Profile, ProfileProperties, WEIGHT_MAX,
};
pub use service::{ProfileName, Service};

pub const API_VERSION: &str = "2022-04-01";
/// The host of Azure Resource Manager.
pub const ARM_HOST: &str = "management.azure.com";
