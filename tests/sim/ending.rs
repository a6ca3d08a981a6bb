//! Waits for the faults to end, helps the migrations to their end, and then checks the cluster and its apps.

use std::sync::Arc;
use std::time::Duration;

use berth_client::Client;
use berth_client::v1::{self, MemberPhase, MigrationPhase};
use berth_tests::history::Device;
use berth_tests::load::{device_id, hub_name, hub_number};
use futures_util::FutureExt as _;
use futures_util::future::join_all;

use super::apps::PROMPT;
use super::case::{Step, Trait};
use super::cluster::{APPS, AZURE, OPERATOR, PATIENCE, Sim, endpoint};
use super::devices::{ASLEEP, AWAKE, DELETED, FLEET, SLEEPER, WANDERER, device_number, restart};
use super::faults::Fault;
use super::moves::{hubs_of, point_group};
use super::record::Invariant;
use crate::app::Answer;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Berth repeats a lost nudge after a minute, and then after two.
const MIGRATION_MAX: Duration = Duration::from_secs(300);
/// The callers and the apps stop this long after the faults, because they cost most of the CPU time.
const BUSY_MAX: Duration = Duration::from_secs(8);
/// A late write lands within this time. Berth caches a failure for five seconds, and DPS lags by up to five.
const RECOVERY: Duration = Duration::from_secs(6);
/// While a node is broken, an app may send this many calls to it in a row.
const ATTEMPTS_MAX: usize = 10;

impl Sim {
    pub fn end(&mut self, steps: &[Step]) {
        let is_calm =
            |sim: &Self| sim.faults.iter().all(Fault::is_lasting) && Arc::strong_count(&sim.commands) == 1;
        assert!(self.pass_until(2 * PATIENCE, is_calm), "a command does not end");
        let mut healed = self.world.now();
        let Some(migrations) = self.end_migrations() else { return };
        self.is_busy.send_replace(false);
        self.wait_for_connections();
        if let Some(broken) = self.faults.first().map(|fault| fault.broken_node(self.leader())) {
            self.check_majority();
            self.check_calls_without(broken);
            self.heal();
            healed = self.world.now();
        }
        self.pass((healed + RECOVERY).saturating_sub(self.world.now()));
        let reachable = self.check_end_state(&migrations);
        self.check_answers(&reachable);
        self.check_lookups(&reachable);
        self.check_writes(steps, &migrations);
        self.check_replicas();
        self.check_watcher(&migrations);
    }

    fn end_migrations(&mut self) -> Option<Vec<v1::Migration>> {
        let started = self.world.now();
        let mut revealed_in = None;
        loop {
            let term = self.leader().and_then(|leader| self.leading_term(leader));
            if term > revealed_in {
                self.reveal_hook();
                revealed_in = term;
            }
            let operator = self.operator.clone();
            let list = async move { operator.migrations(v1::ListMigrationsRequest::default()).await };
            let migrations = self.call(OPERATOR, list).unwrap().migrations;
            let Some(open) = migrations.iter().rfind(|migration| is_open(migration)) else {
                let phases = migrations.iter().map(|migration| format!("{:?}", migration.phase()));
                self.record.lock().headlines.extend(phases);
                self.record.log("all migrations have ended");
                return Some(migrations);
            };
            if self.world.now() > started + MIGRATION_MAX {
                let describe = |one: v1::MigrationMember| {
                    format!("{} {:?} {:?} {}", one.device_id, one.phase(), one.outcome(), one.hindrance_kind)
                };
                let (members, phase) =
                    (Vec::from_iter(self.members(open).into_iter().map(describe)), open.phase());
                let problem = format!("{} is {phase:?}; {:?}; {members:?}", open.name, self.true_hubs());
                self.record.violate(Invariant::MigrationsEnd, problem);
                return None;
            }
            if self.world.now() > started + BUSY_MAX {
                self.is_busy.send_replace(false);
            }
            if let Some(azure) = self.group_to_point() {
                let open = open.clone();
                self.call(AZURE, async move { point_group(&azure, &open).await });
            }
            let has_evacuation =
                migrations.iter().any(|migration| migration.spec.as_ref().unwrap().cordon_source);
            for migration in migrations.iter().filter(|migration| is_open(migration)) {
                let awaited = self.awaited_members(migration);
                self.restart_devices_at_third_hubs(&awaited);
                self.restart_devices_without_record(migration, &awaited);
                self.end_rollback_without_sleepers(migration);
                let is_ready = awaited.is_empty();
                if !is_ready || migration.phase() == MigrationPhase::RollingBack {
                    self.accept_risks(migration);
                }
                self.call(OPERATOR, help(self.operator.clone(), migration.clone(), is_ready, has_evacuation));
            }
            self.pass(POLL_INTERVAL);
        }
    }

