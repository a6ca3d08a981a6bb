//! Identifier types. Each is validated on construction. The Azure client shares the public formats.

use std::fmt;
use std::sync::Arc;

/// Maximum characters of an invalid value that an error includes.
const ERROR_CHARS_MAX: usize = 64;

/// An invalid identifier.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{kind} `{value}` {problem}")]
pub struct IdError {
    /// The expected kind of identifier, such as `device ID`.
    pub kind: &'static str,
    /// The invalid text, truncated to 64 characters, or a placeholder if it looks secret.
    pub value: String,
    /// The rule that the value violates.
    pub problem: String,
}

impl IdError {
    pub fn new(kind: &'static str, value: &str, problem: impl Into<String>) -> Self {
        let value = crate::secret::redact(value);
        let mut shown: String = value.chars().take(ERROR_CHARS_MAX).collect();
        if shown.len() < value.len() {
            shown.push('…');
        }
        Self { kind, value: shown, problem: problem.into() }
    }
}

/// The allowed bytes. This is a table for speed, because every lookup validates its IDs.
struct Alphabet([bool; 256]);

impl Alphabet {
    const fn alphanumeric_and(others: &[u8]) -> Self {
        let mut allowed = [false; 256];
        let mut byte = 0;
        while byte < 128 {
            allowed[byte as usize] = (byte as u8).is_ascii_alphanumeric();
            byte += 1;
        }
        let mut other = 0;
        while other < others.len() {
            allowed[others[other] as usize] = true;
            other += 1;
        }
        Self(allowed)
    }

    fn has(&self, byte: u8) -> bool {
        self.0[usize::from(byte)]
    }
}

/// The maximum length and the alphabet of a kind of identifier.
pub struct IdFormat {
    pub kind: &'static str,
    pub length_max: usize,
    alphabet: Alphabet,
    pub alphabet_description: &'static str,
}

impl IdFormat {
    /// Describes identifiers of ASCII letters, digits and `symbols`. Errors quote `kind` and `alphabet_description`.
    pub const fn new(
        kind: &'static str,
        length_max: usize,
        symbols: &[u8],
        alphabet_description: &'static str,
    ) -> Self {
        Self { kind, length_max, alphabet: Alphabet::alphanumeric_and(symbols), alphabet_description }
    }

    fn accepts(&self, bytes: &[u8]) -> bool {
        (1..=self.length_max).contains(&bytes.len())
            && bytes.iter().fold(true, |all, byte| all & self.alphabet.has(*byte))
    }

    fn check(&self, text: &str) -> Result<(), IdError> {
        if self.accepts(text.as_bytes()) { Ok(()) } else { Err(self.explain(text)) }
    }

    #[cold]
    fn explain(&self, text: &str) -> IdError {
        let problem = match text.char_indices().find(|(_, character)| !self.allows(*character)) {
            _ if text.len() > self.length_max => {
                format!("is {} bytes long; at most {} are allowed", text.len(), self.length_max)
            }
            Some((at, character)) => {
                format!("has {character:?} at byte {at}; allowed are {}", self.alphabet_description)
            }
            None => format!("is empty; it needs 1 to {} characters", self.length_max),
        };
        IdError::new(self.kind, text, problem)
    }

    pub fn allows(&self, character: char) -> bool {
        u8::try_from(character).is_ok_and(|byte| self.alphabet.has(byte))
    }
}

/// Returns true if the parts between dots are valid DNS labels. It does not check the alphabet.
pub fn has_host_labels(text: &str) -> bool {
    text.split('.')
        .all(|part| (1..=63).contains(&part.len()) && !part.starts_with('-') && !part.ends_with('-'))
}

/// Returns true if `text` ends in a letter, a digit or `-`, as DPS requires of its IDs.
pub fn has_dps_ending(text: &str) -> bool {
    text.ends_with(|last: char| last.is_ascii_alphanumeric() || last == '-')
}

