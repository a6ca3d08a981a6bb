//! Splits a bulk change or a key renewal by hub and merges the results. Each item succeeds or fails on its own,
//! under the same rules as a single write.

mod format;
mod held;
mod keys;
mod order;

use std::collections::BTreeMap;

use berth_azure::Relay;
use berth_client::{Call, DeviceError, HubFailure as _, HubFailureKind, ResolveError, with_problem};
use berth_edge::call_log;
use berth_edge::failure_log::FailedCall;
use berth_edge::trace_context::TraceContext;
use bytes::Bytes;
use futures_util::StreamExt as _;
use http::{Method, Response};
use http_body_util::BodyExt as _;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::body::Payload;
use crate::copies::Copies;
use crate::device::{already_exists, is_between_hubs, no_hub_error};
use crate::error::{ERROR_CODE, GatewayError, HubErrorCode, new_tracking_id};
use crate::hold::{is_leaving, module_error};
use crate::locate::{Search, fan_out, is_unmapped, moving_error, refuse_write};
use crate::placement::{CreateOutcome, Placement, parent_of};
use crate::proxy::{BufferedRequest, Proxy, halfway_to, relay_response};
use crate::route::{Operation, Route};
use crate::write_order::out_of_turn_error;
use format::{BulkItem, BulkResult, parse_items};
use held::Hold;
use order::Places;

/// The hub that gets an item.
struct Destination {
    hub: String,
    /// The directory records the device as disabled or retired.
    needs_recheck: bool,
    /// Set if no hub has the identity yet.
    placed: Option<Placement>,
}

impl Destination {
    fn at(hub: String, needs_recheck: bool) -> Self {
        Self { hub, needs_recheck, placed: None }
    }
}

/// A bulk call sends each item at most twice.
#[derive(Clone, Copy)]
enum Pass {
    /// Sends all items to the hubs that the directory names.
    Mapped,
    /// Sends the twin writes that the first pass has held, if the leader lets them pass.
    Held,
    /// Follows the devices that those hubs did not have. Their items did not run, so a second attempt is safe.
    FollowMissing,
}

/// An item whose hub did not have the device.
struct MissingItem<'a> {
    item: &'a BulkItem,
    hub: String,
}

/// Why a pass does not send an item.
enum Unsent {
    Failed(GatewayError),
    Held(Hold),
}

impl From<GatewayError> for Unsent {
    fn from(error: GatewayError) -> Self {
        Self::Failed(error)
    }
}

/// The items that have no outcome after a pass.
#[derive(Default)]
struct Remaining<'a> {
    missing: Vec<MissingItem<'a>>,
    held: Vec<(&'a BulkItem, Hold)>,
}

struct BulkCall<'a> {
    proxy: &'a Proxy,
    request: &'a BufferedRequest,
    route: &'a Route,
    /// Set if the call renews keys.
    policy_key: Option<&'a str>,
    /// The online hubs.
    hubs: Vec<String>,
    places: Places<'a>,
    tracking_id: String,
}

impl Proxy {
    pub(crate) async fn forward_bulk(
        &self,
        route: &Route,
        request: BufferedRequest,
    ) -> Result<Response<Payload>, GatewayError> {
        let (items, policy_key) = match route.operation {
            Operation::RenewKeys => {
                keys::parse_request(&request.body).map(|(items, key)| (items, Some(key)))?
            }
            _ => (parse_items(&request.body)?, None),
        };
        let places = Places::take(&self.write_order, &items);
        let creates = items.iter().filter(|item| item.may_create_device()).map(|item| item.device.as_str());
        let _turn = self.wait_to_create(creates.collect(), request.deadline).await?;
        let hubs = self.online_hubs(request.deadline).await?;
        let call = BulkCall {
            proxy: self,
            request: &request,
            route,
            policy_key: policy_key.as_deref(),
            hubs,
            places,
            tracking_id: new_tracking_id(),
        };
        let mut result = BulkResult::default();
        let Remaining { mut missing, held } =
            call.run(Pass::Mapped, items.iter().collect(), &mut result).await;
        missing.extend(call.run_held(held, &mut result).await);
        let missing = missing.into_iter().map(|missing| missing.item).collect();
        for MissingItem { item, hub } in call.run(Pass::FollowMissing, missing, &mut result).await.missing {
            result.errors.push(call.fail(item, &moving_error(&hub)));
        }
        match call.policy_key {
            Some(key) => {
                keys::response(&result, key).map_err(|error| error.with_tracking_id(call.tracking_id))
            }
            None => Ok(result.into_response(call.tracking_id)),
        }
    }
}

