//! Waits for the faults and migrations to end, and then compares the cluster with the emulator.

use std::sync::Arc;
use std::time::Duration;

use berth_azure::hub::MethodCall;
use berth_client::Client;
use berth_client::v1::{self, MemberOutcome, MigrationPhase};
use berth_tests::load::{Caller, device_id, hub_name, read_at};
use futures_util::FutureExt as _;
use futures_util::future::join_all;

use super::apps::PROMPT;
use super::cluster::{APPS, AZURE, DELETED, FLEET, OPERATOR, PATIENCE, SLEEPER, Sim, endpoint};
use super::moves::NUDGE;
use super::record::Invariant;
use crate::app::Answer;
use crate::test_bed::device;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Berth repeats a nudge only after minutes, so the devices restart at this interval while a migration is open.
const RESTART_INTERVAL: Duration = Duration::from_secs(15);
/// Berth caches a failure for five seconds.
const RECOVERY: Duration = Duration::from_secs(5);

impl Sim {
    pub fn end(&mut self) {
        let is_calm = |sim: &Self| sim.faults.is_empty() && Arc::strong_count(&sim.commands) == 1;
        assert!(self.pass_until(2 * PATIENCE, is_calm), "a command does not end");
        let healed = self.world.now();
        let Some(migrations) = self.end_migrations() else { return };
        self.is_busy.send_replace(false);
        self.wait_for_connections();
        self.check_outcomes(&migrations);
        self.check_lookups();
        self.pass((healed + RECOVERY).saturating_sub(self.world.now()));
        self.check_answers();
        self.check_replicas();
    }

    fn end_migrations(&mut self) -> Option<Vec<v1::Migration>> {
        let (deadline, mut restarted) = (self.world.now() + PATIENCE, self.world.now());
        loop {
            let migrations = self.call(OPERATOR, help_migrations(self.operator.clone()));
            let Some(open) = migrations.iter().find(|migration| is_open(migration)) else {
                let phases = migrations.iter().map(|migration| format!("{:?}", migration.phase()));
                self.record.lock().headlines.extend(phases);
                self.record.log("all migrations have ended");
                return Some(migrations);
            };
            if self.world.now() > deadline {
                let members = self.members(open);
                let problem =
                    format!("{} is {:?}; {:?}; {members:?}", open.name, open.phase(), self.true_hubs());
                self.record.violate(Invariant::MigrationsEnd, problem);
                return None;
            }
            if self.world.now() > restarted + RESTART_INTERVAL {
                restarted = self.world.now();
                self.restart_devices();
            }
            self.pass(POLL_INTERVAL);
        }
    }

    fn restart_devices(&mut self) {
        self.record.log("the devices restart");
        for (number, hub) in self.true_hubs() {
            let (azure, Some(hub)) = (Arc::clone(&self.azure), hub) else { continue };
            self.world.spawn(AZURE, async move {
                azure
                    .hub(&hub_name(hub))
                    .invoke(&device(&device_id(number)), &MethodCall::new(NUDGE))
                    .await
                    .is_ok()
            });
        }
    }

    fn wait_for_connections(&mut self) {
        let azure = Arc::clone(&self.azure);
        let count = |status: &serde_json::Value| -> u64 {
            status["hubs"].as_array().unwrap().iter().map(|hub| hub["connected"].as_u64().unwrap()).sum()
        };
        self.call(AZURE, async move { azure.wait_until(|status| count(status) == FLEET.len() as u64).await });
    }

    fn members(&mut self, migration: &v1::Migration) -> Vec<v1::MigrationMember> {
        let mut pages = self
            .operator
            .members(v1::ListMembersRequest { parent: migration.name.clone(), ..Default::default() });
        self.call(OPERATOR, async move {
            pages.next().await.unwrap().map(|page| page.members).unwrap_or_default()
        })
    }

    /// Only the last migration of a device says where it is now.
    fn check_outcomes(&mut self, migrations: &[v1::Migration]) {
        let members = Vec::from_iter(migrations.iter().flat_map(|migration| self.members(migration)));
        for (number, hub) in self.true_hubs() {
            let Some(member) = members.iter().rfind(|member| member.device_id == device_id(number)) else {
                continue;
            };
            let expected = match member.outcome() {
                MemberOutcome::Settled => &member.to,
                MemberOutcome::RolledBack => &member.from,
                _ => continue,
            };
            if hub.map(hub_name).as_ref() != Some(expected) {
                self.record
                    .violate(Invariant::OutcomesAreTrue, format!("the device is at hub {hub:?}: {member:?}"));
            }
        }
    }

