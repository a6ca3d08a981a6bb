//! Berth's wire and disk formats.
//!
//! Messages and services are generated from `proto/` by `tests/protogen`. [`v1`] is the public API. Its messages
//! can gain fields, so end a struct literal with `..Default::default()`. [`internal`] is for peers, the log and the disk.
//!
//! The other modules convert core types to messages ([`convert`]), gRPC statuses ([`error`]), opaque tokens
//! ([`token`]) and stored bytes ([`disk`]). `follow` has the retry rules that nodes and clients share. This crate
//! performs no I/O.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod convert;
pub mod disk;
pub mod error;
#[doc(hidden)]
pub mod follow;
pub mod kinds;
pub mod method;
pub mod nudge;
mod raw_codec;
pub mod token;

mod generated {
    #![allow(missing_docs, clippy::all, clippy::pedantic, rustdoc::all)]
    include!("../generated/berth.rs");
}

pub use generated::berth::{internal, v1};
pub use raw_codec::RawCodec;
pub use token::{PlanToken, ReadToken, SnapshotToken, TokenError};

/// Descriptors of all files in `proto/`, for server reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("../generated/berth_descriptors.bin");
