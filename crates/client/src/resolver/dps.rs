//! The provisioning service itself, asked by this client while no node can be reached.
//!
//! It allows 1,000 operations a minute, which devices need to register. So the cluster grants a few of its own share in
//! advance, for a while, and nothing is asked beyond them.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use berth_azure::Missing;
use berth_azure::dps::{self, RegistrationStatus};
use berth_azure::id::RegistrationId;
use berth_core::{HubEndpoint, HubName};
use berth_proto::v1;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::answer::{self, Resolved, Source};
use super::known::LastKnown;
use super::options::ResolverError;
use crate::call::Client;
use crate::error::Error;

/// Most provisioning services of one resolver.
const ACCESSES_MAX: usize = 8;
/// Operations that are kept in reserve. Other clients need some, too.
const OPERATIONS: u32 = 20;
/// When more are asked for at the earliest: what is there belongs to all clients.
const AGAIN: Duration = Duration::from_secs(3);
/// How long an answer is told again, so that callers who need one device use up one operation.
const REMEMBERED: Duration = Duration::from_secs(60);
/// Longest time that a grant is taken to last, whatever is told.
const GRANT_LASTS_MAX: Duration = Duration::from_secs(3_600);
/// Time for one question.
const QUESTION: Duration = Duration::from_secs(5);
/// By how much DPS's word has to be newer than the cluster's to count for more: their clocks differ.
const NEWER_BY: Duration = Duration::from_secs(60);

/// A provisioning service that may be asked while the cluster is away.
#[derive(Debug, Clone)]
pub struct DpsAccess {
    /// Name of its scope in the directory, of whose budget the cluster grants operations.
    pub scope: String,
    /// How it is spoken to.
    pub service: dps::Service,
}

/// The provisioning services, what may be asked of them, and what they said lately.
#[derive(Debug)]
pub(super) struct Dps {
    places: Vec<Granted>,
    /// One question at a time: who comes later may be answered by the one before.
    asking: tokio::sync::Mutex<()>,
    /// No more than there were operations granted.
    answers: Mutex<HashMap<String, (Instant, Option<Resolved>)>>,
}

#[derive(Debug)]
struct Granted {
    access: DpsAccess,
    leave: Mutex<Leave>,
}

/// What may be asked of one provisioning service.
#[derive(Debug)]
struct Leave {
    /// Grants by their end; none is empty.
    grants: VecDeque<Grant>,
    /// When to ask for more.
    renew_at: Instant,
}

#[derive(Debug, Clone, Copy)]
struct Grant {
    operations: u32,
    until: Instant,
    /// From then on it is no reserve any more.
    renew_at: Instant,
}

impl Dps {
    pub(super) fn new(accesses: &[DpsAccess]) -> Result<Self, ResolverError> {
        if accesses.len() > ACCESSES_MAX {
            let problem = format!("names {}; at most {ACCESSES_MAX} are allowed", accesses.len());
            return Err(ResolverError::Option { name: "dps", problem });
        }
        let granted = |access: &DpsAccess| {
            let leave = Leave { grants: VecDeque::new(), renew_at: Instant::now() };
            Granted { access: access.clone(), leave: Mutex::new(leave) }
        };
        let places = accesses.iter().map(granted).collect();
        Ok(Self { places, asking: tokio::sync::Mutex::default(), answers: Mutex::default() })
    }

    /// Has the cluster grant operations where there are fewer than there may be, or those there are end soon.
    pub(super) async fn renew(&self, client: &Client) {
        for place in &self.places {
            let operations = place.lacking();
            if operations == 0 {
                continue;
            }
            let scope = place.access.scope.clone();
            let granted = client.grant_operations(v1::GrantOperationsRequest { scope, operations }).await;
            if let Err(error) = &granted {
                tracing::debug!(scope = place.access.scope, %error, "no operations were granted");
            }
            place.renewed(granted.ok().as_ref());
        }
    }

    /// Operations that may be used now.
    pub(super) fn operations_left(&self) -> u64 {
        let now = Instant::now();
        self.places.iter().map(|place| u64::from(place.leave.lock().count(|grant| grant.until > now))).sum()
    }

    /// The hub that a provisioning service has this very device on. Nothing where none has it, or none may be asked.
    pub(super) async fn find(&self, device_id: &str, known: &LastKnown, end: Instant) -> Option<Resolved> {
        let id = RegistrationId::new(device_id).ok()?;
        if self.places.is_empty() {
            return None;
        }
        if let Some(told) = self.told(device_id) {
            return told;
        }
        let _alone = tokio::time::timeout_at(end, self.asking.lock()).await.ok()?;
        if let Some(told) = self.told(device_id) {
            return told;
        }
        let mut was_asked = false;
        let mut found = None;
        for place in &self.places {
            let left = end.saturating_duration_since(Instant::now()).min(QUESTION);
            if left.is_zero() || !place.take() {
                continue;
            }
            match place.access.service.within(left).attempts(1).registration(&id).await {
                Ok(state) => {
                    was_asked = true;
                    found = read(device_id, &state, known);
                }
                Err(error) if error.is_missing(Missing::Registration) => was_asked = true,
                Err(error) => {
                    tracing::debug!(scope = place.access.scope, %error, "the provisioning service gave no answer");
                }
            }
            if found.is_some() {
                break;
            }
        }
        if was_asked {
            let now = Instant::now();
            let mut answers = self.answers.lock();
            answers.retain(|_, (at, _)| now < *at + REMEMBERED);
            answers.insert(device_id.to_owned(), (now, found.clone()));
        }
        found
    }

