//! Validated Azure identifiers.
//!
//! Registration IDs and device IDs are separate types. DPS ignores case, IoT Hub does not, and they allow
//! different characters (DPS concepts, "Registration ID"; IoT Hub developer guide, "Identity registry").
//!
//! The formats come from `berth-core`. These types add serde, and guarantee that a value is safe in a URL path.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::str::FromStr;

pub use berth_core::IdError;
use berth_core::id::{ARM, DEVICE, IdFormat, REGISTRATION, SCOPE, has_dps_ending, has_host_labels};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The DNS limit, excluding the port.
pub const HOST_CHARS_MAX: usize = 253;
/// Azure's etags are shorter than 100 bytes.
pub const ETAG_BYTES_MAX: usize = 1_024;
/// DPS's operation IDs have about 60 characters.
pub const OPERATION_ID_CHARS_MAX: usize = 256;

/// Encodes all but RFC 3986's unreserved characters. IDs can contain `#`, `?` and `%`.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const PUNCTUATION: &[u8] = br##"!"#$%&'()*+,-./:;<=>?@[\]^_`{|}~"##;

static HOST: IdFormat = IdFormat::new("host name", HOST_CHARS_MAX, b"-.", "letters, digits, - and .");
static ETAG: IdFormat = IdFormat::new("etag", ETAG_BYTES_MAX, PUNCTUATION, "visible ASCII characters");
static OPERATION: IdFormat =
    IdFormat::new("operation ID", OPERATION_ID_CHARS_MAX, PUNCTUATION, "visible ASCII characters");

/// Percent-encodes one segment of a path, or one value of a query.
pub(crate) fn encoded(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// Returns `text` if it has the format and can be a path segment. Errors call it a `kind`.
fn check(kind: &'static str, text: &str, format: &IdFormat) -> Result<Box<str>, IdError> {
    let IdFormat { length_max, alphabet_description, .. } = format;
    let problem = if text.is_empty() {
        format!("is empty; it needs 1 to {length_max} characters")
    } else if let Some(character) = text.chars().find(|character| !format.allows(*character)) {
        format!("contains {character:?}; allowed are {alphabet_description}")
    } else if text.len() > *length_max {
        format!("is {} characters long; at most {length_max} are allowed", text.len())
    } else if text == "." || text == ".." {
        // URL parsers resolve these segments, so the path would address a different resource.
        "means a folder in a URL path; choose another name".to_owned()
    } else {
        return Ok(text.into());
    };
    Err(IdError::new(kind, text, problem))
}

/// Implements the string conversions and serde traits of an identifier.
macro_rules! impl_string_id {
    ($($name:ident),*) => {$(
        impl $name {
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl FromStr for $name {
            type Err = IdError;

            fn from_str(text: &str) -> Result<Self, IdError> {
                Self::new(text)
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&self.0)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                Self::new(&String::deserialize(deserializer)?).map_err(D::Error::custom)
            }
        }
    )*};
}

impl_string_id!(
    RegistrationId,
    EnrollmentGroupId,
    DeviceId,
    ModuleId,
    HostName,
    IdScope,
    Etag,
    OperationId,
    ArmName
);

/// Implements a DPS identifier, which preserves case but ignores it in comparisons.
macro_rules! impl_case_insensitive_id {
    ($($name:ident, $kind:literal);*) => {$(
        impl $name {
            /// Accepts 1 to 128 ASCII letters, digits and `-._:`. The last must be a letter, a digit or `-`.
            pub fn new(text: &str) -> Result<Self, IdError> {
                let id = check($kind, text, &REGISTRATION)?;
                if !has_dps_ending(text) {
                    return Err(IdError::new($kind, text, "does not end in a letter, a digit or a dash"));
                }
                Ok(Self(id))
            }

            /// Returns the canonical form, for use as a key.
            pub fn to_lower(&self) -> String {
                self.0.to_ascii_lowercase()
            }
        }

        impl PartialEq for $name {
            fn eq(&self, other: &Self) -> bool {
                self.0.eq_ignore_ascii_case(&other.0)
            }
        }

        impl Eq for $name {}

        impl Hash for $name {
            fn hash<H: Hasher>(&self, state: &mut H) {
                self.to_lower().hash(state);
            }
        }

        impl PartialOrd for $name {
            fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
                Some(self.cmp(other))
            }
        }

        impl Ord for $name {
            fn cmp(&self, other: &Self) -> std::cmp::Ordering {
                self.to_lower().cmp(&other.to_lower())
            }
        }
    )*};
}

