//! Brings a case to its end, as an operator would, and runs the checks along the way.

use std::collections::BTreeMap;

use berth_azure::dps::ProvisioningStatus;
use berth_azure::id::RegistrationId;
use berth_client::v1::{self, MigrationPhase as Phase};

use super::case::{DEVICES, HUB_COUNT, Trait};
use super::checks::Invariant;
use super::risks;
use super::world::{Device, Fleet, Presence};
use crate::bed::HUBS;

/// The limit of each wait, in rounds of two minutes.
pub const ROUNDS_MAX: usize = 25;
/// The rounds for which the operator watches a migration before using another command.
const PATIENCE: usize = 2;
/// The registrations that a device tries after an evacuation, two minutes apart.
const RETRIES: usize = 5;

impl Fleet {
    pub async fn end(&mut self) {
        self.log("--- the steps have ended");
        self.check_lost_hubs().await;
        self.reopen().await;
        if self.has(Trait::Regrets) {
            self.roll_back_all().await;
        }
        self.wake().await;
        self.check_moves().await;
        self.sweep().await;
        self.write_all().await;
        self.wake().await;
        self.end_migrations().await;
        self.check_markers().await;
        self.check_moves().await;
        self.call_and_sweep().await;
        self.check_calls().await;
        self.check_lookups(self.has(Trait::PrefersEnforce)).await;
        self.check_twins().await;
        let has_registered = self.check_power_cut().await;

        self.call_and_sweep().await;
        self.check_lookups(false).await;
        self.check_leftovers(has_registered).await;
        self.check_writes();
        if self.has(Trait::ComesHome) {
            Box::pin(self.check_homecoming(has_registered)).await;
        }
        self.check_open_devices().await;
    }

    /// Ends the outages and reopens offline hubs. In half of the cases, it also lifts the cordons and limits.
    async fn reopen(&mut self) {
        for hub in self.hubs_down.clone() {
            self.set_outage(hub, false).await;
        }
        self.clear_faults().await;
        let client = self.bed.client.clone();
        let stays_closed = self.has(Trait::StaysClosed);
        let must_open = |state| match state {
            v1::AcceptState::Offline => true,
            v1::AcceptState::Active => false,
            _ => !stays_closed,
        };
        for stamp in client.list_stamps(v1::ListStampsRequest::default()).await.unwrap().stamps {
            if must_open(stamp.state()) {
                self.berth(&format!("stamp uncordon {}", stamp.name)).await;
            }
        }
        for hub in client.list_hubs(v1::ListHubsRequest::default()).await.unwrap().hubs {
            if must_open(hub.state()) {
                self.berth(&format!("hub uncordon {}", hub.name)).await;
            }
            if !stays_closed && hub.capacity.is_some_and(|capacity| capacity.hard.is_some()) {
                self.berth(&format!("hub update {} --hard unlimited", hub.name)).await;
            }
        }
        let _ = client.cancel_sweep(v1::CancelSweepRequest::default()).await;
        self.finish_sweep().await;
        self.pass(120).await;
    }

    async fn roll_back_all(&mut self) {
        if self.open_migrations().await.is_empty() {
            self.insist(&format!("migrate create --from {} --to {} --wave 1 --wave rest", HUBS[0], HUBS[1]))
                .await;
            self.pass(6).await;
        }
        for migration in self.open_migrations().await {
            for verb in ["stage", "start", "status"] {
                self.insist(&format!("migrate {verb} {}", migration.name)).await;
                self.pass(6).await;
            }
            for index in 0..DEVICES {
                self.register(index).await;
            }
            self.berth(&format!("migrate rollback {}", migration.name)).await;
            self.write_all().await;
        }
        self.pass(120).await;
        self.follow_nudges().await;
        self.pass(120).await;
        self.check_outcomes().await;
    }

    pub async fn sweep(&mut self) {
        self.log("a sweep runs");
        self.pass_lags();
        self.bed.client.start_sweep(v1::StartSweepRequest::default()).await.unwrap();
        self.check_sweep().await;
    }