impl BulkCall<'_> {
    /// Sends one request to each hub. Adds all outcomes to `result`, except those of the remaining items.
    async fn run<'i>(&self, pass: Pass, items: Vec<&'i BulkItem>, result: &mut BulkResult) -> Remaining<'i> {
        // Save half the time for the writes.
        let deadline = halfway_to(self.request.deadline);
        let destinations = fan_out(items.iter().map(|item| self.route_item(pass, item, deadline)));
        let destinations: Vec<_> = destinations.collect().await;
        let (mut by_hub, mut disabled) = (BTreeMap::<String, Vec<&BulkItem>>::new(), Vec::new());
        let (mut placed, mut copies, mut remaining) =
            (BTreeMap::new(), BTreeMap::new(), Remaining::default());
        for (&item, destination) in items.iter().zip(destinations) {
            if !matches!(destination, Err(Unsent::Held(Hold { refusal: None, .. }))) {
                call_log::item(
                    item.device.as_str(),
                    destination.as_ref().ok().map(|(to, _)| to.hub.as_str()),
                );
            }
            match destination {
                Ok((Destination { hub, needs_recheck, placed: new }, found)) => {
                    copies.extend(found.map(|found| (item.device.as_str(), found)));
                    placed.extend(new.map(|new| (item.device.as_str(), new)));
                    by_hub.entry(hub).or_default().push(item);
                    disabled.extend(needs_recheck.then_some(&item.device));
                }
                Err(Unsent::Failed(error)) => result.errors.push(self.fail(item, &error)),
                Err(Unsent::Held(hold)) => remaining.held.push((item, hold)),
            }
        }
        let parts =
            fan_out(by_hub.iter().map(|(hub, items)| self.apply_with_copies(hub, items, &placed, &copies)));
        let parts: Vec<_> = parts.collect().await;
        let rechecks = fan_out(
            disabled.iter().map(|device| self.proxy.reconcile_enabled(device, self.request.deadline)),
        );
        rechecks.collect::<()>().await;
        for ((hub, items), part) in by_hub.into_iter().zip(parts) {
            result.warnings.extend(part.warnings);
            result.rotated_keys.extend(part.rotated_keys);
            for error in part.errors {
                match items.iter().find(|item| item.has_error(&error, HubErrorCode::DeviceNotFound)) {
                    Some(&item) => remaining.missing.push(MissingItem { item, hub: hub.clone() }),
                    None => result.errors.push(error),
                }
            }
        }
        let held = remaining.held.iter().map(|(item, _)| *item);
        self.places.end_pass(&items, remaining.missing.iter().map(|missing| missing.item), held);
        remaining
    }

    /// Returns the hub for an item, and the copies that must change with it.
    async fn route_item<'c>(
        &'c self,
        pass: Pass,
        item: &'c BulkItem,
        deadline: Instant,
    ) -> Result<(Destination, Option<Copies<'c>>), Unsent> {
        let copies = match item.change() {
            Some(change) => self.proxy.find_copies(&item.device, change, deadline).await?,
            None => None,
        };
        let destination = match (copies.as_ref().and_then(Copies::hub), pass) {
            (Some(hub), _) => Destination::at(hub.to_owned(), false),
            (None, Pass::Mapped | Pass::Held) => self.locate(pass, item, deadline).await?,
            (None, Pass::FollowMissing) => {
                let (result, problem) = with_problem(Box::pin(self.follow(item, deadline))).await;
                result.map_err(|error| error.explained_by(problem))?
            }
        };
        if !self.places.take_turn(item).await {
            let refusal = out_of_turn_error(&destination.hub);
            return Err(match pass {
                Pass::FollowMissing => refusal.into(),
                _ => Unsent::Held(Hold { hub: destination.hub, refusal: Some(refusal) }),
            });
        }
        Ok((destination, copies))
    }

    fn is_guarded(&self, item: &BulkItem) -> bool {
        !self.proxy.accept_loss && (item.writes_only_twin() || item.may_create_module())
    }

    /// Logs the error of an item, and returns its entry in the result.
    fn fail(&self, item: &BulkItem, error: &GatewayError) -> Value {
        let call = FailedCall {
            device: Some(item.device.as_str()),
            tracking_id: Some(&self.tracking_id),
            trace: TraceContext::from_headers(&self.request.headers),
            ..FailedCall::default()
        };
        error.log(&self.proxy.failures, &call);
        item.error(error.code.name(), &error.message)
    }

    async fn locate(&self, pass: Pass, item: &BulkItem, deadline: Instant) -> Result<Destination, Unsent> {
        let device = item.device.as_str();
        let lookup = tokio::time::timeout_at(deadline, self.proxy.strict_resolver.resolve(device));
        let timed_out = |_| {
            GatewayError::new(HubErrorCode::ServiceUnavailable, "the lookup timed out; the call did not run")
        };
        let at = match lookup.await.map_err(timed_out)? {
            Ok(at) => at,
            Err(error) => return Ok(self.locate_unresolved(item, error, deadline).await?),
        };
        if item.may_create_module() && self.is_guarded(item) && is_leaving(&at) {
            return Err(module_error(&at).into());
        }
        if at.doubt.is_some() && self.is_guarded(item) {
            self.places.set_waiting(item);
            return match pass {
                Pass::Held => self.check_held(item, at, deadline).await,
                _ => Err(Unsent::Held(Hold { hub: at.hub, refusal: None })),
            };
        }
        let is_new =
            item.may_create_device() && self.check_create(item, &at.hub, &self.hubs, deadline).await?;
        if is_new && at.moving.as_ref().is_some_and(is_between_hubs) {
            return Err(moving_error(&at.hub).into());
        }
        let placed = is_new.then(|| Placement { hub: at.hub.clone(), epoch: None });
        Ok(Destination { hub: at.hub, needs_recheck: false, placed })
    }

    fn search(&self, item: &BulkItem, deadline: Instant) -> Search {
        Search {
            operation: self.route.operation,
            creates: item.may_create_device(),
            is_guarded: self.is_guarded(item),
            arrived: Instant::now(),
            deadline,
        }
    }

    /// Checks that `hub` may create the identity. Returns true if none of `hubs` has it.
    async fn check_create(
        &self,
        item: &BulkItem,
        hub: &str,
        hubs: &[String],
        deadline: Instant,
    ) -> Result<bool, GatewayError> {
        let (device, parent) = (item.device.as_str(), parent_of(&item.device, &item.fields));
        let _permit = self.proxy.search_permit(self.route.operation, deadline).await?;
        let found = self.proxy.hubs_with_device(hubs, device, deadline).await?;
        match found.first() {
            None => self.proxy.check_parent(parent.as_ref(), hub, deadline).await.map(|()| true),
            Some(_) if found.iter().any(|at| at == hub) => Ok(false),
            // A second identity would have different keys.
            Some(other) => Err(GatewayError::new(
                HubErrorCode::DeviceAlreadyExists,
                already_exists(device, other).to_string(),
            )),
        }
    }

    /// Finds the identity of a device that is disabled or has no mapping.
    async fn locate_unresolved(
        &self,
        item: &BulkItem,
        error: ResolveError,
        deadline: Instant,
    ) -> Result<Destination, GatewayError> {
        let no_hub = match error {
            ResolveError::NoHub(no_hub) => no_hub,
            ResolveError::Failed(error) => {
                return Err(self.proxy.lookup_error(self.is_guarded(item), &error));
            }
        };
        let not_found = || no_hub_error(&no_hub, item.may_create_device());
        let disabled_at = self.proxy.disabled_hub(&no_hub, self.is_guarded(item), deadline).await?;
        let needs_recheck = disabled_at.is_some();
        if disabled_at.is_none() && !is_unmapped(&no_hub) {
            return Err(not_found());
        }
        if let Some(hub) = &disabled_at
            && self.proxy.has_device(hub, item.device.as_str(), deadline).await?
        {
            return Ok(Destination::at(hub.clone(), needs_recheck));
        }
        if let Some(hub) =
            self.proxy.find_unmapped(&item.device, &no_hub, self.search(item, deadline)).await?
        {
            return Ok(Destination::at(hub, needs_recheck));
        }
        if item.may_create_device()
            && let Some(placement) =
                self.proxy.place(&no_hub, parent_of(&item.device, &item.fields).as_ref(), deadline).await?
        {
            // Another gateway may have created the identity since the search.
            let hubs =
                Vec::from_iter(self.hubs.iter().filter(|hub| self.proxy.hubs.has_credential(hub)).cloned());
            let checked = self.check_create(item, &placement.hub, &hubs, deadline).await;
            if checked.is_err() {
                self.proxy.release_placement(item.device.as_str(), &placement, CreateOutcome::Refused).await;
            }
            return Ok(Destination {
                hub: placement.hub.clone(),
                needs_recheck,
                placed: checked?.then_some(placement),
            });
        }
        // No hub has the identity. An item can create it again at the hub that the mapping keeps.
        if !item.may_create_device() {
            return Err(not_found());
        }
        let former = self.proxy.former_hub(&no_hub, deadline).await?;
        Ok(Destination::at(disabled_at.or(former).ok_or_else(not_found)?, true))
    }

    /// Reports a missing device to the directory, and waits for it if it is moving.
    async fn follow(&self, item: &BulkItem, deadline: Instant) -> Result<Destination, GatewayError> {
        let device = item.device.as_str();
        let remaining = deadline.saturating_duration_since(Instant::now());
        let call = Call {
            deadline: remaining,
            repeatable: true,
            accept_loss: !self.is_guarded(item),
            ..Call::default()
        };
        let mut drift = None;
        let search = self.proxy.strict_resolver.with_device_or_drift(
            device,
            call,
            &mut drift,
            // Held items have had their wait.
            |_| std::future::ready(false),
            |at| async move { self.proxy.probe(&at.hub, device, deadline).await.map(|_| at.hub) },
        );
        let result = Box::pin(search).await;
        match result {
            Ok(hub) => Ok(Destination::at(hub, false)),
            Err(DeviceError::Unresolved(error)) => self.locate_unresolved(item, error, deadline).await,
            Err(DeviceError::Failed { failure, at, again_after })
                if failure.seen() == HubFailureKind::NotFound
                    && (again_after.is_none() || drift.is_some()) =>
            {
                let found = self.proxy.search_for_call(device, self.search(item, deadline)).await?;
                if !found.is_empty() || drift.is_none() {
                    self.places.free_line(item);
                }
                Err(match found.first() {
                    Some(actual) => refuse_write(&at, actual, drift),
                    None if drift.is_some() => moving_error(&at.hub),
                    None => GatewayError::new(
                        HubErrorCode::DeviceNotFound,
                        format!("no hub has device `{device}`"),
                    ),
                })
            }
            Err(DeviceError::Failed { at, .. } | DeviceError::TimedOut { at }) => Err(moving_error(&at.hub)),
        }
    }

    /// Applies one hub's items, and then changes their copies.
    async fn apply_with_copies(
        &self,
        hub: &str,
        items: &[&BulkItem],
        placed: &BTreeMap<&str, Placement>,
        copies: &BTreeMap<&str, Copies<'_>>,
    ) -> BulkResult {
        let copies_of = |item: &BulkItem| item.change().and(copies.get(item.device.as_str()));
        let moving = Vec::from_iter(items.iter().filter_map(|item| Some((*item, copies_of(item)?))));
        let end = self.request.deadline;
        // Save half the time for the copies.
        let deadline =
            if moving.iter().any(|(_, copies)| copies.hub().is_some()) { halfway_to(end) } else { end };
        let mut result = self.apply_and_settle(hub, items, placed, deadline).await;
        let finished = moving
            .iter()
            .map(|(item, copies)| copies.finish(item.outcome(&result.errors), item.has_etag(), end));
        let finished: Vec<_> = fan_out(finished).collect().await;
        for item in items {
            if let Some(change) = item.possible_change()
                && item.may_have_run(&result.errors)
                // A new identity closes no way in, and a check of each would slow the creation of disabled stock.
                && !placed.contains_key(item.device.as_str())
            {
                self.proxy.recheck_later(&item.device, change);
            }
        }
        for ((item, _), finished) in moving.iter().zip(finished) {
            let Err(error) = finished else { continue };
            result.errors.retain(|entry| !entry.as_object().is_some_and(|entry| item.is_named_in(entry)));
            result.errors.push(self.fail(item, &error));
        }
        result
    }

    /// Applies one hub's items, and makes the mappings of new devices agree with the result.
    async fn apply_and_settle(
        &self,
        hub: &str,
        items: &[&BulkItem],
        placed: &BTreeMap<&str, Placement>,
        deadline: Instant,
    ) -> BulkResult {
        let response = self.send(hub, items, deadline).await;
        // A hub can report failed items with a success status.
        let is_success = response.as_ref().is_ok_and(|response| response.status().is_success());
        let outcome = if is_success { CreateOutcome::Failed } else { CreateOutcome::of(&response) };
        let mut result = self.read_result(hub, items, response).await;
        let errors = &result.errors;
        let creates = items.iter().filter(|item| item.may_create_device()).map(|item| async move {
            let (device, error) =
                (item.device.as_str(), errors.iter().find(|error| item.is_failed_by(error)));
            match (error, placed.get(device)) {
                (None, Some(_)) => {
                    let error = self.proxy.keep_created(device, hub).await.err()?;
                    return Some(self.fail(item, &error));
                }
                (None, None) if self.proxy.placement.is_some() => {
                    drop(self.proxy.confirm_placement(device, hub).await)
                }
                (Some(error), Some(placement))
                    if !item.has_error(error, HubErrorCode::DeviceAlreadyExists) =>
                {
                    self.proxy.release_placement(device, placement, outcome).await;
                }
                _ => {}
            }
            None
        });
        let undone: Vec<_> = fan_out(creates).collect().await;
        result.errors.extend(undone.into_iter().flatten());
        result
    }

    /// If the request has failed as a whole, each item gets that error.
    async fn read_result(
        &self,
        hub: &str,
        items: &[&BulkItem],
        response: Result<Response<Payload>, GatewayError>,
    ) -> BulkResult {
        let (head, payload) = match response {
            Ok(response) => response.into_parts(),
            Err(error) => {
                let errors = items.iter().map(|item| self.fail(item, &error)).collect();
                return BulkResult { errors, ..BulkResult::default() };
            }
        };
        let body = match payload {
            Payload::Buffered(bytes) => bytes,
            Payload::Relayed(body) => body.collect().await.ok().map(|body| body.to_bytes()),
        };
        let body = body.unwrap_or_default();
        let result = if self.policy_key.is_some() {
            keys::parse_result(&body, items)
        } else {
            BulkResult::parse(&body)
        };
        result.unwrap_or_else(|| {
            let code = head.headers.get(ERROR_CODE).and_then(|code| code.to_str().ok());
            let error: Value = serde_json::from_slice(&body).unwrap_or_default();
            let detail =
                error.get("Message").and_then(Value::as_str).and_then(|message| message.split_once(';'));
            let message = match detail {
                Some((_, detail)) if head.status.is_client_error() => {
                    format!("{hub} refused the request: {detail}")
                }
                _ => format!("{hub} returned {} without a result; the call may have run", head.status),
            };
            let code = code.unwrap_or(HubErrorCode::ServerError.name());
            BulkResult {
                errors: items.iter().map(|item| item.error(code, &message)).collect(),
                ..BulkResult::default()
            }
        })
    }

    async fn send(
        &self,
        hub: &str,
        items: &[&BulkItem],
        deadline: Instant,
    ) -> Result<Response<Payload>, GatewayError> {
        let (operation, path, request) = (self.route.operation, self.route.segments(), self.request);
        let mut body: Value = items.iter().map(|item| Value::Object(item.fields.clone())).collect();
        if let Some(key) = self.policy_key {
            body = json!({ "policyKey": key, "devices": body });
        }
        let (headers, body) = (request.headers.clone(), Bytes::from(body.to_string()));
        let relay = Relay::new(operation.name(), Method::POST, &path, request.uri.query(), headers, body);
        let _permit = match self.proxy.acquire_permit(operation, hub) {
            Ok(permit) => permit,
            Err(failure) => return failure.into_response(hub),
        };
        let result =
            self.proxy.send(operation, hub, &relay, deadline.saturating_duration_since(Instant::now())).await;
        result.map(relay_response).or_else(|failure| failure.into_response(hub))
    }
}
