//! A call about one device: taken to the hub that the directory names, and after the device where it moves.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use berth_azure::id::DeviceId;
use berth_azure::{Relay, RelayedBody};
use berth_client::v1::{GetRequest, MemberPhase, NegativeKind, ReconcileDeviceRequest, get_request};
use berth_client::{
    Call, DeviceError, Error, HubFailure as _, Moving, NoHub, ResolveError, Resolved, Resolver, Seen, Source,
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use http::header::IF_MATCH;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, Uri};
use parking_lot::Mutex;
use serde::Deserialize;

use crate::body::Payload;
use crate::front::Front;
use crate::headers;
use crate::hubs::{Failed, PlaceAtHub};
use crate::refusal::{Code, Refusal};
use crate::route::{Operation, Route};

/// Header that says whose word the hub was chosen by, and how old that is in seconds, where it was not the directory's newest.
const SOURCE_HEADER: HeaderName = HeaderName::from_static("berth-source");
/// What a method's answer may take beyond the device's own time, lookups included.
const ON_THE_WAY: Duration = Duration::from_secs(5);
/// Time that a hub gives a device for its answer where the caller names none, in seconds.
const RESPONSE_DEFAULT_S: u64 = 30;
/// Longest time that a caller may give a device to answer, and to connect, in seconds.
const METHOD_MAX_S: u64 = 300;
/// After how long a device that is about to have a hub may be asked for again.
const ENROLLING_AFTER: Duration = Duration::from_secs(3);
/// After how long the directory may be asked again that gives no answer: an election is over by then.
const DIRECTORY_AFTER: Duration = Duration::from_secs(2);
/// How long the answer to who has enabled a device waits for the directory to hear of it, at most.
const TAKE_NOTE_MAX: Duration = Duration::from_secs(3);

/// Hubs that are asked side by side whether they have an identity that is to be made.
const LOOKS_MAX: usize = 16;

/// How long a method may take, of all that its body says (IoT Hub REST API, direct methods).
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct MethodTimes {
    response_timeout_in_seconds: Option<u64>,
    connect_timeout_in_seconds: Option<u64>,
}

/// A method's whole time by its body; the hub says what is wrong with a body that makes no sense.
pub(crate) fn method_time(body: &[u8]) -> Duration {
    let times: MethodTimes = serde_json::from_slice(body).unwrap_or_default();
    let seconds = |told: Option<u64>, default| told.unwrap_or(default).min(METHOD_MAX_S);
    let response = seconds(times.response_timeout_in_seconds, RESPONSE_DEFAULT_S);
    Duration::from_secs(response + seconds(times.connect_timeout_in_seconds, 0)) + ON_THE_WAY
}

/// A call as it came, read whole: it may have to be made at more than one hub.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) method: Method,
    pub(crate) uri: Uri,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    /// When the caller stops waiting.
    pub(crate) due: Instant,
}

impl Request {
    /// What is left of the caller's time.
    pub(crate) fn left(&self) -> Duration {
        self.due.saturating_duration_since(Instant::now())
    }
}

