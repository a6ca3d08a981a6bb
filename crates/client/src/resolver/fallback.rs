//! Decides how long a caller waits for the cluster, and what it gets instead: a bounded read, the last-known cache or DPS.
//!
//! A caller falls back after four fifths of its timeout, or once its lane has had no answer for
//! [`patience`](super::ResolverOptions::patience). An earlier answer always wins. The lookup goes on after a fallback, so
//! a slow cluster corrects the cache within one round trip.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use berth_core::DeviceIdRef;
use berth_proto::error::ApiError;
use berth_proto::v1;
use futures_util::FutureExt;
use futures_util::future::{Either, join, select};
use tokio::time::{Instant, timeout_at};
use tonic::Code;

use super::lane::{Lane, ReadClass};
use super::pending::{LookupResult, PendingLookup, Rows};
use super::response::{NoHub, ResolveError, Resolved, Source};
use super::{Resolver, ResolverState};
use crate::error::Error;
use crate::options::bounded;

/// How long a caller waits for a bounded read. A node serves it from memory, so it takes one round trip.
const BOUNDED_PATIENCE: Duration = Duration::from_millis(500);

/// The lookup of one caller.
struct Query<'a> {
    resolver: &'a Resolver,
    shared: &'a Arc<ResolverState>,
    device_ids: &'a [&'a str],
    /// A single valid ID shares a batch with other callers. Only it can fall back to DPS, which costs one operation per device.
    is_single: bool,
    consistency: Option<&'a v1::Consistency>,
    lane: &'a Lane,
    started: Instant,
    deadline: Instant,
}

enum Answer {
    Cluster(Rows),
    /// From the cache or from DPS.
    Fallback(Vec<Resolved>),
}

impl Resolver {
    pub(super) async fn resolve_one(
        &self,
        device_id: &str,
        consistency: Option<&v1::Consistency>,
        deadline: Instant,
    ) -> Result<Resolved, ResolveError> {
        // Validate here, so that one invalid ID cannot fail a whole batch.
        if let Err(problem) = DeviceIdRef::parse(device_id) {
            let reason = Box::new(ApiError::invalid("device_id", problem));
            return Err(Error::Refused { code: Code::InvalidArgument, reason }.into());
        }
        let device_ids = [device_id];
        let query = Query { is_single: true, ..Query::new(self, &device_ids, consistency, deadline) };
        match query.answer().await? {
            Answer::Cluster(rows) => match rows.get(0, device_id)? {
                // Boxing the rare path keeps the future of every other lookup small.
                Err(no_hub) if rows.may_ask_azure(&no_hub) => {
                    Box::pin(self.shared.read_through(no_hub, deadline)).await
                }
                row => Ok(row?),
            },
            Answer::Fallback(mut found) => Ok(found.swap_remove(0)),
        }
    }

    pub(super) async fn resolve_all(
        &self,
        device_ids: &[&str],
        consistency: Option<&v1::Consistency>,
        deadline: Instant,
    ) -> Result<Vec<Result<Resolved, NoHub>>, Error> {
        let is_single = matches!(device_ids, [device_id] if DeviceIdRef::parse(device_id).is_ok());
        let query = Query { is_single, ..Query::new(self, device_ids, consistency, deadline) };
        match query.answer().await? {
            Answer::Cluster(rows) => {
                device_ids.iter().enumerate().map(|(index, id)| rows.get(index, id)).collect()
            }
            Answer::Fallback(found) => Ok(found.into_iter().map(Ok).collect()),
        }
    }
}