    /// What was found lately; nothing where nobody was asked.
    fn told(&self, device_id: &str) -> Option<Option<Resolved>> {
        let answers = self.answers.lock();
        let (at, found) = answers.get(device_id)?;
        let age = at.elapsed();
        (age < REMEMBERED).then(|| found.clone().map(|found| Resolved { age, ..found }))
    }

    /// A hub has said that this is wrong. The provisioning service is not asked again at once: it would say the same, and each
    /// question is one of the few that were granted.
    pub(super) fn disprove(&self, wrong: &Resolved) {
        if let Some((_, found)) = self.answers.lock().get_mut(&wrong.device_id)
            && found.as_ref().is_some_and(|found| found.hub == wrong.hub)
        {
            *found = None;
        }
    }
}

impl Granted {
    /// How many operations to ask for now.
    fn lacking(&self) -> u32 {
        let (leave, now) = (self.leave.lock(), Instant::now());
        if leave.renew_at > now {
            return 0;
        }
        OPERATIONS.saturating_sub(leave.count(|grant| grant.renew_at > now))
    }

    fn renewed(&self, granted: Option<&v1::GrantOperationsResponse>) {
        let (mut leave, now) = (self.leave.lock(), Instant::now());
        let again = granted.and_then(|granted| granted.retry_after).map(answer::duration);
        let again = again.unwrap_or_default().clamp(AGAIN, REMEMBERED);
        leave.renew_at = now + again.mul_f64(rand::random_range(1.0..2.0));
        let Some(granted) = granted.filter(|granted| granted.operations > 0) else { return };
        let lasts = granted.expires_after.map(answer::duration).unwrap_or_default().min(GRANT_LASTS_MAX);
        let operations = granted.operations.min(OPERATIONS);
        leave.grants.retain(|grant| grant.until > now);
        leave.grants.push_back(Grant { operations, until: now + lasts, renew_at: now + lasts / 2 });
    }

    /// Takes leave for one question, of the grant that ends first.
    fn take(&self) -> bool {
        let (mut leave, now) = (self.leave.lock(), Instant::now());
        leave.grants.retain(|grant| grant.until > now);
        let Some(first) = leave.grants.front_mut() else { return false };
        first.operations -= 1;
        if first.operations == 0 {
            leave.grants.pop_front();
        }
        true
    }
}

impl Leave {
    fn count(&self, counts: impl Fn(&Grant) -> bool) -> u32 {
        self.grants.iter().filter(|grant| counts(grant)).map(|grant| grant.operations).sum()
    }
}

/// The answer, where it is about this very device and not older than what the cluster said last.
fn read(device_id: &str, state: &dps::RegistrationState, known: &LastKnown) -> Option<Resolved> {
    let is_it = state.status == RegistrationStatus::Assigned
        && state.device_id.as_ref().is_some_and(|id| id.as_str() == device_id);
    let assigned = HubName::parse(state.assigned_hub.as_ref().filter(|_| is_it)?.as_str()).ok()?;
    // DPS may report the device host, which back ends cannot call. Prefer the name that the cluster uses.
    let last_said = known.last_said(device_id);
    let hub = (last_said.iter().filter_map(|(_, hub)| hub.clone()).chain(known.hubs()))
        .find(|hub| HubName::parse(hub).is_ok_and(|hub| hub.same_hub(&assigned)))
        .unwrap_or_else(|| assigned.with_endpoint(HubEndpoint::Classic).to_string());
    if let Some((said_before, Some(last_hub))) = last_said
        && last_hub != hub
    {
        // DPS names a device's old hub until it registers again.
        let changed = state.last_updated_date_time_utc.and_then(berth_azure::Timestamp::since_unix)?;
        let now = std::time::SystemTime::now().duration_since(std::time::SystemTime::UNIX_EPOCH).ok()?;
        let changed_before = now.saturating_sub(changed);
        if changed_before + NEWER_BY > said_before {
            return None;
        }
    }
    Some(Resolved {
        device_id: device_id.to_owned(),
        hub,
        stamp: String::new(),
        hub_state: v1::AcceptState::Unspecified,
        epoch: 0,
        revision: 0,
        moving: None,
        source: Source::Dps,
        age: Duration::ZERO,
    })
}

impl Client {
    /// Has the leader grant operations of a provisioning service to this client, out of the cluster's own share, for when
    /// no node can be reached. Grants are not given back, and expire.
    ///
    /// # Errors
    /// [`Error::Refused`] with NOT_FOUND where there is no such scope; see [`Error`] for the rest.
    pub async fn grant_operations(
        &self,
        request: v1::GrantOperationsRequest,
    ) -> Result<v1::GrantOperationsResponse, Error> {
        use v1::reconcile_service_client::ReconcileServiceClient;

        let call = |channel, request| async move {
            ReconcileServiceClient::new(channel).grant_operations(request).await
        };
        self.of_leader(request, call).await
    }
}
