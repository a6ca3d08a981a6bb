//! The IoT Hub service API: identities, twins, queries and direct methods.

mod configuration;
mod identity;
mod method;
mod service;
mod twin;

pub use configuration::Configuration;
pub use identity::{
    Authentication, AuthenticationKind, ConnectionState, DeviceCapabilities, DeviceStatus, Identity,
    SymmetricKeys,
};
pub use method::{
    CONNECT_TIMEOUT_MAX_S, MethodCall, MethodResponse, PAYLOAD_BYTES_MAX, RESPONSE_TIMEOUT_MAX_S,
    RESPONSE_TIMEOUT_MIN_S,
};
pub use service::Service;
pub use twin::{Twin, TwinChange, TwinProperties};

pub const API_VERSION: &str = "2021-04-12";
/// The status reason of an identity that Berth has disabled for a short time. Berth enables no other identity.
pub const MOVE_MARKER: &str = "Berth is moving this device";
/// Selects the devices with queued cloud-to-device messages. Azure does not document this filter, so `berth drill` checks it.
pub const QUEUED_CONDITION: &str = "cloudToDeviceMessageCount > 0";