    async fn call_and_sweep(&mut self) {
        self.pass(120).await;
        self.log("apps call all devices");
        for device in self.all_devices() {
            self.check_answer(device).await;
        }
        futures_util::future::join_all(self.devices.map(|device| self.call(device))).await;
        self.sweep().await;
    }

    /// Ends all migrations with the commands that `migrate status` prints.
    async fn end_migrations(&mut self) {
        let mut tries = BTreeMap::new();
        for _ in 0..ROUNDS_MAX {
            if self.open_migrations().await.is_empty() {
                return;
            }
            self.send_pump_along().await;
            if !self.has(Trait::Sleeps) {
                for index in 0..DEVICES {
                    self.register(index).await;
                }
            }
            self.pass(120).await;
            for migration in self.open_migrations().await {
                self.follow_advice(&migration, &mut tries).await;
            }
            self.pass(6).await;
        }
        for migration in self.open_migrations().await {
            let members =
                self.berth(&format!("migrate members {}", migration.name)).await.unwrap_or_default();
            let status = self.berth(&format!("migrate status {}", migration.name)).await.unwrap_or_default();
            self.violate(
                Invariant::MigrationsEnd,
                format!("{} has not ended\n{status}{members}", migration.name),
            );
        }
    }

    async fn open_migrations(&self) -> Vec<v1::Migration> {
        let mut migrations = self.migrations().await;
        migrations.retain(|migration| {
            !matches!(migration.phase(), Phase::Completed | Phase::RolledBack | Phase::Cancelled)
        });
        migrations
    }

    /// Runs the printed command that was tried least often in the migration's current state.
    async fn follow_advice(&mut self, migration: &v1::Migration, tries: &mut BTreeMap<String, usize>) {
        let output = self.berth(&format!("migrate status {}", migration.name)).await.unwrap();
        if let Some(consent) = output
            .split('`')
            .find(|part| part.starts_with("berth migrate resume") && part.contains("--accept"))
        {
            self.berth(&without_flags(consent)).await;
            return;
        }
        let mut commands = printed_commands(&output);
        if !output.contains("--stragglers") {
            // Before the first arrival, only a refused completion names that option.
            let (_, refusal) =
                self.bed.try_berth(&format!("migrate complete {} --dry-run", migration.name)).await;
            commands.splice(
                ..0,
                printed_commands(&refusal).into_iter().filter(|command| command.contains("--stragglers")),
            );
        }
        let released = migration.waves.iter().filter(|wave| wave.released).count();
        let key = |command: &str| format!("{command} in {:?} after {released} waves", migration.phase());

        if let Some(watch) = commands.iter().find(|command| command.starts_with("migrate watch")) {
            let rounds = tries.entry(key(watch)).or_default();
            *rounds += 1;
            if *rounds <= PATIENCE {
                return;
            }
        }
        if let Some(command) = commands.iter().find(|command| command.contains("--stragglers")) {
            let stragglers: usize = command.rsplit(' ').next().unwrap().parse().unwrap();
            if migration.phase() != Phase::Paused && stragglers > self.count_immobile().await {
                return;
            }
        }
        commands
            .retain(|command| !command.starts_with("migrate watch") && !command.starts_with("migrate pause"));
        let Some(command) = commands.iter().min_by_key(|command| tries.get(&key(command)).copied()) else {
            return;
        };
        *tries.entry(key(command)).or_default() += 1;
        self.accept_if_refused(command).await;
    }

    /// Counts the devices that may become stragglers. A working device that keeps restarting must not.
    async fn count_immobile(&mut self) -> usize {
        if self.has(Trait::Sleeps) || self.has(Trait::NeverMoves) {
            return DEVICES;
        }
        let mut count = 0;
        for index in 0..DEVICES {
            let is_working =
                self.register(index).await && self.presence(self.devices[index]).await == Presence::Enabled;
            count += usize::from(
                !is_working || self.is_exempt(Invariant::MigrationsEnd, self.devices[index]).await,
            );
        }
        count
    }