macro_rules! text_id {
    ($(#[$doc:meta])* $name:ident($inner:ty), $parse:expr) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name($inner);

        impl $name {
            pub fn parse(text: &str) -> Result<Self, IdError> {
                let parse: fn(&str) -> Result<$inner, IdError> = $parse;
                parse(text).map(Self)
            }

            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl std::str::FromStr for $name {
            type Err = IdError;

            fn from_str(text: &str) -> Result<Self, IdError> {
                Self::parse(text)
            }
        }
    };
}

pub static DEVICE: IdFormat = IdFormat::new(
    "device ID",
    128,
    b"-.+%_#*?!(),=@$':;",
    "ASCII letters, digits and - . + % _ # * ? ! ( ) , = @ $ ' : ;",
);
pub static REGISTRATION: IdFormat =
    IdFormat::new("registration ID", 128, b"-._:", "ASCII letters, digits and - . _ :");
static HUB: IdFormat = IdFormat::new("hub name", 128, b"-.", "ASCII letters, digits, - and .");
static STAMP: IdFormat = IdFormat::new("stamp name", 63, b"-._", "ASCII letters, digits and - . _");
pub static SCOPE: IdFormat = IdFormat::new("ID scope", 32, b"", "ASCII letters and digits");
static ROUTE: IdFormat = IdFormat::new(
    "route key",
    253,
    b"!#$%&()*+,-./:;=?@[]_~",
    "printable ASCII without space, quotes, \\ < > { } | ^",
);
pub static ARM: IdFormat =
    IdFormat::new("name in Azure Resource Manager", 260, b"-_.()", "ASCII letters, digits and - _ . ( )");

text_id! {
    /// A device's ID in its hub's identity registry. Case-sensitive, 1 to 128 characters.
    ///
    /// The alphabet follows Azure's iot-hub-devguide-identity-registry, plus `:` and `;`, which hubs accept
    /// in practice.
    DeviceId(Box<str>), |text| DEVICE.check(text).map(|()| text.into())
}
text_id! {
    /// A device's ID in DPS: 1 to 128 characters, ending in a letter, a digit or `-` (Azure:
    /// concepts-service).
    ///
    /// The value keeps its case, but DPS ignores case. Compare with [`RegistrationId::same_as`].
    RegistrationId(Box<str>), |text| {
        REGISTRATION.check(text)?;
        match has_dps_ending(text) {
            true => Ok(text.into()),
            false => Err(IdError::new("registration ID", text, "must end in a letter, a digit or -")),
        }
    }
}
text_id! {
    /// Host name of an IoT hub, converted to lower case.
    HubName(Arc<str>), |text| {
        HUB.check(text)?;
        if !has_host_labels(text) {
            let problem = "is not a host name: parts between dots need 1 to 63 characters and neither start nor end with -";
            return Err(IdError::new("hub name", text, problem));
        }
        let mut name = Arc::<str>::from(text);
        Arc::make_mut(&mut name).make_ascii_lowercase();
        Ok(name)
    }
}
text_id! {
    StampName(Arc<str>), |text| STAMP.check(text).map(|()| text.into())
}
text_id! {
    ScopeName(Arc<str>), |text| SCOPE.check(text).map(|()| text.into())
}
text_id! {
    RouteKey(Arc<str>), |text| ROUTE.check(text).map(|()| text.to_ascii_lowercase().into())
}
text_id! {
    /// The name of a subscription, resource group, profile or endpoint in Azure Resource Manager.
    ///
    /// It has 1 to 260 characters and does not end in a dot. The value keeps its case, but Azure ignores
    /// case.
    ArmName(Box<str>), |text| {
        ARM.check(text)?;
        match text.ends_with('.') {
            true => Err(IdError::new(ARM.kind, text, "ends in a dot")),
            false => Ok(text.into()),
        }
    }
}

impl ArmName {
    /// Compares case-insensitively.
    pub fn same_as(&self, other: &str) -> bool {
        self.0.eq_ignore_ascii_case(other)
    }
}

impl RegistrationId {
    pub fn to_lowercase(&self) -> String {
        self.0.to_ascii_lowercase()
    }

    /// Compares case-insensitively.
    pub fn same_as(&self, other: &str) -> bool {
        self.0.eq_ignore_ascii_case(other)
    }
}

/// A borrowed [`DeviceId`], which lets lookups avoid an allocation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeviceIdRef<'a>(&'a str);

impl<'a> DeviceIdRef<'a> {
    /// Returns true if these bytes would parse.
    pub fn is_valid(bytes: &[u8]) -> bool {
        DEVICE.accepts(bytes)
    }

    pub fn parse(text: &'a str) -> Result<Self, IdError> {
        DEVICE.check(text).map(|()| Self(text))
    }

    pub fn as_str(self) -> &'a str {
        self.0
    }

    pub fn as_bytes(self) -> &'a [u8] {
        self.0.as_bytes()
    }
}

impl<'a> From<&'a DeviceId> for DeviceIdRef<'a> {
    fn from(id: &'a DeviceId) -> Self {
        Self(&id.0)
    }
}

impl From<&RegistrationId> for DeviceId {
    /// Returns the default device ID of a registration. Every registration ID is a valid device ID.
    fn from(id: &RegistrationId) -> Self {
        Self(id.0.clone())
    }
}

impl DeviceId {
    /// Returns `None` if this ID is not a valid registration ID.
    pub fn as_registration(&self) -> Option<RegistrationId> {
        RegistrationId::parse(&self.0).ok()
    }
}

/// The idempotency key of a write, chosen by the caller. It is a UUIDv7, so it contains its creation time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId([u8; 16]);

impl RequestId {
    /// Checks that `bytes` are an RFC 9562 UUID of version 7.
    pub fn from_bytes(bytes: [u8; 16]) -> Result<Self, IdError> {
        if bytes[6] >> 4 != 7 || bytes[8] >> 6 != 0b10 {
            let value = Self(bytes).to_string();
            return Err(IdError::new(
                "request ID",
                &value,
                "is not a UUID of version 7; make one with a UUIDv7 library",
            ));
        }
        Ok(Self(bytes))
    }

    /// The 16 bytes in network order.
    pub fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }

    /// The time in the ID: milliseconds since the Unix epoch, 48 bits.
    pub fn time(&self) -> crate::Timestamp {
        let mut ms = [0u8; 8];
        ms[2..].copy_from_slice(&self.0[..6]);
        crate::Timestamp(u64::from_be_bytes(ms))
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (mut text, mut digits) = (*b"00000000-0000-0000-0000-000000000000", u128::from_be_bytes(self.0));
        for digit in text.iter_mut().rev().filter(|digit| **digit != b'-') {
            (*digit, digits) = (b"0123456789abcdef"[digits as usize % 16], digits / 16);
        }
        f.write_str(str::from_utf8(&text).unwrap_or_default())
    }
}
