//! Link paths and message addresses.

use std::fmt;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use crate::{Condition, Refusal};

/// Path of the links that carry tokens (claims-based security).
pub const CBS_PATH: &str = "$cbs";
/// Path of the link that carries cloud-to-device messages.
pub const SEND_PATH: &str = "/messages/devicebound";
/// Path of the link that carries feedback.
pub const FEEDBACK_PATH: &str = "/messages/serviceBound/feedback";

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The recipient of a message. `Display` writes the percent-encoded `to` property.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Address {
    /// Decoded device ID.
    pub device: String,
    /// Decoded module ID.
    pub module: Option<String>,
}

impl Address {
    /// Returns the address of a device.
    pub fn device(id: impl Into<String>) -> Self {
        Self { device: id.into(), module: None }
    }

    /// Parses a `to` property.
    ///
    /// Only some SDKs encode IDs, so this decodes them once and keeps `+` and invalid escapes.
    pub fn parse(to: &str) -> Result<Self, Refusal> {
        Self::from_path(path(to)).ok_or_else(|| {
            let text = format!("invalid `to` address \"{to:.200}\"; use /devices/ID/messages/devicebound");
            Refusal::new(Condition::InvalidField, text)
        })
    }

    fn from_path(path: &str) -> Option<Self> {
        let is = str::eq_ignore_ascii_case;
        let segments: Vec<&str> = path.splitn(7, '/').collect();
        let [devices, device, middle @ .., messages, devicebound] = segments.as_slice() else { return None };
        let module = match middle {
            [] => None,
            [modules, module] if is(modules, "modules") => Some(decode(module)?),
            _ => return None,
        };
        let valid = is(devices, "devices") && is(messages, "messages") && is(devicebound, "devicebound");
        valid.then_some(Self { device: decode(device)?, module })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "/devices/{}", utf8_percent_encode(&self.device, ESCAPED))?;
        if let Some(module) = &self.module {
            write!(f, "/modules/{}", utf8_percent_encode(module, ESCAPED))?;
        }
        f.write_str(SEND_PATH)
    }
}

fn decode(id: &str) -> Option<String> {
    (!id.is_empty()).then(|| percent_decode_str(id).decode_utf8().unwrap_or(id.into()).into_owned())
}

/// Strips the scheme, the host and the outer slashes.
fn path(address: &str) -> &str {
    let path = match address.split_once("://") {
        Some((scheme, rest)) if !scheme.contains('/') => rest.split_once('/').map_or("", |(_, path)| path),
        _ => address,
    };
    path.trim_matches('/')
}

/// Returns true if a link address names `expected`.
pub(crate) fn has_path(address: &str, expected: &str) -> bool {
    path(address).eq_ignore_ascii_case(path(expected))
}
