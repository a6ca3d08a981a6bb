//! Every case in which an invariant does not apply to a device, each with its reason.

use berth_client::v1::{self, MappingStatus};
use berth_emulator::Clock as _;

use super::case::Trait;
use super::checks::Invariant;
use super::world::{Device, Fleet, Presence};

#[derive(Debug, Clone, Copy)]
enum Exemption {
    /// The drift list has the device, so an operator knows of it.
    Listed,
    /// An ended migration counts the device as unreachable.
    CountedStraggler,
    /// An open migration counts the device as unreachable.
    CountedMember,
    /// Only a report or a sweep can find the device. It or its mapping has changed without a migration, or the operator
    /// has forgotten the migration that left it as a straggler. This ends once its lookup is right.
    Astray,
    /// The mapping is retired. Berth does not poll such a device, so its return needs a lookup, an event or a sweep.
    Retired,
    /// The mapping has another scope than the device. Only an operator can say that it is the same device.
    Misfiled,
    /// The same, and the drift list asks the operator to decide.
    AwaitsAdoption,
    /// The device has changed to a scope that has since lost its record or that record's identity, as after a factory test.
    UnrecordedScope,
    /// DPS names no hub and several have an identity, so Berth cannot know which one is in use.
    Ambiguous,
    /// An operator has chosen the hub, so Berth expects the device there.
    Expected,
    /// The directory lacks the device, so a lookup that reads through returns what DPS says.
    Unmapped,
    /// The mapping is disabled. Berth does not redirect such a device, because DPS could enable it.
    Held,
    /// The operator has accepted the loss of twins, or has evacuated a hub or pointed a group despite a warning.
    TwinGivenUp,
    /// The reset policy drops the twin at every registration, with or without Berth.
    ResetsTwin,
    /// `berth status` warns that the device's group excludes hubs of its devices.
    ListedGroup,
    /// The directory has no hub for a device without an identity, or its hub is closed and the hook chooses another.
    FreeChoice,
    /// The case restarts no device while the migrations end, or its policy forbids moves.
    Immobile,
    /// A migration does not overwrite an enrollment that names neither of its hubs.
    AtThirdHub,
    /// The device's hub or its mapped hub is marked offline, so the device may be there.
    AtOfflineHub,
    /// The device's hub is marked offline, and no evacuation has left it, so a proof does not need it.
    AtExemptHub,
    /// The device had no identity a minute ago, so a proof can still be cached, or DPS can lag behind its return.
    JustReturned,
    /// A check can fail, and the device is retired or had no identity ten minutes ago.
    ReturnedUnchecked,
    /// The mapping or its identity is disabled. A hub answers "not found" for that too.
    MappedAsDisabled,
    /// A hub is down, DPS may fail, or the budgets are spent.
    Troubled,
    /// The device is a member, its lookups have switched ahead of it, or its mapping is `ENROLLING`.
    Awaited,
    /// An operator has just chosen the hub of a device without a registration.
    JustAssigned,
    /// DPS names another hub than the mapping, and the drift list has the device.
    Disputed,
    /// The mapping has no scope and the device's last registration has failed, so only an old record names a hub.
    OnlyOldRecord,
    /// An import only guesses the scope, and the device's record there was deleted.
    GuessedScope,
    /// The device has no DPS, and its hub does not show its connection yet. No reading shows that it has moved there.
    UnshownMove,
    /// The operator has revoked the device, and DPS still refuses it. An identity that someone enables reinstates nothing.
    StillRevoked,
}

