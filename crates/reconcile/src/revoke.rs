//! Revokes one device: it closes each enrollment and each identity that Berth can attribute to the device.
//!
//! A revocation stores no progress. Each step reads before it writes, so the operator repeats one that was interrupted.
//!
//! 1. `dps` closes the device's own scope, while `hubs` closes the hubs that it uses or has left.
//! 2. `dps` closes the other scopes. `scopes` decides which of their enrollments are the device's.
//! 3. `assignments` waits for registrations that were under way, and `hubs` closes the hubs that they name.
//! 4. `hubs` closes the copies.
//! 5. `listing` asks for a repeat if these steps have shown a sign of a further enrollment.
//! 6. After the caller has disabled the mapping, `records` stores a proven scope, and lists an open hub as drift.

mod assignments;
mod dps;
mod hubs;
mod listing;
mod records;
mod scopes;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use berth_core::{DeviceId, HubNo, Mapping, RegistrationId, ScopeName, Topology};
use berth_io::Secret;
use berth_proto::convert::duration_message;
use berth_proto::v1::revoked_place::Place;
use berth_proto::v1::{RevocationObstacle, RevocationState, RevokedPlace};
use futures_util::future::{OptionFuture, join_all};
use futures_util::{StreamExt, stream};

use self::scopes::Traces;
use crate::leader::Leader;
use crate::outcome::{FailureCause, QueryError, QueryResult};
use crate::term::revocation_batches::RevocationBatch;

/// The other scopes or hubs that one revocation reads at once.
const CONCURRENCY_MAX: usize = 16;
/// A repeated call waits this long for a budget by itself, so its caller need not.
const OWN_WAIT: Duration = Duration::from_secs(10);

pub struct Revocation<'a> {
    pub leader: &'a Leader,
    pub topology: &'a Topology,
    pub batch: Arc<RevocationBatch>,
    pub device: &'a DeviceId,
    pub mapping: &'a Mapping,
    pub reason: &'a str,
    pub is_dry_run: bool,
}

pub struct Revoked {
    /// DPS, followed by each hub that has the device or could not be read.
    pub places: Vec<RevokedPlace>,
    /// Set if the mapping has no scope, and exactly one has proved to have the device's enrollment.
    enrollment: Option<(ScopeName, RegistrationId)>,
}

