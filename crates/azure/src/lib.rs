//! Clients for Azure's Device Provisioning Service (DPS), IoT Hub and Traffic Manager.
//!
//! - [`dps::Service`] manages enrollments and registration states. [`dps::Device`] registers as a device.
//! - [`hub::Service`] covers identities, twins, queries and direct methods.
//! - [`traffic_manager::Service`] reads and updates Traffic Manager endpoints.
//! - [`resources::Service`] reads the settings of hubs and DPS instances.
//! - A [`Client`] holds the shared connection pool ([`Transport`]) and clock ([`ClientClock`]).
//! - A [`CredentialLoader`] loads a [`Credential`] from a file, an environment variable or a Microsoft Entra
//!   identity.
//!
//! Every call has a deadline and an attempt limit, and is retried only if that is safe. An optional
//! [`Budget`] must permit each request. Failures are classified as [`AzureError`].
//!
//! ```no_run
//! use std::sync::Arc;
//! use std::time::Duration;
//!
//! use berth_azure::id::RegistrationId;
//! use berth_azure::{Client, Credential, Endpoints, KeySource, System, Transport, dps};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::new(Transport::new(Endpoints::public())?, Arc::new(System::new()));
//! let credential = Credential::connection_string(KeySource::Environment("DPS_CONNECTION_STRING".into()))?;
//! let host = credential.host().cloned().ok_or("a bearer token has no host")?;
//! let dps = dps::Service::new(client, host, credential).within(Duration::from_secs(10));
//! let state = dps.registration(&RegistrationId::new("pump-1")?).await?;
//! # let _ = state;
//! # Ok(())
//! # }
//! ```
//!
//! The gateway verifies a caller's [`SasToken`] and forwards the request as a [`Relay`].
//!
//! `berth-client` exposes [`dps::Service`], [`AzureError`], [`KeySource`] and [`CredentialError`]. These
//! types, and the types needed to construct and use them, are part of its stable API.
//!
//! The crate does not implement certificate-based registration, modules, jobs or cloud-to-device messages.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod client;
mod clock;
mod cloud;
mod credential;
pub mod dps;
mod error;
pub mod hub;
pub mod id;
mod json;
pub mod resources;
mod secret;
pub mod storage;
mod timestamp;
pub mod traffic_manager;
mod transport;

pub use berth_io::text::PEM_BYTES_MAX;
pub use client::{
    ATTEMPT_MAX, ATTEMPTS, ATTEMPTS_MAX, Budget, BudgetExhausted, CONTINUATION_BYTES_MAX, Client,
    Continuation, IfMatch, MalformedRow, Outgoing, PAGE_ITEMS_MAX, PAGES_MAX, Page, Permit, Query,
    RELAYED_BYTES_MAX, REQUEST_BYTES_MAX, RETRY_AFTER_MAX, Relay, RelayError, RelayedBody, RelayedBodyError,
    RequestOutcome, WAIT_FIRST, WAIT_MAX, WITHIN, WITHIN_MAX,
};
pub use clock::{ClientClock, System};
pub use cloud::Cloud;
pub use credential::{
    ARM_SCOPE, Credential, CredentialLoader, CredentialRef, DPS_SCOPE, DeviceKey, EntraIdentity, HUB_SCOPE,
    HubCredentials, HubEntry, LoadError, LoadedHubCredentials, RENEW_BEFORE, SAS_TOKEN_BYTES_MAX,
    SIGNATURE_LIFE, SasToken, SasTokenError, StoredToken, TOKEN_REREAD, Token, TokenSource,
    extract_connection_string,
};
pub use error::{
    AzureError, CallTarget, Conflicting, ConnectStep, ErrorDetails, MESSAGE_CHARS_MAX, Missing,
    NAME_CHARS_MAX, RETRY_AFTER_TOLD_MAX,
};
pub use json::Unknown;
pub use secret::{
    CredentialError, KEY_BYTES_MAX, KEY_BYTES_MIN, KeyError, KeySource, SECRET_BYTES_MAX, Secret, SharedKey,
};
pub use timestamp::{Timestamp, TimestampError};
pub use transport::{
    AmqpStream, BODY_BYTES_MAX, ByteStream, CONNECTIONS_PER_HOST, ERROR_BYTES_MAX, EXTRA_AUTHORITIES_MAX,
    EndpointError, Endpoints, HOSTS_MAX, OBJECT_BYTES_MAX, OVERRIDES_MAX, Transport,
};
