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

mod backup;
mod batcher;
mod breaker;
mod budget;
mod call;
mod channel;
mod choice;
mod cluster;
mod counters;
mod credentials;
mod device;
mod discovery;
mod dispatch;
mod error;
mod fleet;
mod hedge;
mod import;
mod lookup;
mod message;
mod migration;
mod named_node;
mod node;
mod options;
mod pages;
mod reconcile;
mod request;
mod request_id;
mod resolver;
mod restore;
mod routing;
mod session;
mod topology;
mod trace;
mod trust;
mod watch;

pub use berth_azure::{CredentialError, KeySource};
pub use berth_proto::v1;

pub use backup::BackupStream;
pub use berth_proto::error::ApiError;
pub use call::Client;
pub use channel::Channel;
pub use credentials::Credentials;
pub use device::ExportStream;
pub use error::{EndpointError, Error};
pub use import::{CHUNK_ROWS_MAX, CHUNKS_IN_FLIGHT_MAX, ImportTotals};
pub use lookup::LookupStream;
pub use message::pack_ids;
pub use migration::STAGE_CHUNK_IDS_MAX;
pub use options::{Options, at_least, bounded, linearizable, local};
pub use pages::{DevicePages, MemberPages};
pub use resolver::{
    AtHub, Call, DPS_SCOPES_MAX, DeviceError, DpsAccess, ForDevice, HubFailure, HubFailureKind,
    KNOWN_DEVICES_MAX, LastKnownFile, LastKnownOptions, Moving, NoHub, RESOLVE_MANY_MAX, ResolveError,
    Resolved, Resolver, ResolverError, ResolverOptions, ResolverStats, Source, WithDevice, WithDeviceLayer,
    with_problem,
};
// For `berth agent` and `berth gateway`. They are not part of the stable API.
#[doc(hidden)]
pub use resolver::{Attempt, RetriesEnded, hub_backoff};
pub use trace::in_trace;
pub use watch::Watch;

// A re-export, because a `#[deprecated]` type alias would break `use berth_client::Seen::*`.
/// Deprecated name of [`HubFailureKind`].
pub use resolver::HubFailureKind as Seen;

/// Deprecated name of [`LookupStream`].
#[deprecated(note = "renamed to `LookupStream`")]
pub type LookupLane = LookupStream;