/// A device's ID in DPS. Case-insensitive.
#[derive(Debug, Clone)]
pub struct RegistrationId(Box<str>);

/// Case-insensitive.
#[derive(Debug, Clone)]
pub struct EnrollmentGroupId(Box<str>);

impl_case_insensitive_id!(RegistrationId, "registration ID"; EnrollmentGroupId, "enrollment group ID");

/// A device's ID in an IoT hub. Case-sensitive.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeviceId(Box<str>);

impl DeviceId {
    /// Accepts 1 to 128 ASCII letters, digits and ``-.+%_#*?!(),=@$':;``.
    pub fn new(text: &str) -> Result<Self, IdError> {
        check(DEVICE.kind, text, &DEVICE).map(Self)
    }
}

impl From<&RegistrationId> for DeviceId {
    /// Returns DPS's default device ID. Every registration ID is a valid device ID.
    fn from(id: &RegistrationId) -> Self {
        Self(id.0.clone())
    }
}

/// Follows the same rules as [`DeviceId`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ModuleId(Box<str>);

impl ModuleId {
    pub fn new(text: &str) -> Result<Self, IdError> {
        check("module ID", text, &DEVICE).map(Self)
    }
}

/// A lowercase host name with an optional port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostName(Box<str>);

impl HostName {
    /// Accepts a DNS name or IPv4 address with an optional `:port`, but no scheme or path.
    pub fn new(text: &str) -> Result<Self, IdError> {
        let (name, port) = text.split_once(':').map_or((text, None), |(name, port)| (name, Some(port)));
        check(HOST.kind, name, &HOST).map_err(|error| IdError::new(HOST.kind, text, error.problem))?;
        if !has_host_labels(name) {
            let problem = "has a label that is empty, is too long, or starts or ends with a dash";
            return Err(IdError::new(HOST.kind, text, problem));
        }
        if port.is_some_and(|port| {
            !port.bytes().all(|byte| byte.is_ascii_digit()) || port.parse::<u16>().is_err()
        }) {
            return Err(IdError::new(HOST.kind, text, "has an invalid port; expected a number up to 65535"));
        }
        Ok(Self(text.to_ascii_lowercase().into()))
    }

    /// Returns `true` if the hosts are equal, or are the classic, device or service host of the same IoT hub.
    pub fn same_resource(&self, other: &Self) -> bool {
        self == other || self.split_hub().is_some_and(|hub| Some(hub) == other.split_hub())
    }

    /// Returns the host that a back end calls instead of this one.
    ///
    /// A hub's service host replaces its device host, which refuses service calls. It also replaces the classic host in
    /// Azure Government and China, whose root certificate is no longer trusted. Other hosts are returned unchanged.
    pub fn for_service_calls(&self) -> Self {
        let needs_service_host =
            self.0.contains(".device.") || self.name().ends_with(".us") || self.name().ends_with(".cn");
        match self.split_hub() {
            Some((hub, cloud)) if needs_service_host => {
                Self(format!("{hub}.service.azure-devices.{cloud}").into())
            }
            _ => self.clone(),
        }
    }

    /// Splits an IoT hub host into the hub's name and the cloud suffix, including any port.
    fn split_hub(&self) -> Option<(&str, &str)> {
        let (hub, domain) = self.0.split_once('.')?;
        let domain =
            domain.strip_prefix("device.").or_else(|| domain.strip_prefix("service.")).unwrap_or(domain);
        Some((hub, domain.strip_prefix("azure-devices.")?))
    }

    /// Returns the name without the port.
    pub fn name(&self) -> &str {
        self.0.split(':').next().unwrap_or_default()
    }

    pub fn port(&self) -> Option<u16> {
        self.0.split_once(':').and_then(|(_, port)| port.parse().ok())
    }
}

/// Identifies a DPS instance to devices. Azure uses `0ne` and eight hexadecimal digits. Case is preserved.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IdScope(Box<str>);

impl IdScope {
    /// Accepts 1 to 32 ASCII letters and digits.
    pub fn new(text: &str) -> Result<Self, IdError> {
        check(SCOPE.kind, text, &SCOPE).map(Self)
    }
}

/// An opaque resource version.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Etag(Box<str>);