fn exemptions(invariant: Invariant) -> &'static [Exemption] {
    use Exemption as E;
    match invariant {
        Invariant::LookupsAreRight => &[E::Listed, E::CountedStraggler],
        Invariant::LookupsFollowMoves => {
            &[E::Astray, E::Retired, E::CountedMember, E::CountedStraggler, E::StillRevoked]
        }
        Invariant::OutcomesAreTrue => &[E::Astray, E::CountedStraggler],
        Invariant::CallsSucceed => &[E::Listed, E::CountedMember, E::CountedStraggler],
        Invariant::LiveDevicesAreNotDenied => {
            &[E::AtExemptHub, E::JustReturned, E::ReturnedUnchecked, E::MappedAsDisabled]
        }
        Invariant::FinalAnswersArePrompt => {
            &[E::Troubled, E::Awaited, E::JustAssigned, E::AtOfflineHub, E::Disputed]
        }
        Invariant::ResolutionsWork => &[E::OnlyOldRecord, E::UnshownMove],
        Invariant::SecondIdentitiesAreSpare => &[E::UnshownMove],
        Invariant::RetiredDevicesHaveNoHub => &[E::Astray, E::Expected, E::Unmapped],
        Invariant::OldRecordsTakeNothing => &[E::Astray, E::GuessedScope],
        Invariant::RevocationsShow => &[E::Ambiguous, E::AwaitsAdoption],
        Invariant::DisablingsShow => &[E::Troubled, E::Misfiled, E::Ambiguous, E::AtOfflineHub],
        Invariant::TwinsSurvive => &[E::TwinGivenUp, E::ResetsTwin],
        Invariant::MigrationsEnd => &[E::Immobile, E::Misfiled, E::AtThirdHub],
        Invariant::RestartsAreAnnounced => &[E::Listed, E::ListedGroup, E::FreeChoice, E::UnrecordedScope],
        Invariant::LostHubIsLeft => &[E::Immobile, E::Held, E::Misfiled],
        Invariant::ReportsRetireNothing
        | Invariant::MovesKeepRevocations
        | Invariant::MarkersAreReleased
        | Invariant::CopiesMoveNothing
        | Invariant::ResetsAreAccepted
        | Invariant::WritesArrive
        | Invariant::TwinsComeHome
        | Invariant::RevocationsHold
        | Invariant::LockoutsHold
        | Invariant::OnlyClosedDevicesAreOut
        | Invariant::NothingRemains
        | Invariant::NothingFails => &[],
    }
}

impl Fleet {
    pub async fn is_exempt(&self, invariant: Invariant, device: Device) -> bool {
        for exemption in exemptions(invariant) {
            if self.applies(*exemption, device).await {
                return true;
            }
        }
        false
    }

