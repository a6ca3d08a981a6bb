//! The steps of a revocation in DPS. They never change a group or the enrollment of another device.

use std::time::Duration;

use berth_core::reconcile::{CLOCK_SKEW_MARGIN_MS, DPS_LAG_MS, ObservedRegistration};
use berth_core::{HubName, HubNo, RegistrationId, Scope};
use berth_io::Secret;
use berth_io::az;
use berth_proto::v1::revoked_place::Place;
use berth_proto::v1::{RevocationState, RevokedPlace};

use super::{Revocation, needs_operator, place};
use crate::azure::api::EnrollmentRecord;
use crate::azure::gate::Priority;
use crate::azure::revocation::{WRITE_ATTEMPTS, blocking_enrollment};
use crate::ids::scan::ScanFreshness;
use crate::node::directory::served_scope;
use crate::outcome::{QueryError, QueryResult};

/// DPS assigns a device within seconds, unless a hub throttles it.
const ASSIGNMENT_POLLS_MAX: usize = 10;
const POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct DpsResult {
    pub(super) place: RevokedPlace,
    /// The symmetric keys of the device's enrollment. Its identities have the same.
    pub(super) keys: Vec<Secret>,
    /// The device is in a scope that Berth reads.
    pub(super) is_known: bool,
    /// Set once DPS has answered under this ID.
    address: Option<(Scope, RegistrationId)>,
    /// The Unix time in milliseconds at which the revocation began.
    began_ms: u64,
}

