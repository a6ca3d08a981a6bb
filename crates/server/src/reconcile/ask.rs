//! The questions themselves: each within the budgets of its place, and none for a term that is over.

use std::sync::Arc;
use std::time::Duration;

use berth_core::reconcile::{Case, IdentitySeen, RegistrationSeen, Verdict, Why, judge};
use berth_core::{DeviceId, Hub, HubNo, RegistrationId, Scope, Timestamp};
use futures_util::future::BoxFuture;

use super::authority::Enrolled;
use super::budget::{BudgetError, BudgetKey, Quotas, Rate, millis};
use super::finding::{Cause, Found};
use super::learn::ScanFreshness;
use super::{DeviceQuery, Inner, REMEMBER_TROUBLE, TermState, Trouble};

/// Operations that a question of DPS may need: the record of the registration, and where there is none the enrollment.
/// Leave is taken for both at once: who gets it for the first alone would ask that again and again.
pub(super) const DPS_OPERATIONS: u64 = 2;
/// What the enrollment alone is asked.
const ENROLLMENT_OPERATIONS: u64 = 1;
/// What a hub is asked.
const HUB_OPERATIONS: u64 = 1;

/// Why there is no answer.
pub(super) enum NoAnswer {
    /// Nobody was asked. There is no use in remembering that: the next one learns it as cheaply.
    NotAsked(Found),
    /// Azure gave none, which is worth remembering.
    Trouble(Found),
    /// The same, for want of a credential that it takes.
    NoAccess(Found),
}

impl NoAnswer {
    /// What is told, and for how long in milliseconds it is remembered.
    pub(super) fn told(self) -> (Found, Option<u64>) {
        match self {
            Self::NotAsked(found) => (found, None),
            Self::Trouble(found) | Self::NoAccess(found) => {
                let ttl_ms = millis(found.again_after);
                (found, Some(ttl_ms))
            }
        }
    }
}

impl Inner {
    pub(super) async fn ask(self: &Arc<Self>, query: &DeviceQuery) -> Result<Verdict, NoAnswer> {
        let DeviceQuery { term, why, scope, registration, .. } = query;
        let (_, registration) =
            self.read_registration(*term, *why, scope, &query.device, Some(registration)).await?;
        let topology = query.snapshot.topology();
        let verdict = |identity| {
            let case = Case {
                scope,
                device: &query.device,
                mapping: Some(&query.mapping),
                way: query.way,
                registration: &registration,
                identity,
                why: *why,
                now: Timestamp(self.clock.now_ms()),
            };
            judge(topology, &case)
        };
        match verdict(None) {
            Verdict::AskIdentity(hub) => {
                let is_registered = matches!(registration, RegistrationSeen::Assigned { .. });
                let identity = match self.ask_hub(query, hub).await {
                    // A hub's credential may be left out. DPS alone has said that the device was about to register, and so it may
                    // alone say that it has: nobody else would.
                    Err(NoAnswer::NoAccess(_))
                        if is_registered && query.mapping.status.awaits_registration() =>
                    {
                        IdentitySeen::Enabled
                    }
                    identity => identity?,
                };
                Ok(verdict(Some(identity)))
            }
            decided => Ok(decided),
        }
    }

    /// DPS's word on a registration: its record, and where there is none the enrollment. What is asked for the sake of
    /// lookups is within their share of the budget too.
    pub(super) async fn get_registration(
        &self,
        term: u64,
        why: Why,
        scope: &Scope,
        registration: &RegistrationId,
    ) -> Result<RegistrationSeen, NoAnswer> {
        let rates = DpsRates::of(&self.quotas, why, scope);
        let (place, name, rates) = (BudgetKey::Scope(scope.no), scope.name.as_str(), rates.as_slice());
        self.take_leave(term, rates, DPS_OPERATIONS, name, "get registration")?;
        let record = self.authority.registration(scope, registration);
        let record = self.send(term, (place, name), "get registration", record).await;
        if !matches!(record, Ok(None)) {
            self.with_term(term, |state| state.budgets.refund(rates));
        }
        if let Some(seen) = record? {
            return Ok(seen);
        }
        let enrollment = self.authority.enrollment(scope, registration);
        let seen = self.send(term, (place, name), "get enrollment", enrollment).await?;
        Ok(seen.unwrap_or(RegistrationSeen::NotEnrolled))
    }

