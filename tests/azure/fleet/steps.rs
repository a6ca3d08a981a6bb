//! Performs the steps of a case.

use std::collections::VecDeque;

use berth_azure::IfMatch;
use berth_azure::dps::{IndividualEnrollment, ProvisioningStatus};
use berth_azure::hub::DeviceStatus;
use berth_azure::id::{HostName, RegistrationId};
use berth_client::v1::{self, MigrationVerb as Verb};
use berth_emulator::{Clock as _, Command};
use serde_json::json;

use super::case::{DEVICES, HUB_COUNT, Kind, LOCKOUTS, Step, Trait};
use super::without_dps::PUMP;
use super::world::{ACTOR, Device, Fleet, attestation};
use crate::bed::{HUBS, SCOPE, device, fail};
use crate::ledger::Event;
use crate::ledger::apps::{Outcome, Payload, Way};

const NUDGES: [&str; 4] = ["", "", "--nudge reprovision", "--disconnect 60s"];
const COMPLETE: (Verb, &str) = (Verb::Complete, "complete --stragglers 5");

impl Fleet {
    /// Takes the steps in order. A step that fails gets a second turn at the end, when it may have an object.
    pub async fn take(mut self, steps: &[Step]) -> Self {
        self.lockout = steps.iter().find(|step| LOCKOUTS.contains(&step.kind)).copied();
        let mut queue = VecDeque::from_iter(steps.iter().map(|step| (*step, true)));
        while let Some((original, is_first_turn)) = queue.pop_front() {
            let mut step = original;
            // Most steps are a few seconds apart, and the others come before the node has reacted.
            let is_hasty = step.pick(&[false, false, false, true]) == Some(true);
            if step.kind == Kind::Restart {
                self.log("the node restarts");
                self = Box::pin(self.restart()).await;
            }
            let nudges = self.count_nudges();
            if self.perform(step).await.is_some() {
                self.report.succeeded.insert(step.kind);
            } else if is_first_turn {
                queue.push_back((original, false));
                continue;
            }
            if !is_hasty {
                self.pass(6).await;
            }
            self.write_all().await;
            if self.has(Trait::FollowsNudges) && self.count_nudges() > nudges {
                self.follow_nudges().await;
            }
        }
        self
    }

