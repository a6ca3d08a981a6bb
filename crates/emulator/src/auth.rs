//! Authentication and authorization: shared access signatures, policies and Microsoft Entra tokens.

mod bearer;
mod keys;
mod policy;
mod sas;

pub use bearer::EntraConfig;
pub(crate) use bearer::{Bearers, HUB_AUDIENCE, dps_audience};
pub(crate) use keys::{DeviceKey, decode_key, derive_key, generate_key};
pub(crate) use policy::{AccessPolicy, Policies};
pub use policy::{AccessRight, Secret};
pub(crate) use sas::{SasResource, SasToken, sign};