    /// Accepts the risks for which the leader says that a migration is blocked.
    fn accept_risks(&mut self, migration: &v1::Migration) {
        let (operator, name) = (self.operator.clone(), migration.name.clone());
        let accept = async move {
            let request = v1::GetObservationsRequest { migration: name.clone(), ..Default::default() };
            let accept = operator.observations(request).await.ok()?.blocker?.accept;
            if accept.is_empty() {
                return None;
            }
            let request = v1::ResumeMigrationRequest { name, accept: accept.clone(), ..Default::default() };
            let _refused = operator.resume_migration(request).await;
            Some(accept)
        };
        let Some(kinds) = self.call(OPERATOR, accept) else { return };
        self.record.log(format!("the operator accepts {kinds:?} in {}", migration.name));
    }

    /// A leader disconnects devices that use a webhook only after DPS has called its hook, so each new leader needs this.
    fn reveal_hook(&mut self) {
        let number = AWAKE.end - 1;
        if self.has(Trait::Hook)
            && self.has(Trait::Disconnects)
            && let Some(&hub) = self.true_hubs().get(&number)
        {
            let azure = Arc::clone(&self.azure);
            self.call(AZURE, async move { restart(&azure, number, hub).await });
        }
    }

    /// The rollback of a takeover waits for the sleepers that the first migration has not brought to its source. They are
    /// at its target or at a third hub, and no nudge reaches them. The operator gives up only those.
    fn end_rollback_without_sleepers(&mut self, migration: &v1::Migration) {
        if migration.phase() != MigrationPhase::RollingBack {
            return;
        }
        let hubs = self.true_hubs();
        let is_absent = |member: &&v1::MigrationMember| {
            let number = device_number(&member.device_id).unwrap();
            let is_away = hubs.get(&number).is_some_and(|hub| hub_name(*hub) != member.from);
            ASLEEP.contains(&number) && member.phase() != MemberPhase::Unspecified && is_away
        };
        let absent = self.members(migration).iter().filter(is_absent).count() as u64;
        if absent > 0 && migration.not_returned() == absent {
            let name = migration.name.clone();
            let request = v1::CompleteMigrationRequest { name, stragglers_max: absent, ..Default::default() };
            let operator = self.operator.clone();
            self.call(OPERATOR, async move { operator.complete_migration(request).await.is_ok() });
        }
    }

    /// An evacuation can take over a member that has just left its source. No nudge reaches that device.
    fn restart_devices_at_third_hubs(&mut self, members: &[v1::MigrationMember]) {
        let hubs = self.true_hubs();
        for member in members {
            let number = device_number(&member.device_id).unwrap();
            let is_third = |hub: &u32| hub_name(*hub) != member.from && hub_name(*hub) != member.to;
            let Some(hub) = hubs.get(&number).copied().filter(is_third) else { continue };
            self.record.log(format!("the operator restarts {} at hub {hub}", member.device_id));
            let azure = Arc::clone(&self.azure);
            self.call(AZURE, async move { restart(&azure, number, hub).await });
        }
    }