    /// Returns `None` if the step had no object, or was refused.
    async fn perform(&mut self, mut step: Step) -> Option<()> {
        let id = self.devices[step.device].id;
        let hub = HUBS[step.hub];
        match step.kind {
            Kind::SetState => {
                let state = step.pick(&["cordon", "cordon", "drain", "offline", "uncordon"])?;
                let place = step.pick(&[("hub", hub), ("hub", hub), ("stamp", "s")])?;
                self.operate(&format!("{} {state} {}", place.0, place.1)).await
            }
            Kind::Limit => {
                let limit = self.bed.azure.identities(hub).len().max(1) + step.pick(&[0, 0, 1])?;
                self.operate(&format!("hub update {hub} --hard {limit}")).await
            }
            Kind::Assign => {
                let status = step.pick(&["", "", "--status disabled", "--status assigned"])?;
                self.devices[step.device].was_closed |= status.ends_with("disabled");
                self.edit(&format!("device assign {id} --hub {hub} --scope {SCOPE} --mapping-only {status}"))
                    .await
            }
            Kind::Remove => self.edit(&format!("device remove {id}")).await,
            Kind::Import => self.import(hub).await,
            Kind::Undo => self.undo().await,
            Kind::Move => self.migrate(step).await,
            Kind::Balance => {
                let (source, _) = self.route(step).await?;
                let options = step.pick(&["", "--automatic", "--automatic --cut-over"])?;
                self.operate(&format!("balance --empty {source} --create {options}")).await
            }
            Kind::Evacuate => self.evacuate(step).await,
            Kind::Proceed => {
                let verbs = [
                    (Verb::Stage, "stage"),
                    (Verb::Seal, "seal"),
                    (Verb::Start, if self.pump.is_some() { "start --accept-no-lever" } else { "start" }),
                    (Verb::Release, "release"),
                    (Verb::Resume, "resume"),
                ];
                self.steer(step, &verbs).await
            }
            Kind::Pause => self.steer(step, &[(Verb::Pause, "pause")]).await,
            Kind::Nudge => {
                let nudge =
                    step.pick(&["nudge --off", "nudge --property again", "nudge --disconnect 60s"])?;
                self.steer(step, &[(Verb::RollBack, nudge)]).await
            }
            Kind::RollBack => {
                let mode = step.pick(&["", "--now", "--follow"])?;
                let rollback = format!("rollback {mode} {}", step.pick(&NUDGES)?);
                self.steer(step, &[(Verb::RollBack, &rollback), (Verb::Cancel, "cancel")]).await
            }
            Kind::Complete => self.steer(step, &[COMPLETE]).await,
            Kind::Forget => {
                // Few migrations end by themselves within a case.
                self.steer(step, &[COMPLETE]).await;
                self.pass(6).await;
                self.steer(step, &[(Verb::Forget, "forget")]).await
            }
            Kind::Sweep => self.sweep_in_step(step).await,
            Kind::Compare => {
                // Exit code 1 reports drift, and is no refusal.
                self.berth(&format!("reconcile device {id}")).await.map(drop)
            }
            Kind::Resolve => {
                let drift = step.pick(&self.drifts().await)?;
                let flag = resolution_flag(step.pick(&Vec::from_iter(drift.resolutions()))?);
                self.operate(&format!("reconcile resolve {} {flag}", drift.device_id)).await
            }
            Kind::Register => {
                let is_whole_fleet = step.pick(&[false, true])?;
                for index in (0..DEVICES).filter(|index| is_whole_fleet || *index == step.device) {
                    self.register(index).await;
                }
                Some(())
            }
            Kind::EditEnrollment => self.edit_enrollment(step).await,
            Kind::Disable | Kind::Enable | Kind::Delete => self.edit_identity(step).await,
            Kind::Revoke | Kind::AppDisables | Kind::AppDeletes => self.lock_out(step).await,
            Kind::Retire => self.retire(step).await,
            Kind::Unbox => {
                let index =
                    step.pick(&Vec::from_iter((0..DEVICES).filter(|index| self.devices[*index].is_boxed)))?;
                self.devices[index].is_boxed = false;
                self.register(index).await.then_some(())
            }
            Kind::EnrollLate | Kind::ChangeScope => self.enroll_anew(step).await,
            Kind::CopyIdentity => self.fill_standby(hub).await.or(self.copy_pump(step).await),
            Kind::Call => {
                self.log(format!("an app calls {id}"));
                for device in self.pump.into_iter().chain([self.devices[step.device]]) {
                    self.check_answer(device).await;
                    self.check_sleeper(device).await;
                }
                self.call(self.devices[step.device]).await.then_some(())
            }
            Kind::WriteTwin => self.write_twin(step).await,
            Kind::HubFails => self.set_outage(hub, true).await,
            Kind::HubReturns => {
                let hub = step.pick(&Vec::from_iter(self.hubs_down.iter().copied()))?;
                self.set_outage(hub, false).await
            }
            Kind::DpsFails => {
                self.log("DPS fails once");
                self.may_dps_fail = true;
                self.bed.run(fail("dps", 500, None, 1)).await;
                Some(())
            }
            Kind::Restart => Some(()),
            Kind::TimePasses => {
                // This outlasts the margin for clock skew, and the caches.
                self.log("two minutes pass");
                self.pass(120).await;
                self.check_moves().await;
                Some(())
            }
        }
    }

    /// Runs the command of a step. A refusal is no fault.
    async fn operate(&mut self, line: &str) -> Option<()> {
        let output = self.insist(line).await;
        self.report.commands += 1;
        self.report.refusals += usize::from(output.is_none());
        output.map(drop)
    }

    /// Runs a command that `undo` can reverse.
    async fn edit(&mut self, line: &str) -> Option<()> {
        let before = self.bed.node.directory().newest().revision();
        self.operate(line).await?;
        self.undoable = Some(before.0 + 1);
        for device in &mut self.devices {
            device.is_astray |= line.contains(device.id) || line.starts_with("import");
            device.was_imported |= line.starts_with("import");
        }
        Some(())
    }