    /// Evacuates the only hub that is down as lost, and checks that no registration then fails because of it.
    async fn check_lost_hubs(&mut self) {
        let [lost] = Vec::from_iter(self.hubs_down.iter().copied())[..] else { return };
        if self.has(Trait::Sleeps) || self.has(Trait::NeverMoves) {
            return;
        }
        self.clear_faults().await;
        self.set_outage(lost, true).await;
        let target = HUBS[usize::from(lost == HUBS[0])];
        let line = format!("evacuate {lost} --to {target} --source-lost --overcommit --reason lost --json");
        let Some(output) = self.berth(&line).await else { return };
        let mut risks = risks::in_output(&output);
        self.pass(6).await;
        for risk in risks.iter().filter(|risk| risk["kind"] == "OPEN_MIGRATION") {
            for command in risk["text"].as_str().unwrap().split('`').filter(|part| part.starts_with("berth "))
            {
                self.berth(&without_flags(command)).await;
                self.pass(120).await;
            }
        }
        self.pass(120).await;
        let evacuation = self.migrations().await.pop().unwrap().name;
        let status = self.berth(&format!("migrate status {evacuation} --json")).await.unwrap();
        for finding in
            serde_json::from_str::<serde_json::Value>(&status).unwrap()["findings"].as_array().unwrap()
        {
            match finding["text"].as_str().unwrap().split('`').find(|part| part.starts_with("berth evacuate"))
            {
                Some(command) => drop(self.berth(&without_flags(command)).await),
                None => risks.push(finding.clone()),
            }
        }
        // The status of a rollback prints the command that points its group back.
        for migration in self.open_migrations().await {
            if migration.phase() == Phase::RollingBack && self.group_hub == Some(lost) {
                self.berth(&format!("migrate status {}", migration.name)).await;
            }
        }
        // `berth status` asks the operator to restore a group that an earlier move has pointed at the hub.
        if self.group_hub == Some(lost) && self.is_group_listed().await {
            self.point_group(target).await;
        }
        let is_named = |id: &str| {
            let mut lists =
                risks.iter().filter(|risk| risk["kind"] == "LEFT_BEHIND" || risk["kind"] == "REVOKED");
            lists.any(|risk| risk["examples"].as_array().unwrap().iter().any(|example| example == id))
        };
        for index in 0..DEVICES {
            self.devices[index].is_boxed = false;
            let device = self.devices[index];
            if !is_named(device.id)
                && !device.is_scrapped
                && !self.is_exempt(Invariant::LostHubIsLeft, device).await
                && self.keeps_failing(index).await
            {
                self.violate(
                    Invariant::LostHubIsLeft,
                    format!("{} cannot register without {lost}", device.id),
                );
            }
        }
    }

    /// Lets a device retry its registration, as firmware would.
    pub async fn keeps_failing(&mut self, index: usize) -> bool {
        for _ in 0..RETRIES {
            if self.register(index).await || !self.is_enrollment_enabled(self.devices[index]).await {
                return false;
            }
            self.pass(120).await;
        }
        // The hook refuses a new device if no hub accepts it.
        self.devices[index].hub.is_some() || self.stored(self.devices[index]).await.is_some()
    }

    pub async fn is_enrollment_enabled(&self, device: Device) -> bool {
        let enrollment = self.dps(device).enrollment(&RegistrationId::new(device.id).unwrap()).await;
        !enrollment
            .is_ok_and(|enrollment| enrollment.provisioning_status == Some(ProvisioningStatus::Disabled))
    }

    /// Counts the hubs that have an identity of the device.
    pub fn count_identities(&self, id: &str) -> usize {
        HUBS[..HUB_COUNT].iter().filter(|hub| self.identity(id, hub).is_some()).count()
    }
}

/// Returns the next steps in a status, after the command that accepts stragglers. The connection flags are removed.
fn printed_commands(status: &str) -> Vec<String> {
    let completion = status
        .split('`')
        .filter(|part| part.starts_with("berth migrate complete") && part.contains("--stragglers"));
    let steps = status.lines().filter_map(|line| line.strip_prefix("Next: ").or(line.strip_prefix("  or: ")));
    completion.chain(steps).map(without_flags).collect()
}

fn without_flags(command: &str) -> String {
    let words = command.split(' ').skip(1).take_while(|word| !matches!(*word, "--endpoints" | "--actor"));
    Vec::from_iter(words).join(" ")
}
