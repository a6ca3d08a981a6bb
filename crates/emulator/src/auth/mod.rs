//! Who may do what: shared access signatures, shared access policies, and tokens of Microsoft Entra ID.

mod bearer;
mod keys;
mod policy;
mod sas;

pub use bearer::EntraConfig;
pub(crate) use bearer::{Bearers, DPS_AUDIENCE, HUB_AUDIENCE};
pub(crate) use keys::{DeviceKey, decode_key, derive_key, mint_key};
pub(crate) use policy::{Policies, Policy};
pub use policy::{Right, Secret};
pub(crate) use sas::{Covers, SasToken, sign};
