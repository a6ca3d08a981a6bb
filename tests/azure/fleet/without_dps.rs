//! The device of a case that has a fixed host name, with its steps and its checks.

use berth_azure::IfMatch;
use berth_azure::hub::Identity;
use berth_emulator::{Command, DeviceAtHub};

use super::case::Step;
use super::checks::Invariant;
use super::world::{Device, Fleet};
use crate::bed::{HUBS, device};

pub const PUMP: &str = "pump";

impl Fleet {
    pub async fn add_pump(&mut self) {
        self.pump = Some(Device { id: PUMP, ..Device::default() });
        self.reconfigure_pump(HUBS[0]).await.unwrap();
        self.bed.berth(&format!("device assign {PUMP} --hub {}", HUBS[0])).await;
    }

    /// Copies the identity. The device may then use the copy, and the operator may delete the old identity.
    pub async fn copy_pump(&mut self, mut step: Step) -> Option<()> {
        let old = self.pump?.hub.filter(|old| *old != HUBS[step.hub])?;
        if step.pick(&[false, false, true])? {
            return self.copy_identity(HUBS[step.hub]).await;
        }
        self.reconfigure_pump(HUBS[step.hub]).await?;
        if step.pick(&[false, true])? {
            self.log("its old identity is deleted");
            let _ = self.bed.hubs[old].attempts(1).delete_identity(&device(PUMP), &IfMatch::Any).await;
        }
        Some(())
    }

    /// Gives the device the host name that its migration asks for. Berth must notice that without a sweep.
    pub async fn send_pump_along(&mut self) -> Option<()> {
        let active = self.stored(self.pump?).await?.r#move?;
        let destination = if active.returning { active.from } else { active.to };
        self.reconfigure_pump(HUBS.into_iter().find(|hub| *hub == destination)?).await
    }

    async fn copy_identity(&mut self, hub: &str) -> Option<()> {
        if self.identity(PUMP, hub).is_none() {
            self.bed.hubs[hub]
                .attempts(1)
                .put_identity(&Identity::new(device(PUMP)), &IfMatch::Absent)
                .await
                .ok()?;
            self.log(format!("{PUMP} is copied to {hub}"));
        }
        Some(())
    }

    async fn reconfigure_pump(&mut self, hub: &'static str) -> Option<()> {
        self.copy_identity(hub).await?;
        self.log(format!("{PUMP} is given the host name {hub}"));
        self.pump_hubs.insert(hub);
        if let Some(old) = self.pump.as_mut()?.hub.replace(hub) {
            let _ = self
                .bed
                .azure
                .command(Command::Disconnect { hub: old.to_owned(), device: PUMP.to_owned() })
                .await;
        }
        self.connect_all().await;
        Some(())
    }

    /// Returns true if the device has changed its host name, and its new hub has yet to show the connection.
    pub fn has_unshown_move(&self, device: Device) -> bool {
        let is_unshown = |at: &DeviceAtHub| at.is_connected && !at.shows_connected;
        device.id == PUMP && self.pump_hubs.len() > 1 && self.bed.azure.device(PUMP).iter().any(is_unshown)
    }

    /// Checks that Berth has not observed the device at a hub that only has a copy.
    pub fn check_pump(&mut self) {
        let snapshot = self.bed.node.directory().newest();
        let Some(mapping) = snapshot.device(&PUMP.parse().unwrap()).unwrap() else { return };
        let hub = snapshot.topology().hub(mapping.hub.unwrap()).unwrap().name.as_str();
        if mapping.evidence.source.is_observer() && !self.pump_hubs.contains(hub) {
            self.violate(Invariant::CopiesMoveNothing, format!("{PUMP} has never used {hub}"));
        }
    }

    /// Returns the devices with and without DPS.
    pub fn all_devices(&self) -> Vec<Device> {
        self.devices.into_iter().chain(self.pump).collect()
    }
}