impl Front {
    /// Runs a call at its device's hub.
    pub(crate) async fn of_device(
        &self,
        route: &Route,
        device: &DeviceId,
        request: Request,
    ) -> Result<Response<Payload>, Refusal> {
        let (operation, is_of_module) = (route.operation, route.is_of_module());
        let (due, left) = (request.due, request.left());
        let (segments, query) = (route.segments(), request.uri.query());
        let headers = headers::onward(&request.headers);
        let writes_identity = operation == Operation::PutIdentity && !is_of_module;
        // Without it a hub makes an identity, and changes none.
        let creates = writes_identity && !headers.contains_key(IF_MATCH);
        let look = creates.then(|| {
            let (name, headers) = (Operation::GetIdentity.name(), headers.clone());
            Relay::new(name, Method::GET, &segments, query, headers, Bytes::new())
        });
        let look_at_device = |mut headers: HeaderMap| {
            let (name, segments) = (Operation::GetIdentity.name(), ["devices", device.as_str()]);
            headers.remove(IF_MATCH);
            Relay::new(name, Method::GET, &segments, query, headers, Bytes::new())
        };
        let module_look = is_of_module.then(|| look_at_device(headers.clone()));
        let module_look = module_look.as_ref();
        let relay = Relay::new(operation.name(), request.method, &segments, query, headers, request.body);
        let hubs = if creates { self.hubs_in_use(due).await? } else { Vec::new() };
        let making = look.as_ref().map(|look| Making { look, hubs: &hubs });
        let (was_away, place) = (&AtomicBool::new(false), &Mutex::default());
        let run = Run { front: self, relay: &relay, making, operation, module_look, due, was_away, place };
        let (repeatable, only_reads) = (operation.is_read(), operation.is_read());
        let call = Call { deadline: left, repeatable, only_reads };
        let done = self.resolver_for(operation).with_device(device.as_str(), call, |at| run.at(at));
        let answer = match Box::pin(done).await {
            Ok(answer) => {
                if was_away.load(Ordering::Relaxed) {
                    self.metrics.followed(operation);
                }
                answer
            }
            // An app that is told so may forget the device, or make it anew.
            Err(DeviceError::Failed { failure, at, again_after: Some(wait) })
                if failure.seen() == Seen::NotFound =>
            {
                let told = format!(
                    "{} does not have the device now, and it may be on its way to another hub; the call did not run",
                    at.hub
                );
                return Err(Refusal::new(Code::ServiceUnavailable, told).after(wait));
            }
            Err(DeviceError::Failed { failure, at, .. }) => return failure.answer(&at.hub),
            Err(DeviceError::TimedOut { at }) => {
                let told = format!("{} gave no answer in time; the call may have run", at.hub);
                return Err(Refusal::new(Code::GatewayTimeout, told));
            }
            Err(DeviceError::Unresolved(ResolveError::NoHub(no_hub))) => {
                // Its hub still has the identity, and whoever enables it again has to reach it.
                let Some(hub) = self.hub_of_disabled(operation, &no_hub, due).await? else {
                    return Err(without_hub(&no_hub, creates));
                };
                let answered = match run.entered(device.as_str(), &hub).await {
                    // It registers nowhere, and so has not followed its mapping.
                    Err(missing) if missing.seen() == Seen::NotFound => {
                        let hubs = self.hubs_in_use(due).await?;
                        let look = look_at_device(headers::onward(&request.headers));
                        let others = Making { look: &look, hubs: &hubs };
                        run.elsewhere(device.as_str(), &hub, others, missing).await
                    }
                    answered => answered,
                };
                match answered {
                    Ok(answer) => {
                        if writes_identity {
                            self.take_note(device, due).await;
                        }
                        answer
                    }
                    Err(failed) => return failed.answer(&hub),
                }
            }
            Err(DeviceError::Unresolved(ResolveError::Failed(error))) => return Err(unresolved(&error)),
        };
        Ok(passed_on(answer))
    }

    /// While the directory is away, the last known hub does for reads, which say so, and for methods, which do not run where the
    /// device is not. A change could be made to what a device has left behind, and be lost.
    fn resolver_for(&self, operation: Operation) -> &Resolver {
        match operation.is_read() || operation == Operation::InvokeMethod {
            true => &self.resolver,
            false => &self.strict_resolver,
        }
    }

    /// The hub that has the identity of a disabled device, for calls that hubs answer of such, too.
    async fn hub_of_disabled(
        &self,
        operation: Operation,
        no_hub: &NoHub,
        due: Instant,
    ) -> Result<Option<String>, Refusal> {
        let is_disabled = no_hub.kind == NegativeKind::Disabled && no_hub.confirmed;
        if !is_disabled || operation == Operation::InvokeMethod {
            return Ok(None);
        }
        let device = Some(get_request::Device::DeviceId(no_hub.device_id.clone()));
        let request = GetRequest { device, ..Default::default() };
        let client = self.resolver.client().with_deadline(due.saturating_duration_since(Instant::now()));
        let found = client.get(request).await.map_err(|error| unresolved(&error))?;
        Ok(found.mapping.map(|mapping| mapping.hub).filter(|hub| !hub.is_empty()))
    }

    /// Has the directory look at a device that was disabled, and may not be any more: it remembers for a minute that it was.
    async fn take_note(&self, device: &DeviceId, due: Instant) {
        // The hub's answer is still to be sent within the caller's time.
        let within = due.saturating_duration_since(Instant::now()) / 2;
        let client = self.resolver.client().with_deadline(within.min(TAKE_NOTE_MAX));
        let request = ReconcileDeviceRequest { device_id: device.to_string() };
        if let Err(error) = client.reconcile_device(request).await {
            tracing::debug!(%device, %error, "the directory has not heard that a device may be enabled");
        }
    }
}