    fn check_lookups(&mut self) {
        for node in 0..3 {
            let look_up = async move {
                let (caller, devices) = (Caller::new(&[endpoint(node)]), Vec::from_iter(FLEET));
                berth_tests::process::eventually(|| caller.look_up(0, &devices, read_at::linearizable()))
                    .await
            };
            let found = self.call(OPERATOR, look_up).map(|(_, found)| found).unwrap_or_default();
            let found = Vec::from_iter(FLEET.zip(found.into_iter().map(|seen| Some(seen?.hub))));
            if found != self.true_hubs() {
                let problem = format!("n{} says {found:?}, but DPS says {:?}", node + 1, self.true_hubs());
                self.record.violate(Invariant::LookupsAreRight, problem);
            }
        }
    }

    fn check_answers(&mut self) {
        let fleet = FLEET.map(|number| (device_id(number), Answer::Success, Invariant::CallsSucceed));
        let still = [(SLEEPER, Answer::Offline), (DELETED, Answer::NotFound)];
        let calls = Vec::from_iter(
            fleet.chain(still.map(|(id, answer)| (id.to_owned(), answer, Invariant::FinalAnswersArePrompt))),
        );
        let mut tasks = Vec::new();
        for (app, ip) in self.apps.iter().zip(APPS) {
            for (id, expected, invariant) in calls.clone() {
                let (app, record) = (Arc::clone(app), self.record.clone());
                let call = async move {
                    let answer = app.call(&id).await;
                    if answer != expected {
                        record.violate(invariant, format!("the app at {ip} gets {answer:?} for {id}"));
                    }
                };
                tasks.push(self.world.spawn(ip, call.boxed()));
            }
        }
        assert!(
            self.pass_until(2 * PROMPT, |_| tasks.iter().all(|task| task.is_finished())),
            "a call outlasts its deadline"
        );
    }

    fn check_replicas(&mut self) {
        let operator = self.operator.clone();
        let digest = move |node| {
            let (operator, request) =
                (operator.clone(), v1::DigestRequest { consistency: None, recount: true });
            async move { operator.digest_of(&endpoint(node).to_string(), request).await.ok() }
        };
        let at_one_index = move || {
            join_all([0, 1, 2].map(&digest)).map(|digests| {
                let digests = digests.into_iter().collect::<Option<Vec<_>>>()?;
                digests
                    .iter()
                    .all(|digest| digest.applied_index == digests[0].applied_index)
                    .then_some(digests)
            })
        };
        let digests = self.call(OPERATOR, berth_tests::process::eventually(at_one_index));
        let is_right = |digests: &Vec<v1::DigestResponse>| {
            digests.iter().all(|one| one.digest == digests[0].digest && one.recount.as_ref().unwrap().agrees)
        };
        if !digests.as_ref().is_some_and(is_right) {
            self.record.violate(Invariant::ReplicasAreEqual, format!("{digests:?}"));
        }
    }
}

fn is_open(migration: &v1::Migration) -> bool {
    !matches!(
        migration.phase(),
        MigrationPhase::Completed | MigrationPhase::RolledBack | MigrationPhase::Cancelled
    )
}

/// Makes the decisions that Berth leaves to an operator. Returns all migrations.
async fn help_migrations(operator: Client) -> Vec<v1::Migration> {
    let migrations = operator.migrations(v1::ListMigrationsRequest::default()).await.unwrap().migrations;
    let has_evacuation = migrations.iter().any(|migration| migration.spec.as_ref().unwrap().cordon_source);
    for migration in &migrations {
        // A cut-over would settle for 15 minutes, and a handover pauses if its target is evacuated.
        let is_blocked = migration.phase() == MigrationPhase::Paused && has_evacuation;
        if migration.phase() != MigrationPhase::Settling && !is_blocked {
            continue;
        }
        let name = migration.name.clone();
        let request = v1::CompleteMigrationRequest { name: name.clone(), ..Default::default() };
        if operator.complete_migration(request).await.is_err() && is_blocked {
            let _refused = operator
                .roll_back_migration(v1::RollBackMigrationRequest { name, ..Default::default() })
                .await;
        }
    }
    migrations
}
