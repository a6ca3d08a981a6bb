//! The hubs that the gateway has credentials for, and one request to one of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_azure::id::HostName;
use berth_azure::{
    AzureError, Client, CredentialLoader, CredentialRef, Endpoints, NotRelayed, Relay, RelayedBody, System,
    Transport, hub,
};
use berth_client::{HubFailure, Seen};
use http::header::RETRY_AFTER;
use http::{Response, StatusCode};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::body::Payload;
use crate::config::{AzureConfig, Limits};
use crate::front::SHED_AFTER;
use crate::headers;
use crate::refusal::{Code, Refusal};
use crate::route::Operation;
use crate::run::StartError;

/// After how long a device may be made whose identity another hub may have, which does not say so now.
const UNTOLD_AFTER: Duration = Duration::from_secs(5);

/// One in so many places for calls is kept from those of any one hub, where there are several: a hub that does not answer keeps its
/// callers until their time is over, and those of others shall not be turned away for that.
const KEPT_FOR_OTHERS: usize = 4;

/// Hubs by host name.
#[derive(Debug)]
pub(crate) struct Hubs {
    services: BTreeMap<HostName, Doors>,
}

/// Two ways to one hub, each with connections of its own: methods may keep theirs for minutes, and nothing else waits for them.
#[derive(Debug)]
struct Doors {
    methods: hub::Service,
    others: hub::Service,
    places: Places,
}

/// Places for calls of one hub, apart as those for all calls are.
#[derive(Debug)]
struct Places {
    methods: Arc<Semaphore>,
    reads: Arc<Semaphore>,
    changes: Arc<Semaphore>,
}

/// A place among the calls of one hub.
#[derive(Debug)]
pub(crate) struct PlaceAtHub {
    hub: String,
    _place: OwnedSemaphorePermit,
}

/// Why a hub gave no answer that says yes.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failed {
    /// It was asked, or was to be.
    #[error("{}", .0.error)]
    Hub(Box<NotRelayed>),
    /// It said what hubs say of modules whose device they do not have.
    #[error("{}", .0.error)]
    DeviceOfModule(Box<NotRelayed>),
    /// It has the identity that was to be made.
    #[error("a device with ID `{device}` is registered already, at {hub}")]
    Exists { device: String, hub: String },
    /// Another hub, which may have the identity that was to be made, does not say whether it does.
    #[error("{hub} does not say whether it has the device, and nothing was done: {failed}")]
    Untold { hub: String, failed: Box<Failed> },
    /// Too many calls wait for it.
    #[error("too many calls are under way at {0}; come again")]
    Crowded(String),
    /// The gateway has no credential for it.
    #[error(
        "the gateway has no credential for {0}, where the device is or may be; add it to azure.hub_credentials"
    )]
    NoCredential(String),
}

impl Hubs {
    /// Reads every credential once, so that a wrong reference is found at the start.
    pub(crate) fn new(config: &AzureConfig, limits: &Limits) -> Result<Self, StartError> {
        let (authority, all_at) = (config.authority_file.as_deref(), config.all_at.as_ref());
        let endpoints = Endpoints::configured(authority, all_at, &config.addresses, config.plain_http)?;
        let client = |endpoints| {
            let transport = Transport::with_connections(endpoints, limits.connections_per_hub)?;
            Ok::<_, StartError>(Client::new(transport, Arc::new(System::new())))
        };
        let loader = CredentialLoader::new(config.cloud, endpoints.clone(), Arc::new(System::new()));
        let (for_methods, for_others) = (client(endpoints.clone())?, client(endpoints)?);
        let has_others = config.hub_credentials.len() > 1;
        let places = |all: usize| {
            let kept = if has_others { all / KEPT_FOR_OTHERS } else { 0 };
            Arc::new(Semaphore::new(all - kept))
        };
        let service = |(host, source): (&HostName, &CredentialRef)| {
            let credential = loader.hub(source, host)?;
            let methods = hub::Service::new(for_methods.clone(), host.clone(), Arc::clone(&credential));
            let others = hub::Service::new(for_others.clone(), host.clone(), credential);
            let places = Places {
                methods: places(limits.methods),
                reads: places(limits.calls),
                changes: places(limits.calls),
            };
            Ok((host.clone(), Doors { methods, others, places }))
        };
        let services = config.hub_credentials.iter().map(service).collect::<Result<_, StartError>>()?;
        Ok(Self { services })
    }

    /// Takes a call to a hub, once.
    pub(crate) async fn ask(
        &self,
        operation: Operation,
        hub: &str,
        call: &Relay,
        within: Duration,
    ) -> Result<Response<RelayedBody>, Failed> {
        let doors = self.doors(hub)?;
        let service = if operation == Operation::InvokeMethod { &doors.methods } else { &doors.others };
        service.relay(call, within).await.map_err(Failed::Hub)
    }

    /// Returns true if a credential is configured for `hub`.
    pub(crate) fn has_credential(&self, hub: &str) -> bool {
        self.doors(hub).is_ok()
    }

    /// Takes a place among the calls of a hub, instead of one at the hub before it. A call keeps it while it waits for the hub.
    pub(crate) fn enter(
        &self,
        operation: Operation,
        hub: &str,
        held: &mut Option<PlaceAtHub>,
    ) -> Result<(), Failed> {
        if held.as_ref().is_some_and(|held| held.hub == hub) {
            return Ok(());
        }
        *held = None;
        let places = &self.doors(hub)?.places;
        let places = match operation {
            Operation::InvokeMethod => &places.methods,
            operation if operation.is_read() => &places.reads,
            _ => &places.changes,
        };
        let place = Arc::clone(places).try_acquire_owned();
        let place = place.map_err(|_| Failed::Crowded(hub.to_owned()))?;
        *held = Some(PlaceAtHub { hub: hub.to_owned(), _place: place });
        Ok(())
    }

