//! The invariants that hold during moves. Their checks cause no report and no sweep, except for the app's calls.

use berth_proto::v1::{self, MemberOutcome, MigrationPhase};

use super::case::DEVICES;
use super::checks::Invariant;
use super::ending::ROUNDS_MAX;
use super::world::{Device, Fleet, Presence};

impl Fleet {
    /// Waits until the lookups of members and stragglers are right.
    pub async fn check_moves(&mut self) {
        if !self.hubs_down.is_empty() {
            return;
        }
        for device in self.devices {
            let mut rounds = 0;
            while let Some(problem) = self.trailing_lookup(device).await {
                if rounds == ROUNDS_MAX {
                    return self.violate(Invariant::LookupsFollowMoves, problem);
                }
                rounds += 1;
                self.pass(120).await;
            }
        }
        self.check_outcomes().await;
    }

    async fn trailing_lookup(&self, device: Device) -> Option<String> {
        let mapping = self.stored(device).await?;
        if mapping.hub == device.hub? || self.is_exempt(Invariant::LookupsFollowMoves, device).await {
            return None;
        }
        self.wrong_lookup(device).await
    }

    /// Calls a device that is registering, and reports it if its hub lacks it.
    pub async fn check_report(&mut self, device: Device) {
        self.bed.rest().await;
        let Some(before) = self.stored(device).await else { return };
        if self.identity(device.id, &before.hub).is_some() || before.status() != v1::MappingStatus::Assigned {
            return;
        }
        self.log(format!("an app calls {} during its registration", device.id));
        if self.assignment(device).is_some_and(|record| record.status == "assigning") {
            self.check_live_answer(device).await;
        }
        self.call(device).await;
        if self.stored_status(device).await == v1::MappingStatus::Unassigned {
            self.violate(Invariant::ReportsRetireNothing, format!("a call has retired {}", device.id));
        }
    }

    /// Checks the migrations that have ended since a device last registered.
    pub async fn check_outcomes(&mut self) {
        for migration in self.migrations().await {
            let has_ended = matches!(
                migration.phase(),
                MigrationPhase::Completed | MigrationPhase::RolledBack | MigrationPhase::Cancelled
            );
            if !has_ended || !self.judged.insert(migration.name.clone()) {
                continue;
            }
            for member in self.members_of(&migration).await {
                let expected = match member.outcome() {
                    MemberOutcome::Settled => &member.to,
                    MemberOutcome::RolledBack => &member.from,
                    _ => continue,
                };
                let Some(device) = self.devices.into_iter().find(|device| device.id == member.device_id)
                else {
                    continue;
                };
                if let Some(hub) = device.hub
                    && hub != expected
                    && !self.astray_in.contains(&(migration.name.clone(), device.id))
                    && !self.is_exempt(Invariant::OutcomesAreTrue, device).await
                {
                    self.violate(
                        Invariant::OutcomesAreTrue,
                        format!("{} is {:?}, but at {hub}", device.id, member.outcome()),
                    );
                }
            }
        }
    }

    /// Returns true if a migration has sent the device with this mapping to `hub`.
    pub async fn is_sent_to(&self, mapping: Option<v1::Mapping>, hub: &str) -> bool {
        let Some(mapping) = mapping else { return false };
        if let Some(active) = mapping.r#move {
            return hub == active.to || (active.returning && hub == active.from);
        }
        for migration in self.migrations().await.iter().rev() {
            if let Some(member) =
                self.members_of(migration).await.iter().find(|member| member.device_id == mapping.device_id)
            {
                return member.outcome() == MemberOutcome::Straggler && member.to == hub;
            }
        }
        false
    }

    pub async fn members_of(&self, migration: &v1::Migration) -> Vec<v1::MigrationMember> {
        let request = v1::ListMembersRequest { parent: migration.name.clone(), ..Default::default() };
        self.bed.client.members(request).next().await.ok().flatten().unwrap_or_default().members
    }

    /// All hubs must be up.
    pub async fn check_calls(&mut self) {
        for device in self.devices {
            if self.is_exempt(Invariant::CallsSucceed, device).await
                || self.presence(device).await != Presence::Enabled
            {
                continue;
            }
            if !self.call_within(device, berth_client::Call::default()).await {
                self.violate(Invariant::CallsSucceed, format!("a call of {} has failed", device.id));
            }
        }
    }

    /// Counts the hub calls that can be nudges. The emulator does not record their devices.
    pub fn count_nudges(&self) -> u64 {
        let is_nudge =
            |operation: &str| matches!(operation, "hub.method" | "hub.identity.put" | "hub.twin.patch");
        self.bed
            .azure
            .calls()
            .into_iter()
            .filter(|((operation, _), _)| is_nudge(operation))
            .map(|(_, count)| count)
            .sum()
    }

    /// Lets the members register whose moves have started.
    pub async fn follow_nudges(&mut self) {
        for index in 0..DEVICES {
            let active = self.stored(self.devices[index]).await.and_then(|mapping| mapping.r#move);
            if active.is_some_and(|active| active.phase() != v1::MemberPhase::Staged) {
                self.register(index).await;
            }
        }
    }
}