    /// Why DPS may not be asked about anything of a scope now, where that is so. Takes nothing: who learns it here has
    /// begun nothing yet.
    pub(super) fn shut(&self, term: u64, why: Why, scope: &Scope) -> Option<Found> {
        let (rates, now_ms) = (DpsRates::of(&self.quotas, why, scope), self.clock.now_ms());
        let lacking = |state: &mut TermState| state.budgets.refusal(rates.as_slice(), DPS_OPERATIONS, now_ms);
        let no_leave = self.with_term(term, lacking).flatten()?;
        Some(self.refused(no_leave, rates.as_slice(), scope.name.as_str(), "get registration"))
    }

    pub(super) async fn ask_hub(&self, query: &DeviceQuery, no: HubNo) -> Result<IdentitySeen, NoAnswer> {
        match query.snapshot.topology().hub(no) {
            Some(hub) => self.get_identity(query.term, hub, &query.device).await,
            None => Err(NoAnswer::NotAsked(Found::superseded())),
        }
    }

    /// A hub's word on a device.
    pub(super) async fn get_identity(
        &self,
        term: u64,
        hub: &Hub,
        device: &DeviceId,
    ) -> Result<IdentitySeen, NoAnswer> {
        let (place, name) = (BudgetKey::Hub(hub.no), hub.name.as_str());
        self.take_leave(
            term,
            &[(place, self.quotas.registry_rate(hub))],
            HUB_OPERATIONS,
            name,
            "get identity",
        )?;
        let identity = self.authority.identity(&hub.name, device);
        self.send(term, (place, name), "get identity", identity).await
    }

    /// What an enrollment of its own says of a device; `None` where there is none.
    pub(super) async fn ask_enrollment(
        &self,
        term: u64,
        scope: &Scope,
        registration: &RegistrationId,
    ) -> Result<Option<RegistrationSeen>, NoAnswer> {
        let (place, name) = (BudgetKey::Scope(scope.no), scope.name.as_str());
        self.take_leave(term, &[self.at(scope)], ENROLLMENT_OPERATIONS, name, "get enrollment")?;
        let enrollment = self.authority.enrollment(scope, registration);
        self.send(term, (place, name), "get enrollment", enrollment).await
    }

    /// Reads a device's individual enrollment, first under `id` and then under the ID that a scan finds.
    ///
    /// Never returns an enrollment that names another device.
    pub(super) async fn ask_enrolled(
        self: &Arc<Self>,
        term: u64,
        scope: &Scope,
        device: &DeviceId,
        id: &RegistrationId,
    ) -> Result<Option<Enrolled>, NoAnswer> {
        let is_own = |enrolled: &Enrolled| enrolled.belongs_to(device);
        if let Some(enrolled) = self.get_enrolled(term, scope, id).await?.filter(is_own) {
            return Ok(Some(enrolled));
        }
        let found = self.find_registration(term, scope, device, ScanFreshness::ThisTerm).await;
        match found.map_err(NoAnswer::NotAsked)? {
            Some(found) if found != *id => Ok(self.get_enrolled(term, scope, &found).await?.filter(is_own)),
            _ => Ok(None),
        }
    }

    async fn get_enrolled(
        &self,
        term: u64,
        scope: &Scope,
        registration: &RegistrationId,
    ) -> Result<Option<Enrolled>, NoAnswer> {
        let (place, name, operation) = (BudgetKey::Scope(scope.no), scope.name.as_str(), "get enrollment");
        self.take_leave(term, &[self.at(scope)], ENROLLMENT_OPERATIONS, name, operation)?;
        let enrolled = self.authority.enrolled(scope, registration);
        self.send(term, (place, name), operation, enrolled).await
    }