impl Revocation<'_> {
    /// It does not change the mapping.
    pub async fn run(&self) -> QueryResult<Revoked> {
        let term = &self.leader.term;
        if let Some(delay) = term.azure.write_delay().filter(|_| !self.is_dry_run) {
            term.azure.sleep(delay).await?;
        }
        let began_ms = term.clock.now_ms();
        let mut own = self.own_hubs().await?;
        let home = self.home_scope();
        // A DPS instance that hangs must not keep the device connected.
        let close_home = OptionFuture::from(home.map(|scope| self.close_scope(scope, None)));
        let (at_home, mut found) = tokio::join!(close_home, self.close_own(&own));
        let mut scopes = Vec::from_iter(at_home);

        let lacks_identity = found.iter().all(hubs::OwnHub::lacks_identity);
        let traces = Traces {
            hubs: own.clone(),
            credentials: credentials(&scopes, &found),
            is_located: self.mapping.scope.is_some() || !lacks_identity,
        };
        let others = self.other_scopes(home).map(|scope| self.close_scope(scope, Some(&traces)));
        let others: Vec<_> = stream::iter(Vec::from_iter(others)).buffered(CONCURRENCY_MAX).collect().await;
        scopes.extend(others);

        let mut again = BTreeSet::new();
        let assignments = join_all(scopes.iter_mut().map(|scope| self.settled_hubs(scope, began_ms))).await;
        for (hub, is_recent) in assignments.concat() {
            // A registration that began before the enrollment was disabled gives the device an enabled identity.
            if own.insert(hub) {
                again.insert(hub);
            }
            if is_recent {
                again.extend(&own);
            }
        }
        let unchanged = found.len();
        found.extend(self.close_own(&again).await);

        let is_enrolled = scopes.iter().any(|scope| scope.is_found);
        let is_located = traces.is_located || is_enrolled;
        let copies = self.close_copies(&own, &credentials(&scopes, &found), is_located).await;

        let enrollment = only_proven(&scopes);
        let mut places = self.renew_listings(&scopes, &found, &copies);
        places.extend(scopes.into_iter().flat_map(|scope| scope.places));
        self.add_unread_ways(&mut places, &own, is_enrolled, lacks_identity).await;
        places.extend(hubs::last_results(found, unchanged));
        places.extend(copies.into_iter().map(|copy| copy.place));
        term.cache.forget_finding(self.device);
        term.cache.forget_enrollment(self.device);
        Ok(Revoked { places, enrollment })
    }

    /// Returns the hubs at which an identity with the device's ID is the device's.
    async fn own_hubs(&self) -> QueryResult<BTreeSet<HubNo>> {
        let snapshot = self.leader.term.directory.newest();
        let (device, mapping) = (self.device.clone(), self.mapping.clone());
        let find = move || {
            let (topology, migrations) = (snapshot.topology(), snapshot.migrations());
            let mut hubs = BTreeSet::from_iter(mapping.hub);
            hubs.extend(mapping.member.iter().flat_map(|member| [member.source, member.target]));
            // Azure has not confirmed a switched device, so it may still be at either hub of that migration.
            let switched_by = snapshot.counted_unreachable_by(device.as_str(), &mapping);
            for no in switched_by.into_iter().chain(migrations.stranded_by(topology, &mapping)) {
                hubs.extend(snapshot.member_hubs(no, device.as_str())?.into_iter().flatten());
            }
            for source in migrations.lost_sources(topology) {
                let pair = snapshot.member_hubs(source.migration.head.no, device.as_str())?;
                hubs.extend(pair.map(|[from, _]| from).filter(|from| *from == source.hub.no));
            }
            Ok::<_, berth_store::machine::RowDamage>(hubs)
        };
        berth_edge::scan_pool::run(find).await.map_err(QueryError::temporary)?.map_err(QueryError::temporary)
    }

    fn disabled(&self, what: &str) -> String {
        format!("{} {what}", if self.is_dry_run { "would disable" } else { "disabled" })
    }
}

fn only_proven(scopes: &[dps::ScopeResult<'_>]) -> Option<(ScopeName, RegistrationId)> {
    let mut proven =
        scopes.iter().filter_map(|result| Some((result.scope.name.clone(), result.proven.clone()?)));
    proven.next().filter(|_| proven.next().is_none())
}

/// Returns the keys and thumbprints of the device's enrollments and identities.
fn credentials(scopes: &[dps::ScopeResult<'_>], hubs: &[hubs::OwnHub]) -> Vec<Secret> {
    let enrolled = scopes.iter().flat_map(|scope| &scope.keys);
    enrolled.chain(hubs.iter().flat_map(|hub| &hub.credentials)).cloned().collect()
}

fn place(place: Place, state: RevocationState, detail: String) -> RevokedPlace {
    let mut result = RevokedPlace { place: Some(place), state: state.into(), detail, ..Default::default() };
    if matches!(state, RevocationState::Open | RevocationState::Unknown) {
        result.set_obstacle(RevocationObstacle::Other);
    }
    result
}

/// Describes a failed call. The result has `command` if a repeat would not help.
fn failure(at: Place, state: RevocationState, error: &QueryError, command: String) -> RevokedPlace {
    let mut result = place(at, state, error.problem.clone());
    if needs_operator(error) {
        result.command = command;
    }
    if matches!(error.cause, FailureCause::BudgetSpent { .. } | FailureCause::Throttled { .. }) {
        result.set_obstacle(RevocationObstacle::Budget);
        result.retry_after = Some(duration_message(error.retry_after.saturating_sub(OWN_WAIT)));
    }
    result
}

/// Returns true if the operator has to use `az`, because a repeat would fail in the same way.
fn needs_operator(error: &QueryError) -> bool {
    error.cause.is_closed_hub()
        || matches!(
            error.cause,
            FailureCause::NoDpsAccess | FailureCause::Permanent | FailureCause::InvalidResponse
        )
}
