//! Generates an error's code, reason, metadata and parsing from one table row.

use std::time::Duration;

use berth_core::migration::Phase;
use berth_core::{ChunkNo, Epoch, HubName, MigrationNo, ObjectKind, PlaceState, Revision, Timestamp, WaveNo};

use super::LeaderHint;
use super::metadata::ErrorMetadata;
use crate::v1::DriftClass;

/// Defines `classify_row`, `write_row` and `read_row` for the variants of an enum.
///
/// A row is `Code, Reason: Variant { fields }`. A field's metadata key is its name, unless `as` gives another.
/// The variants after `except` have no row, and the caller handles them.
macro_rules! error_table {
    (@key $field:ident) => { stringify!($field) };
    (@key $field:ident $key:literal) => { $key };
    (
        $error:ident except $($irregular:ident)|+;
        $($code:ident, $reason:ident: $variant:ident { $($field:ident $(as $key:literal)?),* })+
    ) => {
        fn classify_row(error: &$error) -> (Code, ErrorReason) {
            match error {
                $($error::$variant { .. } => (Code::$code, ErrorReason::$reason),)+
                $($error::$irregular { .. })|+ => (Code::Unknown, ErrorReason::Unspecified),
            }
        }

        fn write_row(error: &$error, metadata: &mut ErrorMetadata) {
            match error {
                $($error::$variant { $($field),* } => {
                    $(Field::write($field, metadata, error_table!(@key $field $($key)?));)*
                })+
                $($error::$irregular { .. })|+ => {}
            }
        }

        fn read_row(reason: ErrorReason, metadata: &ErrorMetadata) -> Option<$error> {
            match reason {
                $(ErrorReason::$reason => Some($error::$variant {
                    $($field: Field::read(metadata, error_table!(@key $field $($key)?))?),*
                }),)+
                _ => None,
            }
        }
    };
}
pub(super) use error_table;

/// A field of an error, which is stored in its metadata.
pub(super) trait Field: Sized {
    fn write(&self, metadata: &mut ErrorMetadata, key: &str);

    /// Returns `None` if a required key is missing or malformed.
    fn read(metadata: &ErrorMetadata, key: &str) -> Option<Self>;
}

/// Implements [`Field`] for types that are stored as they are displayed. Each row gives the parser.
macro_rules! displayed_fields {
    ($($type:ty: |$text:ident| $parse:expr;)+) => {$(
        impl Field for $type {
            fn write(&self, metadata: &mut ErrorMetadata, key: &str) {
                metadata.set(key, self);
            }

            fn read(metadata: &ErrorMetadata, key: &str) -> Option<Self> {
                let $text = metadata.text(key)?;
                $parse
            }
        }
    )+};
}

displayed_fields! {
    String: |text| Some(text.to_owned());
    u32: |text| text.parse().ok();
    u64: |text| text.parse().ok();
    ChunkNo: |text| text.parse().ok().map(Self);
    Epoch: |text| text.parse().ok().map(Self);
    MigrationNo: |text| text.parse().ok().map(Self);
    Revision: |text| text.parse().ok().map(Self);
    Timestamp: |text| text.parse().ok().map(Self);
    WaveNo: |text| text.parse().ok().map(Self);
    HubName: |text| Self::parse(text).ok();
    ObjectKind: |text| (0..=u8::MAX).filter_map(Self::from_byte).find(|kind| kind.to_string() == text);
    Phase: |text| Self::ALL.iter().copied().find(|phase| phase.name() == text);
    PlaceState: |text| Self::ALL.iter().copied().find(|state| state.to_string() == text);
}

impl<T: Field> Field for Option<T> {
    fn write(&self, metadata: &mut ErrorMetadata, key: &str) {
        if let Some(value) = self {
            value.write(metadata, key);
        }
    }

    fn read(metadata: &ErrorMetadata, key: &str) -> Option<Self> {
        Some(T::read(metadata, key))
    }
}

/// Only `true` is sent, so a key that an older node omits is `false`.
impl Field for bool {
    fn write(&self, metadata: &mut ErrorMetadata, key: &str) {
        if *self {
            metadata.set(key, self);
        }
    }

    fn read(metadata: &ErrorMetadata, key: &str) -> Option<Self> {
        Some(metadata.has(key))
    }
}

impl Field for Duration {
    fn write(&self, metadata: &mut ErrorMetadata, key: &str) {
        metadata.set(key, self.as_millis());
    }

    fn read(metadata: &ErrorMetadata, key: &str) -> Option<Self> {
        metadata.get(key).map(Self::from_millis)
    }
}

impl Field for Vec<String> {
    fn write(&self, metadata: &mut ErrorMetadata, key: &str) {
        metadata.set(key, self.join(","));
    }

    fn read(metadata: &ErrorMetadata, key: &str) -> Option<Self> {
        Some(metadata.text(key)?.split(',').map(str::to_owned).collect())
    }
}

const DRIFT_PREFIX: &str = "DRIFT_CLASS_";

impl Field for DriftClass {
    fn write(&self, metadata: &mut ErrorMetadata, key: &str) {
        metadata.set(key, self.as_str_name().trim_start_matches(DRIFT_PREFIX));
    }

    /// A class from a newer version becomes `Unspecified`.
    fn read(metadata: &ErrorMetadata, key: &str) -> Option<Self> {
        let name = format!("{DRIFT_PREFIX}{}", metadata.text(key)?);
        Some(Self::from_str_name(&name).unwrap_or_default())
    }
}

impl Field for LeaderHint {
    fn write(&self, metadata: &mut ErrorMetadata, _: &str) {
        metadata.set("leader_id", self.node_id);
        metadata.set("leader_name", &self.name);
        metadata.set("leader_address", &self.address);
    }

    fn read(metadata: &ErrorMetadata, _: &str) -> Option<Self> {
        Some(Self {
            node_id: metadata.get("leader_id")?,
            name: metadata.get("leader_name")?,
            address: metadata.get("leader_address")?,
        })
    }
}
