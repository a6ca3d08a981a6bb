//! The JSON documents that `berth --output json` prints and the HTTP API returns.
//!
//! Each document is built from a `berth.v1` message. Its comments become descriptions in the OpenAPI document. Field
//! names are part of Berth's stable API, but this Rust API is internal.

/// Defines documents. Each field has a type and the expression that the document's `new` function assigns to it.
///
/// An optional `let` destructures an argument, so that the compiler reports a field that the document omits.
macro_rules! documents {
    ($(
        $(#[$meta:meta])*
        $name:ident($($argument:ident: $kind:ty),*) $(let $parts:pat = $whole:ident)? {
            $($(#[$field_meta:meta])* $field:ident: $field_kind:ty = $value:expr,)+
        }
    )+) => {$(
        #[derive(Debug, Clone, serde::Serialize, schemars::JsonSchema)]
        $(#[$meta])*
        pub struct $name {
            $($(#[$field_meta])* pub $field: $field_kind,)+
        }

        impl $name {
            pub fn new($($argument: $kind),*) -> Self {
                $(let $parts = $whole;)?
                Self { $($field: $value,)+ }
            }
        }
    )+};
}

pub mod azure_advice;
pub mod cluster;
pub mod common;
pub mod cost;
pub mod device;
pub mod format;
pub mod history;
pub mod lookup;
pub mod migration;
pub mod names;
pub mod next_steps;
pub mod parse;
pub mod plan;
pub mod progress;
pub mod reconcile;
pub mod risk;
pub mod standstill;
pub mod topology;
mod verdict;
pub mod waiting;
