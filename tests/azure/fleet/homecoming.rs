//! Ends a case with the loss of a hub and the way home. The operator accepts no loss of twins, and one device is closed.

use serde_json::json;

use super::case::{DEVICES, Trait};
use super::checks::Invariant;
use super::lockouts::Moment;
use super::world::{Fleet, Presence};
use crate::bed::HUBS;

impl Fleet {
    pub async fn check_homecoming(&mut self, has_registered: [bool; DEVICES]) {
        // These policies keep a device at its hub, or drop its twin at each registration.
        if self.has(Trait::NeverMoves) || self.has(Trait::Resets) {
            return;
        }
        let Some(lost) = self.devices[0].hub else { return };
        let mut members = Vec::new();
        for (index, device) in self.devices.into_iter().enumerate() {
            let has_scope = self.stored(device).await.is_some_and(|mapping| mapping.scope == device.scope());
            let works = has_registered[index] && self.presence(device).await == Presence::Enabled;
            members.extend((device.hub == Some(lost) && has_scope && works).then_some(index));
        }
        if members.is_empty() {
            return;
        }
        self.log("--- a hub is lost, and returns");
        let target = HUBS[usize::from(lost == HUBS[0])];
        self.berth("stamp uncordon s").await;
        for hub in [lost, target] {
            self.berth(&format!("hub update {hub} --state active --hard unlimited")).await;
        }
        for index in &members {
            self.bed
                .write_twin(self.devices[*index].id, lost, json!({ "kept": "old", "changed": "old" }))
                .await;
        }
        let closed = if members.len() > 1 { members.pop() } else { None };
        let mut lockout = closed.map(|index| self.plan_lockout(index));
        self.lock_out_at(Moment::BeforeOutage, &mut lockout, lost).await;
        self.leave(lost, target, &members).await;
        if let Some(index) = closed {
            self.keeps_failing(index).await;
            self.pass(120).await;
        }
        self.lock_out_at(Moment::AfterArrival, &mut lockout, lost).await;
        self.set_outage(lost, false).await;
        self.pass(60).await;
        self.check_lockout(lockout, lost);
        self.lock_out_at(Moment::AfterReturn, &mut lockout, lost).await;
        self.go_home(lost, target, &members).await;
        if let Some(index) = closed {
            self.register(index).await;
            self.pass(120).await;
        }
        self.check_lockout(lockout, lost);
        for index in members {
            self.check_twin_is_whole(index).await;
        }
    }

    async fn leave(&mut self, lost: &'static str, target: &'static str, members: &[usize]) {
        self.set_outage(lost, true).await;
        self.berth(&format!("evacuate {lost} --to {target} --source-lost --reason lost")).await;
        self.pass(120).await;
        for index in members {
            let id = self.devices[*index].id;
            if self.keeps_failing(*index).await || self.devices[*index].hub != Some(target) {
                return self.violate(Invariant::LostHubIsLeft, format!("{id} has not reached {target}"));
            }
            self.bed.write_twin(id, target, json!({ "changed": "new" })).await;
        }
        self.pass(120).await;
    }

    async fn go_home(&mut self, lost: &'static str, target: &'static str, members: &[usize]) {
        self.berth(&format!("hub uncordon {lost}")).await;
        let evacuation = self.migrations().await.pop().unwrap().name;
        let has_rolled_back =
            self.has(Trait::Regrets) && self.berth(&format!("migrate rollback {evacuation}")).await.is_some();
        if !has_rolled_back {
            self.berth(&format!("migrate complete {evacuation} --stragglers 5")).await;
            self.pass(120).await;
            let ids = Vec::from_iter(members.iter().map(|index| self.devices[*index].id)).join(" ");
            let refusal =
                self.try_berth(&format!("migrate create {ids} --to {lost} --automatic")).await.err();
            if refusal.is_some_and(|refusal| refusal.contains("TWIN_OVERWRITTEN")) {
                self.violate(Invariant::TwinsComeHome, format!("the return from {target} needs consent"));
            }
        }
        for _ in 0..2 {
            self.pass(120).await;
            for index in members {
                self.register(*index).await;
            }
        }
    }

    async fn check_twin_is_whole(&mut self, index: usize) {
        let (id, Some(hub)) = (self.devices[index].id, self.devices[index].hub) else { return };
        for values in self.bed.twin_values(id, hub).await {
            if values["kept"] != "old" || values["changed"] != "new" {
                self.violate(Invariant::TwinsComeHome, format!("{id} has {values} at {hub}"));
            }
        }
    }
}