    /// A rollback deletes the record of a member that has just reached a lost target. If that hub returns, the device
    /// stays connected to it. Berth then tells the operator that the device must register again.
    fn restart_devices_without_record(&mut self, migration: &v1::Migration, members: &[v1::MigrationMember]) {
        let [_, target] = hubs_of(migration);
        let hubs = self.true_hubs();
        for member in members.iter().filter(|member| member.hindrance_kind == "NOT_AT_SOURCE") {
            let number = device_number(&member.device_id).unwrap();
            if hubs.contains_key(&number) {
                continue;
            }
            let hub = hub_number(&target).unwrap();
            self.record.log(format!("the operator restarts {} at hub {hub}", member.device_id));
            let azure = Arc::clone(&self.azure);
            self.call(AZURE, async move { restart(&azure, number, hub).await });
        }
    }

    /// Returns the active members that can settle, and have not.
    fn awaited_members(&mut self, migration: &v1::Migration) -> Vec<v1::MigrationMember> {
        let is_astray = |device| device == WANDERER && self.has(Trait::Wanders);
        let awaited = Vec::from_iter(AWAKE.filter(|device| !is_astray(*device)).map(device_id));
        let mut members = self.members(migration);
        members.retain(|member| {
            awaited.contains(&member.device_id)
                && !matches!(member.phase(), MemberPhase::Settled | MemberPhase::Unspecified)
        });
        members
    }

    pub fn members(&mut self, migration: &v1::Migration) -> Vec<v1::MigrationMember> {
        let mut pages = self
            .operator
            .members(v1::ListMembersRequest { parent: migration.name.clone(), ..Default::default() });
        self.call(OPERATOR, async move {
            pages.next().await.unwrap().map(|page| page.members).unwrap_or_default()
        })
    }

    fn check_calls_without(&mut self, broken: usize) {
        for (index, app) in self.apps.clone().into_iter().enumerate() {
            // With regions, this app knows only the broken node.
            if index == broken && self.has(Trait::Regions) {
                continue;
            }
            let call = async move {
                for _ in 0..ATTEMPTS_MAX {
                    if app.call(&device_id(AWAKE.end - 1)).await == Answer::Success {
                        return true;
                    }
                }
                false
            };
            if !self.call(APPS[index], call) {
                self.record.violate(Invariant::MajorityServes, format!("the calls of app {index} fail"));
            }
        }
    }

    fn check_answers(&mut self, devices: &[Device]) {
        let fleet =
            devices.iter().map(|number| (device_id(*number), Answer::Success, Invariant::CallsSucceed));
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

/// Makes the decisions that Berth leaves to an operator. Berth refuses those that come too early.
async fn help(operator: Client, migration: v1::Migration, is_ready: bool, has_evacuation: bool) {
    let name = migration.name.clone();
    let stragglers_max = if is_ready { FLEET.len() as u64 } else { 0 };
    let complete = v1::CompleteMigrationRequest { name: name.clone(), stragglers_max, ..Default::default() };
    match migration.phase() {
        // The sleeping members never settle.
        MigrationPhase::Moving | MigrationPhase::Settling if is_ready => {
            let _refused = operator.complete_migration(complete).await;
        }
        MigrationPhase::Paused if migration.traffic.iter().any(|step| !step.trouble.is_empty()) => {
            let request = v1::ResumeMigrationRequest { name, ..Default::default() };
            let _refused = operator.resume_migration(request).await;
        }
        // A handover pauses if its target is evacuated.
        MigrationPhase::Paused if has_evacuation => {
            let completed = operator.complete_migration(complete).await;
            if completed.is_err() {
                let request = v1::RollBackMigrationRequest { name, ..Default::default() };
                let _refused = operator.roll_back_migration(request).await;
            }
        }
        _ => {}
    }
}