    /// An undo can restore a wrong mapping, which only a report or a sweep then corrects.
    async fn undo(&mut self) -> Option<()> {
        let revision = self.undoable.take()?;
        let before = self.bed.node.directory().newest();
        self.operate(&format!("undo --from {revision} --by {ACTOR} --yes")).await?;
        let after = self.bed.node.directory().newest();
        for device in &mut self.devices {
            let id = device.id.parse().unwrap();
            device.is_astray |= before.device(&id).unwrap() != after.device(&id).unwrap();
        }
        Some(())
    }

    /// Imports the hub's own export, which also has the identities that devices have left behind.
    async fn import(&mut self, hub: &str) -> Option<()> {
        let line =
            |(id, is_enabled)| json!({ "id": id, "status": if is_enabled { "enabled" } else { "disabled" } });
        let in_scope = self.bed.azure.identities(hub).into_iter().filter(|(id, _)| id != PUMP);
        let lines = Vec::from_iter(in_scope.map(|row| line(row).to_string()));
        if lines.is_empty() {
            return None;
        }
        let path = self.bed.dir.path().join("devices.txt");
        std::fs::write(&path, lines.join("\n")).unwrap();
        // An accepted row can set a wrong hub or status, which Berth must then correct.
        let flags = format!("--hub {hub} --scope {SCOPE} --accept HUB_REPLACED,DISPLACED,ENABLED");
        self.edit(&format!("import {} --format iothub {flags}", path.display())).await
    }

    /// Returns the mapped hub of the step's device, and another hub.
    async fn route(&self, step: Step) -> Option<(&'static str, &'static str)> {
        let mapping = self.stored(self.devices[step.device]).await?;
        let source = HUBS.iter().position(|hub| *hub == mapping.hub)?;
        Some((HUBS[source], HUBS[(source + 1 + step.hub % 2) % HUB_COUNT]))
    }