impl Etag {
    /// Accepts 1 to 1,024 visible ASCII characters, except the wildcard `*`.
    pub fn new(text: &str) -> Result<Self, IdError> {
        if text.trim_matches('"') == "*" {
            return Err(IdError::new(ETAG.kind, text, "is a wildcard; use IfMatch::Any"));
        }
        check(ETAG.kind, text, &ETAG).map(Self)
    }
}

/// The opaque ID of a pending DPS registration.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OperationId(Box<str>);

impl OperationId {
    /// Accepts 1 to 256 visible ASCII characters.
    pub fn new(text: &str) -> Result<Self, IdError> {
        check(OPERATION.kind, text, &OPERATION).map(Self)
    }
}

/// The name of a subscription, resource group, profile or endpoint in Azure Resource Manager.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ArmName(Box<str>);

impl ArmName {
    /// Accepts 1 to 260 ASCII letters, digits and `-_.()`, without a trailing dot.
    pub fn new(text: &str) -> Result<Self, IdError> {
        let name = check("ARM name", text, &ARM)?;
        if text.ends_with('.') {
            return Err(IdError::new("ARM name", text, "ends in a dot"));
        }
        Ok(Self(name))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn registration_ids_ignore_case_but_device_ids_do_not() {
        assert_eq!(RegistrationId::new("Pump-1").unwrap(), RegistrationId::new("pump-1").unwrap());
        assert_ne!(DeviceId::new("Pump-1").unwrap(), DeviceId::new("pump-1").unwrap());
        assert_eq!(RegistrationId::new("Pump-1").unwrap().as_str(), "Pump-1");
    }

    #[test]
    fn each_id_type_enforces_its_alphabet() {
        for valid in ["a", "dev:1", "a-", "A.b_c"] {
            RegistrationId::new(valid).unwrap();
        }
        for invalid in ["", "a.", "a_", "a:", "a b", "dev#1", "dév", "."] {
            assert!(RegistrationId::new(invalid).is_err(), "{invalid}");
        }
        for valid in ["dev#1?x%y", "a.", "it's(1),=@$!*+"] {
            DeviceId::new(valid).unwrap();
        }
        for invalid in ["", "a b", "a/b", "..", ".", "a\"b"] {
            assert!(DeviceId::new(invalid).is_err(), "{invalid}");
        }
        assert!(DeviceId::new(&"x".repeat(129)).unwrap_err().to_string().contains("at most 128"));
        assert_eq!(encoded("dev#1?x%y"), "dev%231%3Fx%25y");
        assert_eq!(encoded("a:b"), "a%3Ab");
    }

    #[test]
    fn host_is_lowercase_name_with_optional_port() {
        let host = HostName::new("Hub-A.Azure-Devices.NET").unwrap();
        assert_eq!(host.as_str(), "hub-a.azure-devices.net");
        let local = HostName::new("localhost:8443").unwrap();
        assert_eq!((local.name(), local.port()), ("localhost", Some(8443)));
        for invalid in
            ["", "https://x", "a/b", "a..b", "-a", "a:b", "a:99999", "a@b", "a:1:2", "a:+1", ".", "a:"]
        {
            assert!(HostName::new(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn etag_rejects_wildcard_and_invalid_characters() {
        assert!(Etag::new("IjBhMDBiNzQyLTAwMDAtMDgwMC0wMDAwLTY0NjgwMWY1MDAwMCI=").is_ok());
        assert!(Etag::new("AAAAAAAAAAE=").is_ok());
        for invalid in ["", "*", "\"*\"", "a\r\nb", "a b", "é"] {
            assert!(Etag::new(invalid).is_err(), "{invalid:?}");
        }
        for character in '\0'..='\u{ff}' {
            assert_eq!(Etag::new(&format!("a{character}")).is_ok(), character.is_ascii_graphic());
        }
    }

    proptest! {
        #[test]
        fn encoded_id_is_one_segment_and_round_trips(text in "[!-~]{1,128}") {
            if let Ok(id) = DeviceId::new(&text) {
                let path = encoded(id.as_str());
                prop_assert!(!path.contains(['/', '?', '#', '&', '=', ' ']));
                let decoded = percent_encoding::percent_decode_str(&path).decode_utf8().unwrap().into_owned();
                prop_assert_eq!(decoded, text);
            }
        }

        #[test]
        fn arbitrary_text_does_not_panic(text in "\\PC{0,140}") {
            let _ = (RegistrationId::new(&text), DeviceId::new(&text), HostName::new(&text), Etag::new(&text));
            let _ = (IdScope::new(&text), OperationId::new(&text), ArmName::new(&text));
        }
    }
}