/// One call, ready to be made at any hub.
#[derive(Clone, Copy)]
struct Run<'a> {
    front: &'a Front,
    relay: &'a Relay,
    /// Of a call that makes an identity.
    making: Option<Making<'a>>,
    operation: Operation,
    /// Of a call about a module's identity: whether its hub knows the gateway, and the device.
    module_look: Option<&'a Relay>,
    due: Instant,
    /// Whether a hub has said that the device is not there, or not connected.
    was_away: &'a AtomicBool,
    /// The call's place at the hub that it was last taken to.
    place: &'a Mutex<Option<PlaceAtHub>>,
}

/// What is asked before an identity is made. One hub refuses a second one, and so do many. Where the directory has a device does
/// not say where its identity is: who was put back after a migration has it at the hub that it came to until it registers again,
/// and who was given another hub by an operator has it at the former one.
#[derive(Clone, Copy)]
struct Making<'a> {
    /// The question whether a hub has the identity.
    look: &'a Relay,
    /// All hubs that may, but those that are offline: nobody could make a device while one of them is.
    hubs: &'a [String],
}

impl Run<'_> {
    async fn at(self, at: Resolved) -> Result<Response<RelayedBody>, Failed> {
        self.enter(&at.hub)?;
        let answered = match self.making {
            // Where it is in neither hub, a call that makes it would make a second one, with other keys; so nothing is made, and
            // where it is not there either, it is waited for.
            Some(making) if at.moving.as_ref().is_some_and(is_between_hubs) => {
                self.check_others(&at.device_id, &at.hub).await?;
                let found = self.look(making, &at.hub).await;
                found.and_then(|_| Err(exists(&at.device_id, &at.hub)))
            }
            _ => self.at_hub(&at.device_id, &at.hub).await,
        };
        if matches!(answered.as_ref().map_err(|failed| failed.seen()), Err(Seen::NotFound | Seen::Offline)) {
            self.was_away.store(true, Ordering::Relaxed);
        }
        let mut answer = answered?;
        if at.source > Source::Linearizable {
            let told = format!("{:?}; age={}", at.source, at.age.as_secs());
            if let Ok(told) = HeaderValue::try_from(told) {
                answer.headers_mut().insert(SOURCE_HEADER, told);
            }
        }
        Ok(answer)
    }

    /// Takes a place at a hub.
    fn enter(self, hub: &str) -> Result<(), Failed> {
        let entered = self.front.hubs.enter(self.operation, hub, &mut self.place.lock());
        if let Err(Failed::Crowded(_)) = &entered {
            self.front.metrics.shed("one_hub");
        }
        entered
    }

    /// Takes a place at a hub, and makes the call there.
    async fn entered(self, device: &str, hub: &str) -> Result<Response<RelayedBody>, Failed> {
        self.enter(hub)?;
        self.at_hub(device, hub).await
    }

    /// Makes the call, where it makes no second identity.
    async fn at_hub(self, device: &str, hub: &str) -> Result<Response<RelayedBody>, Failed> {
        self.check_others(device, hub).await?;
        self.ask(self.relay, hub).await
    }

    /// Makes the call at the hub that has a device which `hub` does not have; fails as that did where none has it.
    async fn elsewhere(
        self,
        device: &str,
        hub: &str,
        others: Making<'_>,
        missing: Failed,
    ) -> Result<Response<RelayedBody>, Failed> {
        match (Run { making: Some(others), ..self }).check_others(device, hub).await {
            Err(Failed::Exists { hub: other, .. }) => self.entered(device, &other).await,
            Err(untold) => Err(untold),
            Ok(()) => Err(missing),
        }
    }

    /// Fails where another hub has the identity that is to be made, or does not say.
    async fn check_others(self, device: &str, hub: &str) -> Result<(), Failed> {
        let Some(making) = self.making else { return Ok(()) };
        let others = making.hubs.iter().filter(|other| *other != hub);
        // Boxed, and all at once: the compiler does not see that a closure over borrowed names may go from thread to thread.
        let looks: Vec<BoxFuture<'_, _>> =
            others.map(|other| async move { (other, self.look(making, other).await) }.boxed()).collect();
        let mut looks = stream::iter(looks).buffer_unordered(LOOKS_MAX);
        let mut untold = None;
        while let Some((other, found)) = looks.next().await {
            match found {
                Ok(_) => return Err(exists(device, other)),
                Err(failed) if failed.seen() == Seen::NotFound => {}
                Err(failed) => untold = Some(Failed::Untold { hub: other.clone(), failed: Box::new(failed) }),
            }
        }
        untold.map_or(Ok(()), Err)
    }

    /// Asks a hub whether it has the identity. There is time left afterwards to say that it gave no answer.
    async fn look(self, making: Making<'_>, hub: &str) -> Result<Response<RelayedBody>, Failed> {
        let now = Instant::now();
        let due = now + self.due.saturating_duration_since(now) / 2;
        Run { operation: Operation::GetIdentity, due, ..self }.ask(making.look, hub).await
    }

    async fn ask(self, relay: &Relay, hub: &str) -> Result<Response<RelayedBody>, Failed> {
        let left = self.due.saturating_duration_since(Instant::now());
        let answered = self.front.hubs.ask(self.operation, hub, relay, left).await;
        let answered = match (answered, self.module_look) {
            (Err(failed), Some(look)) if failed.is_unauthorized() => {
                // A hub that does not take the gateway's signature says the same, of whatever it is asked.
                let left = self.due.saturating_duration_since(Instant::now()) / 2;
                let looked = self.front.hubs.ask(Operation::GetIdentity, hub, look, left).await;
                let is_refused = looked.is_err_and(|looked| looked.is_unauthorized());
                Err(if is_refused { failed } else { failed.of_module() })
            }
            (answered, _) => answered,
        };
        let outcome = answered.as_ref().map_or_else(Failed::outcome, |_| "ok");
        self.front.metrics.asked(self.operation, outcome);
        answered
    }
}