    async fn applies(&self, exemption: Exemption, device: Device) -> bool {
        let snapshot = self.bed.node.directory().newest();
        let topology = snapshot.topology();
        let mapping = snapshot.device(&device.id.parse().unwrap()).unwrap();
        let mapped_hub = mapping.as_ref().and_then(|mapping| topology.hub(mapping.hub?));
        let has_returned_within =
            |seconds| self.bed.clock.now().since(device.returned_at).as_secs() < seconds;
        match exemption {
            Exemption::AtOfflineHub => {
                let own_hub = topology.hubs().find(|hub| device.hub == Some(hub.name.as_str()));
                own_hub.into_iter().chain(mapped_hub).any(|hub| topology.is_offline(hub))
            }
            Exemption::AtExemptHub => topology.hubs().any(|hub| {
                let is_evacuated =
                    snapshot.migrations().iter().any(|other| other.spec.evacuates(topology, hub));
                device.hub == Some(hub.name.as_str()) && topology.is_offline(hub) && !is_evacuated
            }),
            Exemption::JustReturned => has_returned_within(65),
            Exemption::ReturnedUnchecked => {
                self.is_troubled()
                    && (has_returned_within(600) || mapping.is_some_and(|mapping| mapping.is_retired()))
            }
            Exemption::MappedAsDisabled => {
                mapped_hub.is_some_and(|hub| self.identity(device.id, hub.name.as_str()) == Some(false))
                    || self.stored_status(device).await == MappingStatus::Disabled
            }
            Exemption::Disputed => {
                let recorded = self.assignment(device).and_then(|record| record.hub);
                let differs =
                    recorded.zip(mapped_hub).is_some_and(|(recorded, hub)| recorded != hub.name.as_str());
                differs && self.is_listed(device).await
            }
            Exemption::OnlyOldRecord => {
                mapping.is_some_and(|mapping| mapping.scope.is_none())
                    && self.has(Trait::Tested)
                    && self.assignment(device).is_some_and(|record| record.status == "failed")
            }
            Exemption::GuessedScope => device.was_imported && device.has_lost_record,
            Exemption::UnshownMove => self.has_unshown_move(device),
            Exemption::StillRevoked => self.is_still_revoked(device).await,
            Exemption::JustAssigned => mapping.is_some_and(|mapping| {
                let age_ms = (self.bed.clock.now().micros() / 1_000).saturating_sub(mapping.evidence.at.0);
                mapping.evidence.source == berth_core::EvidenceSource::Operator
                    && age_ms < 120_000
                    && self.assignment(device).is_none()
            }),
            Exemption::Troubled => self.is_troubled(),
            Exemption::Awaited => {
                mapping.is_some_and(|mapping| mapping.member.is_some() || mapping.is_switched())
                    || self.stored_status(device).await == MappingStatus::Enrolling
            }
            Exemption::Listed => self.is_listed(device).await,
            Exemption::CountedStraggler => self.is_counted(device).await,
            Exemption::CountedMember => {
                mapping.is_some_and(|mapping| snapshot.migrations().is_unreachable(&mapping))
            }
            Exemption::Astray => device.is_astray,
            Exemption::Retired => mapping.is_some_and(|mapping| mapping.is_retired()),
            Exemption::Misfiled => self.is_misfiled(device).await,
            Exemption::AwaitsAdoption => self.is_misfiled(device).await && self.is_listed(device).await,
            Exemption::UnrecordedScope => {
                let lacks_identity = |hub: String| self.identity(device.id, &hub).is_none();
                self.is_misfiled(device).await
                    && self.assignment(device).is_none_or(|record| record.hub.is_some_and(lacks_identity))
            }
            Exemption::Ambiguous => {
                let is_assigned = self.assignment(device).is_some_and(|record| record.status == "assigned");
                !is_assigned && self.count_identities(device.id) > 1
            }
            Exemption::Expected => {
                mapping.is_some_and(|mapping| mapping.evidence.source == berth_core::EvidenceSource::Operator)
            }
            Exemption::Unmapped => mapping.is_none(),
            Exemption::Held => self.stored_status(device).await == MappingStatus::Disabled,
            Exemption::TwinGivenUp => device.may_lose_twin,
            Exemption::ResetsTwin => self.has(Trait::Resets),
            Exemption::ListedGroup => device.is_in_group && self.is_group_listed().await,
            Exemption::FreeChoice => {
                let is_free =
                    mapped_hub.is_none_or(|hub| device.is_in_group && !topology.accepts_new_devices(hub));
                is_free && self.presence(device).await == Presence::Missing
            }
            Exemption::Immobile => self.has(Trait::Sleeps) || self.has(Trait::NeverMoves),
            Exemption::AtThirdHub => {
                let active = self.stored(device).await.and_then(|mapping| mapping.r#move);
                device.hub.zip(active).is_some_and(|(hub, active)| hub != active.from && hub != active.to)
            }
        }
    }

    /// Berth caches a failure for five seconds.
    fn is_troubled(&self) -> bool {
        let has_just_recovered =
            self.hubs_returned_at.values().any(|at| self.bed.clock.now().since(*at).as_secs() < 5);
        !self.hubs_down.is_empty()
            || has_just_recovered
            || self.may_dps_fail
            || self.has(Trait::SpendsBudgets)
    }

    /// Ends [`Exemption::Astray`] for each device whose mapping is right.
    pub async fn note_right_lookups(&mut self) {
        for (index, device) in self.devices.into_iter().enumerate() {
            if device.is_astray
                && self.works(device)
                && let Some(mapping) = self.stored(device).await
            {
                let is_right = device.hub == Some(&mapping.hub)
                    && mapping.status() == MappingStatus::Assigned
                    && mapping.scope == device.scope();
                if is_right {
                    self.devices[index].is_astray = false;
                    self.devices[index].chosen_hub = None;
                    let migrations = self.migrations().await;
                    self.astray_in
                        .extend(migrations.into_iter().map(|migration| (migration.name, device.id)));
                }
            }
        }
    }

    pub async fn is_still_revoked(&self, device: Device) -> bool {
        device.may_be_blocked && !self.is_enrollment_enabled(device).await
    }

    pub async fn is_listed(&self, device: Device) -> bool {
        self.drifts().await.iter().any(|drift| drift.device_id == device.id && !drift.second_identity)
    }

    pub async fn is_group_listed(&self) -> bool {
        let observed = self.bed.client.observations(v1::GetObservationsRequest::default()).await.unwrap();
        observed.findings.iter().any(|finding| finding.kind == "OF_GROUP")
    }

    pub async fn is_misfiled(&self, device: Device) -> bool {
        self.stored(device).await.is_some_and(|mapping| mapping.scope != device.scope())
    }

    async fn is_counted(&self, device: Device) -> bool {
        for migration in self.migrations().await.iter().filter(|migration| migration.unreachable > 0) {
            if self.stragglers_of(migration).await.iter().any(|id| id == device.id) {
                return true;
            }
        }
        false
    }

    pub async fn stragglers_of(&self, migration: &v1::Migration) -> Vec<String> {
        let mut members = self.members_of(migration).await;
        members.retain(|member| member.outcome() == v1::MemberOutcome::Straggler);
        members.into_iter().map(|member| member.device_id).collect()
    }
}