    fn doors(&self, hub: &str) -> Result<&Doors, Failed> {
        let doors = HostName::new(hub).ok().and_then(|host| {
            let alias =
                || self.services.iter().find(|(key, _)| key.same_resource(&host)).map(|(_, doors)| doors);
            self.services.get(&host).or_else(alias)
        });
        doors.ok_or_else(|| Failed::NoCredential(hub.to_owned()))
    }
}

impl Failed {
    /// Whether a hub has said 401.
    pub(crate) fn is_unauthorized(&self) -> bool {
        matches!(self, Self::Hub(failed) if matches!(failed.error, AzureError::Unauthorized { .. }))
    }

    /// Of a call about a module: a hub that does not have the device says 401 there (IoT Hub, identity registry).
    pub(crate) fn of_module(self) -> Self {
        match self {
            Self::Hub(failed) => Self::DeviceOfModule(failed),
            other => other,
        }
    }

    /// The word for metrics.
    pub(crate) fn outcome(&self) -> &'static str {
        match self.seen() {
            Seen::NotFound => "not_found",
            Seen::Offline => "offline",
            Seen::Throttled { .. } => "throttled",
            Seen::Unreached => "unreached",
            Seen::Unknown => "unknown",
            Seen::Final => "refused",
        }
    }

    /// What the caller is told: the hub's own words where there are any, and they are about the call.
    pub(crate) fn answer(self, hub: &str) -> Result<Response<Payload>, Refusal> {
        let (failed, is_of_module) = match self {
            Self::Hub(failed) => (failed, false),
            Self::DeviceOfModule(failed) => (failed, true),
            other @ Self::Exists { .. } => {
                return Err(Refusal::new(Code::DeviceAlreadyExists, other.to_string()));
            }
            Self::Untold { hub, failed } if failed.seen() == Seen::Final => return failed.answer(&hub),
            other @ Self::Untold { .. } => {
                return Err(Refusal::new(Code::ServiceUnavailable, other.to_string()).after(UNTOLD_AFTER));
            }
            other @ Self::Crowded(_) => {
                return Err(Refusal::new(Code::ThrottlingException, other.to_string()).after(SHED_AFTER));
            }
            other @ Self::NoCredential(_) => return Err(Refusal::new(Code::ServerError, other.to_string())),
        };
        let NotRelayed { error, answer, .. } = *failed;
        match answer {
            // The hub speaks of the gateway's signature, and the caller would look for a fault in its own.
            Some(answer) if answer.status() == StatusCode::UNAUTHORIZED && !is_of_module => {
                tracing::warn!(hub, %error, "a hub refuses the gateway's credential");
                let told = format!("{hub} refuses the gateway's credential; see the gateway's log");
                Err(Refusal::new(Code::ServerError, told))
            }
            // Something on the way has answered, and not in a hub's words: a 404 of its would tell of no device.
            Some(_) if matches!(error, AzureError::Nonsense { .. }) => {
                tracing::warn!(hub, %error, "what answers for a hub is none");
                let told = format!("something else than {hub} has answered; the call may have run");
                Err(Refusal::new(Code::GatewayTimeout, told))
            }
            Some(answer) => {
                let (mut head, body) = answer.into_parts();
                head.headers = headers::back(&head.headers);
                // Where a hub throttles in words only, SDKs would not hear when to come again.
                if let (429, Some(wait)) = (head.status.as_u16(), error.retry_after()) {
                    head.headers.entry(RETRY_AFTER).or_insert_with(|| wait.as_secs().max(1).into());
                }
                Ok(Response::from_parts(head, Payload::whole(body)))
            }
            None => {
                tracing::debug!(hub, %error, "a hub gave no answer");
                Err(match error {
                    AzureError::Connect { .. } | AzureError::Deadline { in_flight: false, .. } => {
                        Refusal::new(
                            Code::ServiceUnavailable,
                            format!("{hub} cannot be reached now; the call did not run"),
                        )
                    }
                    AzureError::Invalid { problem, .. } => Refusal::new(Code::ArgumentInvalid, problem),
                    AzureError::Credential { .. } => {
                        tracing::warn!(hub, %error, "a credential cannot be used");
                        let told = format!(
                            "the gateway's credential for {hub} cannot be used; see the gateway's log"
                        );
                        Refusal::new(Code::ServerError, told)
                    }
                    AzureError::TooLong { .. } => Refusal::new(
                        Code::ServerError,
                        format!("{hub} answered more than is passed on; ask for less"),
                    ),
                    _ => Refusal::new(
                        Code::GatewayTimeout,
                        format!("{hub} gave no answer; the call may have run"),
                    ),
                })
            }
        }
    }
}

impl HubFailure for Failed {
    fn seen(&self) -> Seen {
        let failed = match self {
            Self::Hub(failed) => failed,
            Self::DeviceOfModule(_) => return Seen::NotFound,
            // Whoever asked again would ask all the others again, too, and use up what they can answer.
            Self::Exists { .. } | Self::NoCredential(_) | Self::Untold { .. } | Self::Crowded(_) => {
                return Seen::Final;
            }
        };
        match &failed.error {
            AzureError::Deadline { in_flight: false, .. } => Seen::Unreached,
            AzureError::Nonsense { .. } => Seen::Unknown,
            error => error.seen(),
        }
    }
}