impl<'a> Query<'a> {
    fn new(
        resolver: &'a Resolver,
        device_ids: &'a [&'a str],
        mut consistency: Option<&'a v1::Consistency>,
        deadline: Instant,
    ) -> Self {
        let shared = &resolver.shared;
        let lane = shared.lane_for(consistency);
        // Explicit linearizable requests share batches with the default.
        if lane.class == ReadClass::Quorum {
            consistency = None;
        }
        Self {
            resolver,
            shared,
            device_ids,
            is_single: false,
            consistency,
            lane,
            started: Instant::now(),
            deadline,
        }
    }

    async fn answer(&self) -> Result<Answer, Error> {
        if self.resolver.last_resort == Source::Linearizable || self.lane.class == ReadClass::Token {
            let result = self.submit(self.consistency, self.deadline).wait(self.deadline).await;
            return result.unwrap_or_else(|| Err(self.lane.outage(self.started))).map(Answer::Cluster);
        }
        // The bounded read starts before the caller falls back, so that its answer is there in time.
        let by_patience = self.lane.waiting_since(self.started) + self.shared.options.patience * 3 / 5;
        let by_timeout = self.started + self.wait_max() * 3 / 5;
        let prepare_at = by_patience.min(by_timeout);
        let mut lookup = self.submit(self.consistency, prepare_at);
        match lookup.wait(prepare_at).await {
            Some(result) if !is_outage(&result) => result.map(Answer::Cluster),
            failure => Box::pin(self.fall_back(lookup, failure)).await,
        }
    }

    fn submit(&self, consistency: Option<&v1::Consistency>, wake_at: Instant) -> PendingLookup {
        match self.device_ids {
            [device_id] if self.is_single => {
                self.shared.submit(device_id, consistency, wake_at, self.deadline)
            }
            device_ids => self.shared.submit_batch(device_ids, consistency, self.deadline),
        }
    }

    /// Returns four fifths of the app's timeout.
    fn wait_max(&self) -> Duration {
        let timeout = self.deadline.saturating_duration_since(self.started);
        timeout.min((timeout + self.resolver.reserve) * 4 / 5)
    }

    /// Continues a lookup that is slow, or has ended with `failure`.
    async fn fall_back(
        &self,
        mut lookup: PendingLookup,
        failure: Option<LookupResult>,
    ) -> Result<Answer, Error> {
        let outcome = async move {
            if failure.is_some() {
                return failure;
            }
            lookup.wait(self.deadline).await
        };
        let outcome = outcome.shared();
        let answer = pin!(async {
            match outcome.clone().await {
                Some(result) if !is_outage(&result) => result,
                _ => pending().await,
            }
        });
        let fallback = pin!(self.find_fallback(outcome.clone()));
        let fallback = match select(answer, fallback).await {
            Either::Left((result, _)) => return result.map(Answer::Cluster),
            Either::Right((fallback, _)) => fallback,
        };
        if let Some(result) = fallback {
            self.shared.log_fallback(|| self.lane.outage(self.started));
            return result;
        }
        let result = outcome.clone().await;
        result.unwrap_or_else(|| Err(self.lane.outage(self.started))).map(Answer::Cluster)
    }

    /// Waits until the caller must fall back or `lookup` ends, and then tries each source up to the last resort.
    async fn find_fallback(&self, lookup: impl Future + Clone) -> Option<Result<Answer, Error>> {
        let is_cached = self.cached().is_some();
        let needs_dps = !is_cached && self.may_ask_dps();
        // A query to DPS takes time too.
        let wait_max = if needs_dps { self.wait_max() * 3 / 5 } else { self.wait_max() };
        let latest = self.started + wait_max;
        let wait = async {
            loop {
                // Each answer to another caller extends the wait.
                let until = latest.min(self.lane.waiting_since(self.started) + self.shared.options.patience);
                if Instant::now() >= until || timeout_at(until, lookup.clone()).await.is_ok() {
                    return;
                }
            }
        };
        let bounded_until = if is_cached || needs_dps { Some(latest) } else { None };
        let (bounded, ()) = join(self.bounded_read(bounded_until), wait).await;
        if let Some(result) = bounded {
            return Some(result.map(Answer::Cluster));
        }
        if let Some(found) = self.cached() {
            return Some(Ok(Answer::Fallback(found)));
        }
        if !self.may_ask_dps() {
            return None;
        }
        let found = self.shared.dps.find(self.device_ids.first()?, &self.shared.cache, self.deadline).await?;
        Some(Ok(Answer::Fallback(vec![found])))
    }

    /// `latest` limits the wait if a later source can answer.
    async fn bounded_read(&self, latest: Option<Instant>) -> Option<LookupResult> {
        if !matches!(self.lane.class, ReadClass::Quorum | ReadClass::Recent) {
            return None;
        }
        let silent_at = self.shared.lane(ReadClass::Bounded).waiting_since(Instant::now()) + BOUNDED_PATIENCE;
        let until = latest.map_or(self.deadline, |latest| latest.min(silent_at));
        let consistency = bounded(self.shared.options.bounded_age_max);
        let result = self.submit(consistency.as_ref(), until).wait(until).await;
        result.filter(|result| !is_outage(result))
    }

    /// Returns `None` unless the cache has every device.
    fn cached(&self) -> Option<Vec<Resolved>> {
        if self.resolver.last_resort < Source::LastKnown {
            return None;
        }
        self.shared.sync_cache();
        self.device_ids.iter().map(|id| self.shared.cache.get(id)).collect()
    }

    fn may_ask_dps(&self) -> bool {
        self.is_single && self.resolver.last_resort >= Source::Dps && !self.shared.options.dps.is_empty()
    }
}

fn is_outage(result: &LookupResult) -> bool {
    result.as_ref().is_err_and(Error::is_outage)
}