    /// Leave for so many operations from each of these budgets of one place.
    pub(super) fn take_leave(
        &self,
        term: u64,
        rates: &[Rate],
        operations: u64,
        name: &str,
        operation: &'static str,
    ) -> Result<(), NoAnswer> {
        let now_ms = self.clock.now_ms();
        let leave = match self.leading_term() == Some(term) {
            true => self.with_term(term, |state| state.budgets.take(rates, operations, now_ms)),
            false => None,
        };
        let found = match leave {
            Some(Ok(left)) => {
                self.metrics.left(name, left);
                return Ok(());
            }
            None => Found::superseded(),
            Some(Err(no_leave)) => self.refused(no_leave, rates, name, operation),
        };
        Err(NoAnswer::NotAsked(found))
    }

    /// What is found where there is no leave; counts it.
    fn refused(&self, no_leave: BudgetError, rates: &[Rate], name: &str, operation: &'static str) -> Found {
        self.metrics.called(operation, "over_budget");
        match no_leave {
            BudgetError::Throttled(place, wait) => left_alone(place, name, wait),
            BudgetError::Spent(place, wait) => {
                let rate = rates.iter().find(|(of, _)| *of == place);
                let per_minute = rate.map_or(0, |(_, per_minute)| *per_minute);
                let (spent, scope) = (format_args!("the budget of {name} is spent"), place.scope());
                Found::not_verified(spent, wait).because(Cause::BudgetSpent {
                    place: name.to_owned(),
                    per_minute,
                    scope,
                })
            }
        }
    }

    /// One question, for which there is leave.
    pub(super) async fn send<T>(
        &self,
        term: u64,
        (place, name): (BudgetKey, &str),
        operation: &'static str,
        call: BoxFuture<'_, Result<T, Trouble>>,
    ) -> Result<T, NoAnswer> {
        let now_ms = self.clock.now_ms();
        // Much may have happened while the question before was on its way.
        let closed = match self.leading_term() == Some(term) {
            true => self.with_term(term, |state| state.budgets.throttled_for(place, now_ms)),
            false => None,
        };
        match closed {
            None => return Err(NoAnswer::NotAsked(Found::superseded())),
            Some(Some(wait)) => {
                return Err(NoAnswer::NotAsked(left_alone(place, name, wait)));
            }
            Some(None) => {}
        }
        let trouble = match call.await {
            Ok(answer) => {
                self.metrics.called(operation, "ok");
                return Ok(answer);
            }
            Err(trouble) => trouble,
        };
        self.metrics.called(operation, trouble.outcome());
        tracing::warn!(operation, place = name, %trouble, "Azure gave no answer about a device");
        let now_ms = self.clock.now_ms();
        if let Trouble::Throttled { retry_after, .. } = &trouble {
            let closed = self.with_term(term, |state| state.budgets.back_off(place, *retry_after, now_ms));
            return Err(NoAnswer::Trouble(Found::not_verified(&trouble, closed.unwrap_or_default())));
        }
        let found = Found::not_verified(&trouble, REMEMBER_TROUBLE);
        Err(match trouble {
            // A hub's credential may be left out: then nothing is asked of its registry.
            Trouble::NoAccess(_) if place.scope().is_some() => {
                NoAnswer::NoAccess(found.because(Cause::NoAccess))
            }
            Trouble::NoAccess(_) => NoAnswer::NoAccess(found),
            Trouble::Nonsense(_) => NoAnswer::Trouble(found.because(Cause::Nonsense)),
            _ => NoAnswer::Trouble(found),
        })
    }
}

/// What is found where a place has asked to be left alone for so long yet.
fn left_alone(place: BudgetKey, name: &str, wait: Duration) -> Found {
    Found::not_verified(format_args!("{name} asked to be left alone"), wait)
        .because(Cause::LeftAlone { scope: place.scope() })
}

/// The budgets that a question of DPS takes leave from: what is asked for the sake of lookups is within their share too.
struct DpsRates {
    rates: [Rate; 2],
    count: usize,
}

impl DpsRates {
    fn of(quotas: &Quotas, why: Why, scope: &Scope) -> Self {
        let all = (BudgetKey::Scope(scope.no), quotas.scope_rate(scope));
        let share = (BudgetKey::ReadThrough(scope.no), quotas.read_through_rate(scope));
        Self { rates: [all, share], count: if why == Why::ReadThrough { 2 } else { 1 } }
    }

    fn as_slice(&self) -> &[Rate] {
        &self.rates[..self.count]
    }
}
