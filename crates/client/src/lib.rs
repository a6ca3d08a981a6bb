//! The Rust client for Berth.
//!
//! A [`Client`] connects to the nodes of one cluster. Reads go to any node and fail over to the others.
//! Writes go to the leader and are retried only with the same request ID, so no write is applied twice. The
//! client tracks the newest read token, for monotonic reads. It does not cache mappings.
//!
//! A [`Resolver`] adds batching, fallbacks for outages, and hub operations that follow a moving device.
//!
//! ```no_run
//! use berth_client::{Client, Options, linearizable};
//!
//! # async fn example() -> Result<(), berth_client::Error> {
//! let client = Client::connect(&["127.0.0.1:7400", "127.0.0.1:7410"], Options::default())?;
//! let response = client.lookup("pump-17", linearizable()).await?;
//! # Ok(())
//! # }
//! ```
//!
//! Clones of a client share one retry budget. TLS and tokens also cover leader hints and discovered nodes.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![warn(missing_docs)]

mod api;
mod error;
mod options;
mod resolver;
mod transport;

pub use berth_azure::{CredentialError, KeySource};
pub use berth_proto::v1;

pub use api::backup::BackupStream;
pub use api::device::ExportStream;
pub use api::import::{CHUNK_ROWS_MAX, CHUNKS_IN_FLIGHT_MAX, ImportTotals};
pub use api::lookup::LookupStream;
pub use api::message::pack_ids;
pub use api::migration::STAGE_CHUNK_IDS_MAX;
pub use api::pages::{DevicePages, MemberPages};
pub use berth_proto::error::ApiError;
pub use error::{EndpointError, Error};
pub use options::{Options, at_least, bounded, linearizable, local};
pub use resolver::{
    AtHub, Call, DPS_SCOPES_MAX, DeviceError, DpsAccess, ForDevice, HubFailure, HubFailureKind,
    KNOWN_DEVICES_MAX, LastKnownFile, LastKnownOptions, Moving, NoHub, RESOLVE_MANY_MAX, ResolveError,
    Resolved, Resolver, ResolverError, ResolverOptions, ResolverStats, Source, WithDevice, WithDeviceLayer,
    with_problem,
};
pub use transport::call::Client;
pub use transport::channel::Channel;
pub use transport::credentials::Credentials;
// For `berth agent` and `berth gateway`. They are not part of the stable API.
pub use api::watch::Watch;
#[doc(hidden)]
pub use resolver::{Attempt, RetriesEnded, hub_backoff};
pub use transport::trace::in_trace;