impl Revocation<'_> {
    pub(super) async fn close_dps(&self) -> DpsResult {
        let mut result = DpsResult { began_ms: self.leader.term.clock.now_ms(), ..DpsResult::default() };
        let scope = match self.find_scope().await {
            Ok(Some(scope)) => scope,
            unknown => {
                let (state, detail) = match unknown {
                    Err(error) => {
                        (RevocationState::Unknown, format!("the device has no scope, and {}", error.problem))
                    }
                    _ if self.mapping.scope.is_some() => (
                        RevocationState::Open,
                        "its scope has no DPS host; disable its enrollment yourself, or set --service-host with \
                         `berth scope update` and repeat the command"
                            .to_owned(),
                    ),
                    _ => (RevocationState::Closed, "the device has no scope that Berth reads".to_owned()),
                };
                return DpsResult { place: place(Place::Scope(String::new()), state, detail), ..result };
            }
        };
        result.is_known = true;
        let name = Place::Scope(scope.name.to_string());
        let id = self.leader.ids.known_registration(scope.no, self.device, Some(self.mapping));
        // Until DPS answers, the device may be a member of a group, and then has no enrollment to disable.
        let mut command = id.map(|id| {
            let disable = az::disable_enrollment(&scope.service_host, id.as_str());
            format!("{disable} || {}", az::block_registration(&scope.service_host, id.as_str()))
        });
        result.place = match self.disable(&scope, &mut result, &mut command).await {
            Ok((state, detail)) => place(name, state, detail),
            Err(error) => RevokedPlace {
                command: command.filter(|_| needs_operator(&error)).unwrap_or_default(),
                ..place(name, RevocationState::Open, error.problem)
            },
        };
        result
    }

    /// An imported device has no scope until a sweep finds it, and would otherwise register again at another hub.
    async fn find_scope(&self) -> QueryResult<Option<Scope>> {
        let snapshot = self.leader.term.directory.newest();
        if self.mapping.scope.is_some() {
            return Ok(served_scope(&snapshot, self.mapping).ok().cloned());
        }
        let topology = snapshot.topology();
        let Some(hub) = self.mapping.hub else { return Ok(None) };
        for scope in topology.scopes().filter(|scope| scope.has_dps() && scope.linked_hubs.contains(&hub)) {
            let guess = self.device.as_registration();
            let (_, state) = self
                .leader
                .ids
                .read_registration(scope, self.device, guess.as_ref(), Priority::Urgent)
                .await?;
            let assigned = state.assigned_hub(topology, self.device);
            if assigned.is_some_and(|assigned| scope.linked_hubs.contains(&assigned)) {
                return Ok(Some(scope.clone()));
            }
        }
        Ok(None)
    }

    /// Keeps `command` at the `az` command that would do the next write.
    async fn disable(
        &self,
        scope: &Scope,
        result: &mut DpsResult,
        command: &mut Option<String>,
    ) -> QueryResult<(RevocationState, String)> {
        let azure = &self.leader.term.azure;
        for _ in 0..WRITE_ATTEMPTS {
            let (id, record) = self.find_enrollment(scope).await?;
            result.address = Some((scope.clone(), id.clone()));
            let (enrollment, detail) = match record {
                Some(mut record) => {
                    *command = Some(az::disable_enrollment(&scope.service_host, id.as_str()));
                    let keys_read = azure.add_keys(scope, &mut record, Priority::Urgent).await;
                    let body =
                        record.body.ok_or_else(|| QueryError::permanent("DPS returned no enrollment"))?;
                    let keys = body
                        .attestation
                        .symmetric_key
                        .iter()
                        .flat_map(|keys| [&keys.primary, &keys.secondary]);
                    result.keys = keys.flatten().cloned().collect();
                    if record.state == ObservedRegistration::Disabled {
                        return Ok((
                            RevocationState::Closed,
                            format!("the enrollment `{id}` is already disabled"),
                        ));
                    }
                    keys_read?;
                    (*body, self.disabled(&format!("the enrollment `{id}`")))
                }
                None => {
                    *command = Some(az::block_registration(&scope.service_host, id.as_str()));
                    let detail = self.disabled(&format!(
                        "`{id}` with an enrollment of its own, which overrides any group"
                    ));
                    (blocking_enrollment(&id, self.device)?, detail)
                }
            };
            if self.is_dry_run || azure.disable_enrollment(scope, enrollment).await? {
                return Ok((RevocationState::Disabled, detail));
            }
        }
        Err(QueryError::temporary("the enrollment keeps changing"))
    }

    /// Returns the device's registration ID, and its individual enrollment if it has one.
    async fn find_enrollment(
        &self,
        scope: &Scope,
    ) -> QueryResult<(RegistrationId, Option<EnrollmentRecord>)> {
        let (ids, term) = (&self.leader.ids, &self.leader.term);
        let mut id = ids.known_registration(scope.no, self.device, Some(self.mapping));
        for is_scanned in [false, true] {
            if is_scanned {
                id = ids.find_registration(scope, self.device, ScanFreshness::Recent).await?;
            }
            let Some(id) = id.clone() else { continue };
            match term.azure.enrollment(scope, &id, Priority::Urgent).await? {
                Some(record) if record.belongs_to(self.device) => return Ok((id, Some(record))),
                Some(_) => continue,
                None => {}
            }
            let is_own = match term.azure.registration_record(scope, &id, Priority::Urgent).await? {
                Some(record) => record.belongs_to(self.device),
                // An evacuation deletes records. A device that no enrollment names can register only through a group,
                // and so under its device ID.
                None => {
                    !self.mapping.registration_is_guess() || (is_scanned && term.enrolled(scope.no).is_some())
                }
            };
            if is_own {
                return Ok((id, None));
            }
        }
        Err(QueryError::temporary(
            "DPS does not confirm the device's registration ID; set it with `berth device assign ID --registration-id ID`",
        ))
    }

    /// Returns the hub that DPS names after its last assignment. The flag is true if that may have overlapped the revocation.
    pub(super) async fn settled_hub(&self, result: &mut DpsResult) -> Option<(HubNo, bool)> {
        let (scope, id) = result.address.as_ref()?;
        let has_written = result.place.state() == RevocationState::Disabled && !self.is_dry_run;
        match self.await_assignment(scope, id, has_written).await {
            Ok(assigned) => {
                let (name, updated_ms) = assigned?;
                let hub = self.leader.term.directory.newest().topology().resolve_hub(&name).map(|hub| hub.no);
                if hub.is_none() {
                    result.place.set_state(RevocationState::Open);
                    result.place.detail +=
                        &format!(", but DPS has assigned the device to {name}, which is not in the topology");
                    result.place.command = az::disable_identity(name.as_str(), self.device.as_str());
                }
                Some((hub?, updated_ms.saturating_add(CLOCK_SKEW_MARGIN_MS) >= result.began_ms))
            }
            Err(error) => {
                if result.place.state() != RevocationState::Open {
                    result.place.set_state(RevocationState::Open);
                    result.place.detail +=
                        &format!(", but cannot confirm the device's hub: {}", error.problem);
                }
                None
            }
        }
    }

    /// Returns the hub of the registration record, and the Unix time of its last assignment in milliseconds.
    async fn await_assignment(
        &self,
        scope: &Scope,
        id: &RegistrationId,
        has_written: bool,
    ) -> QueryResult<Option<(HubName, u64)>> {
        let azure = &self.leader.term.azure;
        if has_written {
            azure.sleep(Duration::from_millis(DPS_LAG_MS)).await?;
        }
        for _ in 0..ASSIGNMENT_POLLS_MAX {
            let Some(record) = azure.registration_record(scope, id, Priority::Urgent).await? else {
                return Ok(None);
            };
            let updated_ms = match record.state {
                ObservedRegistration::Assigning => {
                    azure.sleep(POLL_INTERVAL).await?;
                    continue;
                }
                ObservedRegistration::Assigned { updated: Some(at), .. } => at.0,
                // A refused registration can follow a successful one, and hide its time.
                _ => u64::MAX,
            };
            return Ok(record.recorded_hub().map(|hub| (hub, updated_ms)));
        }
        Err(QueryError::temporary("DPS is still assigning it"))
    }
}