/// Whether a member of a migration may be in neither of its hubs. Who has not set out is at its source, and who has settled at its
/// target.
fn is_between_hubs(moving: &Moving) -> bool {
    moving.returning || !matches!(moving.phase, MemberPhase::Staged | MemberPhase::Settled)
}

fn exists(device: &str, hub: &str) -> Failed {
    Failed::Exists { device: device.to_owned(), hub: hub.to_owned() }
}

/// A hub's answer as the caller gets it.
pub(crate) fn passed_on(answer: Response<RelayedBody>) -> Response<Payload> {
    let (mut head, rest) = answer.into_parts();
    head.headers = headers::back(&head.headers);
    Response::from_parts(head, Payload::Relayed { begun: None, rest })
}

fn without_hub(no_hub: &NoHub, creates: bool) -> Refusal {
    let told = no_hub.to_string();
    match no_hub.kind {
        // Who has told that may not have heard of the device yet.
        _ if !no_hub.confirmed => {
            let told = format!("{told}, as far as is known while the directory gives no fresh answer");
            Refusal::new(Code::ServiceUnavailable, told).after(DIRECTORY_AFTER)
        }
        NegativeKind::Enrolling => {
            let wait = no_hub.remember_for.max(Duration::from_secs(1)).min(ENROLLING_AFTER);
            Refusal::new(Code::ServiceUnavailable, told).after(wait)
        }
        NegativeKind::Unknown if creates => {
            let told = format!(
                "device `{}` has no hub yet, and a gateway chooses none; enroll it in the provisioning service and let it \
                 register, or give it a hub (`berth device assign`) and make it then",
                no_hub.device_id
            );
            Refusal::new(Code::InvalidOperation, told)
        }
        // What a hub says of a device that it does not have, or has disabled.
        _ => Refusal::new(Code::DeviceNotFound, told),
    }
}

/// Nobody could tell where the device is.
pub(crate) fn unresolved(error: &Error) -> Refusal {
    tracing::debug!(%error, "the directory gives no answer");
    let told = "the directory that knows where devices are gives no answer now; the call did not run";
    Refusal::new(Code::ServiceUnavailable, told).after(DIRECTORY_AFTER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_method_has_the_time_that_its_body_asks_for() {
        for (body, seconds) in [
            (r#"{"methodName":"m","payload":{"responseTimeoutInSeconds":9}}"#, 35),
            (r#"{"methodName":"m","responseTimeoutInSeconds":60,"connectTimeoutInSeconds":20}"#, 85),
            (r#"{"responseTimeoutInSeconds":99999999999}"#, 305),
            (r#"{"responseTimeoutInSeconds":null}"#, 35),
            ("no JSON", 35),
        ] {
            assert_eq!(method_time(body.as_bytes()), Duration::from_secs(seconds), "{body}");
        }
    }
}
