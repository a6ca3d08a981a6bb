//! Chooses the listing in which a revocation looks for further enrollments. DPS cannot search them by device ID.
//!
//! A small scope is listed once for each command. A large one takes minutes, so its last listing serves, unless a
//! device shows a sign of a newer enrollment.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_core::Scope;
use berth_proto::convert::duration_message;
use berth_proto::v1::{RevocationObstacle, RevocationState, RevokedPlace};

use super::dps::{ScopeResult, in_scope};
use super::hubs::{OtherHub, OwnHub};
use super::scopes::Traces;
use super::{Revocation, failure, place};
use crate::term::enrolled_ids::EnrolledIds;

/// A repeat reads the device again, and takes that budget from the listing.
const REPEAT_DELAY: Duration = Duration::from_secs(5);

impl Revocation<'_> {
    /// Returns the newest listing. If that is not new enough, `result` says so.
    pub(super) async fn listing(
        &self,
        result: &mut ScopeResult<'_>,
        traces: Option<&Traces>,
    ) -> Option<Arc<EnrolledIds>> {
        let scope = result.scope;
        let ids = &self.leader.ids;
        let term = &self.leader.term;
        let is_unrelated = |traces: &Traces| traces.is_located && !self.links(scope, &traces.hubs);
        if !result.is_own() && traces.is_some_and(is_unrelated) {
            return term.enrolled(scope.no);
        }
        let since = self.oldest_start(scope);
        let old = term.enrolled(scope.no).filter(|listing| listing.started < since);
        if old.is_some() && ids.is_large(scope) && !self.batch.needs_new_listings.load(Ordering::Relaxed) {
            result.old_listing = old;
        } else {
            match ids.await_listing_since(scope, since).await {
                Ok(true) => {}
                Ok(false) => {
                    let state = self.state_if_unread(result, traces);
                    result.places.push(still_listing(scope, state));
                }
                Err(error) => {
                    let state = self.state_if_failed(result, traces, &error);
                    let mut unread = failure(in_scope(scope), state, &error, String::new());
                    unread.detail = format!("cannot look for further enrollments: {}", unread.detail);
                    result.places.push(unread);
                }
            }
        }
        let listing = term.enrolled(scope.no)?;
        if !listing.is_complete {
            let detail =
                "Berth cannot read some rows of the scope's enrollments; search them for the device ID";
            result.places.push(place(in_scope(scope), RevocationState::Unknown, detail.to_owned()));
        }
        Some(listing)
    }

    /// A program that names no batch would cause a listing for each device, so it gets what the budget allows.
    fn oldest_start(&self, scope: &Scope) -> Duration {
        let recently =
            || self.leader.term.clock.monotonic().saturating_sub(self.leader.ids.recent_for(scope));
        self.batch.started.unwrap_or_else(recently)
    }

    /// Starts new listings if the old ones may lack an enrollment of the device. Returns the scopes that need a repeat.
    pub(super) fn renew_listings(
        &self,
        scopes: &[ScopeResult<'_>],
        own: &[OwnHub],
        others: &[OtherHub],
    ) -> Vec<RevokedPlace> {
        let outdated = Vec::from_iter(scopes.iter().filter(|result| result.old_listing.is_some()));
        let has_namesake = others.iter().any(|hub| hub.has_namesake);
        if outdated.is_empty() || !(has_namesake || self.lacks_enrollment(scopes, own)) {
            return Vec::new();
        }
        self.batch.needs_new_listings.store(true, Ordering::Relaxed);
        let renew = |result: &ScopeResult<'_>| {
            self.leader.ids.start_listing(result.scope);
            // The repeat waits for the listing by itself.
            RevokedPlace { retry_after: None, ..still_listing(result.scope, RevocationState::Open) }
        };
        outdated.into_iter().map(renew).collect()
    }

    /// Returns true if the enrollments that were found do not explain the mapping, or the keys at the device's hubs.
    fn lacks_enrollment(&self, scopes: &[ScopeResult<'_>], own: &[OwnHub]) -> bool {
        if !scopes.iter().any(|result| result.is_found) {
            // Otherwise each device without DPS would wait for a listing.
            let mut listings = scopes.iter().filter_map(|result| result.old_listing.as_ref());
            let is_without_dps = self.mapping.scope.is_none()
                && !own.iter().all(OwnHub::lacks_identity)
                && listings.all(|listing| listing.covers(self.mapping));
            return !is_without_dps;
        }
        // While a source is lost, Berth sees only the standby's copy, which has keys of its own.
        if own.iter().any(OwnHub::is_open) {
            return false;
        }
        let enrolled = Vec::from_iter(scopes.iter().flat_map(|result| &result.keys));
        let used = Vec::from_iter(own.iter().flat_map(|hub| &hub.credentials));
        !enrolled.is_empty() && !used.is_empty() && !used.iter().any(|key| enrolled.contains(key))
    }
}

fn still_listing(scope: &Scope, state: RevocationState) -> RevokedPlace {
    let detail =
        "the leader is still listing the scope's enrollments, in case the device has another".to_owned();
    RevokedPlace {
        obstacle: RevocationObstacle::Listing.into(),
        retry_after: Some(duration_message(REPEAT_DELAY)),
        ..place(in_scope(scope), state, detail)
    }
}