    async fn migrate(&mut self, mut step: Step) -> Option<()> {
        let (source, target) = self.route(step).await?;
        let device = self.devices[step.device];
        if self.stored(device).await?.r#move.is_some() {
            return None;
        }
        let selections = [
            format!("--from {source} --automatic"),
            format!("--from {source} --automatic"),
            format!("--from {source} --automatic --wave 1 --wave rest"),
            format!("--from {source} --wave 1 --wave rest"),
            format!("{} --automatic", device.id),
            device.id.to_owned(),
        ];
        let selection = step.pick(&selections)?;
        let mode = step.pick(&["", "--cut-over"])?;
        let nudge = step.pick(&NUDGES)?;
        self.operate(&format!("migrate create {selection} --to {target} {mode} {nudge}")).await
    }

    async fn evacuate(&mut self, mut step: Step) -> Option<()> {
        let (source, target) = self.route(step).await?;
        let is_lost = step.pick(&[false, true])?;
        let option = if is_lost { "--source-lost" } else { step.pick(&NUDGES)? };
        self.operate(&format!("evacuate {source} --to {target} --reason test {option}")).await
    }

    /// Runs one of `commands` on a migration that allows its verb.
    async fn steer(&mut self, mut step: Step, commands: &[(Verb, &str)]) -> Option<()> {
        let mut lines = Vec::new();
        for migration in self.migrations().await {
            let allowed =
                commands.iter().filter(|(verb, _)| migration.next_steps().any(|next| next == *verb));
            lines.extend(allowed.map(|(_, command)| format!("migrate {command} {}", migration.name)));
        }
        self.operate(&step.pick(&lines)?).await
    }

    async fn sweep_in_step(&mut self, mut step: Step) -> Option<()> {
        if step.pick(&[false, false, true])? {
            return self.operate(&format!("reconcile sweep --hub {}", HUBS[step.hub])).await;
        }
        if step.pick(&[false, false, true])? {
            // The hubs may still list what the last step has changed, so this sweep proves nothing.
            return self.operate("reconcile sweep").await;
        }
        self.pass_lags();
        self.operate("reconcile sweep").await?;
        // A sweep waits an hour for a hub that is down, so it then runs beside the next steps.
        if self.hubs_down.is_empty() {
            self.check_sweep().await;
        }
        Some(())
    }

    pub async fn wander(&mut self) {
        self.edit_enrollment(Step { kind: Kind::EditEnrollment, device: 0, hub: 1, variant: 0 }).await;
        self.register(0).await;
        self.check_answer(self.devices[0]).await;
    }

    /// Changes an enrollment as another tool would.
    async fn edit_enrollment(&mut self, mut step: Step) -> Option<()> {
        if self.group_hub.is_some() {
            self.point_group(HUBS[step.hub]).await;
            return Some(());
        }
        if self.has(Trait::Group) || self.devices[step.device].is_in_second_scope {
            return None;
        }
        let id = RegistrationId::new(self.devices[step.device].id).unwrap();
        let mut enrollment = self.bed.dps.enrollment(&id).await.ok()?;
        enrollment.attestation = self.bed.dps.attestation(&id).await.ok()?;
        let status = step.pick(&[
            ProvisioningStatus::Enabled,
            ProvisioningStatus::Enabled,
            ProvisioningStatus::Enabled,
            ProvisioningStatus::Disabled,
        ])?;
        self.log(format!("another tool sets the enrollment of {id} to {}, {status:?}", HUBS[step.hub]));
        self.devices[step.device].must_stay = false;
        self.devices[step.device].is_revoked = false;
        self.devices[step.device].was_closed |= status == ProvisioningStatus::Disabled;
        self.devices[step.device].redirected_to = Some(HUBS[step.hub]);
        self.devices[step.device].is_astray = true;
        enrollment.provisioning_status = Some(status);
        enrollment.iot_hubs = Some(vec![HostName::new(HUBS[step.hub]).unwrap()]);
        self.bed.dps.put_enrollment(&enrollment, &IfMatch::Any).await.ok().map(drop)
    }

    /// Deletes a device's identity, and sometimes its records in DPS.
    async fn retire(&mut self, mut step: Step) -> Option<()> {
        let retired = self.devices[step.device];
        // Few cases would have both steps otherwise.
        self.fill_standby(HUBS[step.hub]).await;
        self.bed.hubs[retired.hub?]
            .attempts(1)
            .delete_identity(&device(retired.id), &IfMatch::Any)
            .await
            .ok()?;
        self.log(format!("{} is retired", retired.id));
        self.ledger.note(&Event::IdentityDeleted(retired.id));
        self.devices[step.device] = Device { is_boxed: true, twin: None, was_closed: true, ..retired };
        let id = RegistrationId::new(retired.id).unwrap();
        if step.pick(&[false, true])? {
            let _ = self.dps(retired).delete_registration(&id, &IfMatch::Any).await;
            // A step can have made DPS fail.
            if self.assignment(retired).is_some() {
                return Some(());
            }
            self.log("its registration is deleted");
            self.devices[step.device].hub = None;
            self.devices[step.device].has_lost_record = true;
            if step.pick(&[true, false])?
                && self.dps(retired).delete_enrollment(&id, &IfMatch::Any).await.is_ok()
            {
                self.log("its enrollment is deleted");
                self.devices[step.device].is_scrapped = true;
            }
        }
        Some(())
    }

    /// Gives a group's member its own enrollment, or takes a device to the second scope. The device then registers.
    async fn enroll_anew(&mut self, step: Step) -> Option<()> {
        let before = self.devices[step.device];
        let (after, hub) = match step.kind {
            _ if before.is_boxed || before.is_scrapped => return None,
            Kind::EnrollLate if before.is_in_group => (before, before.hub?),
            Kind::ChangeScope if self.has(Trait::SecondScope) => {
                (Device { is_in_second_scope: true, is_astray: true, twin: None, ..before }, HUBS[step.hub])
            }
            _ => return None,
        };
        if self.hubs_down.contains(hub) {
            return None;
        }
        let mut enrollment =
            IndividualEnrollment::new(RegistrationId::new(before.id).unwrap(), attestation());
        enrollment.iot_hubs = Some(vec![HostName::new(hub).unwrap()]);
        enrollment.reprovision_policy = self.policy();
        self.dps(after).attempts(1).put_enrollment(&enrollment, &IfMatch::Absent).await.ok()?;
        self.log(format!("{} is enrolled at {hub} in scope {}", before.id, after.scope()));
        if after.scope() != before.scope() {
            self.ledger.note(&Event::ScopeChanged(before.id));
        }
        self.devices[step.device] =
            Device { is_in_group: false, must_stay: false, is_revoked: false, ..after };
        if let Some(hub) = before.hub {
            let _ = self
                .bed
                .azure
                .command(Command::Disconnect { hub: hub.to_owned(), device: before.id.to_owned() })
                .await;
        }
        self.register(step.device).await.then_some(())
    }

    async fn edit_identity(&mut self, mut step: Step) -> Option<()> {
        let is_enabled = step.kind != Kind::Enable;
        let candidates = self.devices.into_iter().filter_map(|device| Some((device.id, device.hub?)));
        let candidates = candidates
            .filter(|(id, hub)| self.identity(id, hub) == Some(is_enabled) || step.kind == Kind::Disable);
        let (id, hub) = step.pick(&Vec::from_iter(candidates))?;
        let service = self.bed.hubs[hub].attempts(1);
        let mut identity = service.identity(&device(id)).await.ok()?;
        self.log(format!("{:?} {id} at {hub}", step.kind));
        let edited = self.devices.iter_mut().find(|device| device.id == id)?;
        edited.was_closed |= step.kind != Kind::Enable;
        edited.is_revoked &= step.kind != Kind::Enable;
        if step.kind == Kind::Delete {
            edited.twin = None;
            self.ledger.note(&Event::IdentityDeleted(id));
            return service.delete_identity(&device(id), &IfMatch::Any).await.ok();
        }
        (identity.status, identity.status_reason) = match step.kind {
            Kind::Disable => (Some(DeviceStatus::Disabled), Some("stolen".to_owned())),
            _ => (Some(DeviceStatus::Enabled), None),
        };
        service.put_identity(&identity, &IfMatch::Any).await.ok()?;
        self.connect_all().await;
        Some(())
    }

    async fn write_twin(&mut self, step: Step) -> Option<()> {
        let (value, outcome) = self.write(self.devices[step.device], Way::Resolver, Payload::Twin).await;
        self.log(format!(
            "an app writes w{value} to the twin of {}: {outcome:?}",
            self.devices[step.device].id
        ));
        let is_written = outcome == Outcome::Acknowledged;
        // A failed write may have been applied, so the value is then unknown.
        // A leftover identity accepts writes, so no app can notice that a change of scope or an operator has misled it.
        let written = self.devices[step.device];
        let is_misled = written.is_astray
            && self
                .stored(written)
                .await
                .is_some_and(|mapping| Some(mapping.hub.as_str()) != written.hub && mapping.r#move.is_none());
        let is_known = is_written && !is_misled && !self.is_misfiled(written).await;
        self.devices[step.device].twin = is_known.then_some(value);
        is_written.then_some(())
    }

    pub async fn set_outage(&mut self, hub: &'static str, out: bool) -> Option<()> {
        self.log(format!("{hub} {}", if out { "fails" } else { "returns" }));
        self.bed.run(Command::Outage { service: hub.to_owned(), out }).await;
        if out {
            self.hubs_down.insert(hub);
        } else {
            self.hubs_down.remove(hub);
            self.hubs_returned_at.insert(hub, self.bed.clock.now());
        }
        self.connect_all().await;
        Some(())
    }
}

pub fn resolution_flag(resolution: v1::DriftResolution) -> &'static str {
    match resolution {
        v1::DriftResolution::Adopt => "--adopt",
        v1::DriftResolution::Enforce => "--enforce",
        v1::DriftResolution::Dismiss | v1::DriftResolution::Unspecified => "--dismiss",
    }
}
