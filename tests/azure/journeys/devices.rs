//! The devices of a journey, and what they and their operator do in Azure.

use berth_azure::dps::{Attestation, IndividualEnrollment, ReprovisionPolicy};
use berth_azure::hub::{DeviceStatus, Identity};
use berth_azure::{DeviceKey, IfMatch, Secret, SharedKey};
use berth_emulator::{Assignment, Command};

use super::{A, B};
use crate::bed::{AzureBed, SCOPE, device, realistic_emulator};
use crate::{KEY, OTHER_KEY};

/// With these quotas, no budget decides a line.
const QUOTA_FACTOR: u32 = 100;
pub const SUSPENDED: &str = "dps-suspended";

#[derive(Clone, Copy)]
pub struct Device {
    pub id: &'static str,
    /// The hub that DPS has assigned last, or the fixed host name.
    pub hub: &'static str,
    pub uses_dps: bool,
    /// It has an individual enrollment. Otherwise it uses the group, or no DPS.
    is_enrolled: bool,
    /// It neither connects nor registers again.
    sleeps: bool,
    /// The second hub has an identity for it.
    has_copy: bool,
    standing: Standing,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    Enabled,
    /// Its identity is disabled for a while, without a status reason.
    Suspended,
    /// Its identity is disabled with a status reason. Its enrollment stays enabled.
    Revoked,
}

const DPS: Device = Device {
    id: "dps",
    hub: A,
    uses_dps: true,
    is_enrolled: true,
    sleeps: false,
    has_copy: false,
    standing: Standing::Enabled,
};
const FIXED: Device = Device { id: "fixed", uses_dps: false, is_enrolled: false, ..DPS };
const DEVICES: [Device; 11] = [
    DPS,
    Device { id: "dps-sleeper", sleeps: true, ..DPS },
    Device { id: "dps-copied-sleeper", sleeps: true, has_copy: true, ..DPS },
    Device { id: "dps-revoked", standing: Standing::Revoked, ..DPS },
    Device { id: SUSPENDED, standing: Standing::Suspended, ..DPS },
    Device { id: "group-sleeper", is_enrolled: false, sleeps: true, ..DPS },
    FIXED,
    Device { id: "fixed-sleeper", sleeps: true, ..FIXED },
    Device { id: "fixed-revoked", standing: Standing::Revoked, ..FIXED },
    Device { id: "fixed-enrolled", is_enrolled: true, ..FIXED },
    Device { id: "fixed-enrolled-sleeper", is_enrolled: true, sleeps: true, ..FIXED },
];

pub struct Journey {
    pub name: &'static str,
    pub bed: AzureBed,
    pub devices: [Device; 11],
    pub is_source_lost: bool,
    pub lines: String,
}

impl Journey {
    /// Starts with all devices on the first hub, and an empty directory.
    pub async fn start(name: &'static str) -> Self {
        let bed = AzureBed::real_time(realistic_emulator().without_quotas(), QUOTA_FACTOR).await;
        let mut journey = Self { name, bed, devices: DEVICES, is_source_lost: false, lines: String::new() };
        journey.bed.create_group().await;
        for device in DEVICES {
            journey.create(device).await;
        }
        journey.restart_devices().await;
        journey.pass_time().await;
        journey
    }

    async fn create(&self, device: Device) {
        if device.is_enrolled {
            let keys = Attestation::symmetric(Secret::new(KEY.to_owned()), Secret::new(OTHER_KEY.to_owned()));
            let mut enrollment = IndividualEnrollment::new(device.id.parse().unwrap(), keys);
            enrollment.iot_hubs = Some(vec![A.parse().unwrap()]);
            enrollment.reprovision_policy = Some(ReprovisionPolicy::migrate());
            self.bed.dps.put_enrollment(&enrollment, &IfMatch::Absent).await.unwrap();
        }
        if device.uses_dps && device.is_enrolled {
            self.register(device.id).await.unwrap();
        } else if device.uses_dps {
            self.bed.register_by_group(device.id).await;
        }
        self.put_identity(device.id, A, device.standing).await;
        if device.has_copy {
            self.put_identity(device.id, B, device.standing).await;
        }
    }

    fn has_identity(&self, id: &str, hub: &str) -> bool {
        self.bed.azure.identities(hub).iter().any(|(other, _)| other == id)
    }

    async fn put_identity(&self, id: &str, hub: &str, standing: Standing) {
        let service = &self.bed.hubs[hub];
        let (mut identity, condition) = if self.has_identity(id, hub) {
            (service.identity(&device(id)).await.unwrap(), IfMatch::Any)
        } else {
            (Identity::new(device(id)), IfMatch::Absent)
        };
        let is_enabled = standing == Standing::Enabled;
        identity.status = Some(if is_enabled { DeviceStatus::Enabled } else { DeviceStatus::Disabled });
        identity.status_reason = (standing == Standing::Revoked).then(|| "stolen".to_owned());
        service.put_identity(&identity, &condition).await.unwrap();
    }

    /// Copies identities to the second hub, with their status.
    pub async fn copy_identities(&self, is_selected: fn(&Device) -> bool) {
        for device in self.devices.into_iter().filter(is_selected) {
            self.put_identity(device.id, B, device.standing).await;
        }
    }

    /// Enables the identity of the suspended device, if `hub` has one.
    pub async fn end_suspension(&self, hub: &str) {
        if self.has_identity(SUSPENDED, hub) {
            self.put_identity(SUSPENDED, hub, Standing::Enabled).await;
        }
    }

    /// Reconfigures the devices without DPS. As the manual says, a sleeper keeps only its new identity enabled.
    pub async fn set_host_names(&mut self, hub: &'static str) {
        for (index, device) in self.devices.into_iter().enumerate() {
            if device.uses_dps || device.hub == hub || device.standing == Standing::Revoked {
                continue;
            }
            if device.sleeps {
                self.put_identity(device.id, hub, Standing::Enabled).await;
                if !self.is_source_lost {
                    self.put_identity(device.id, device.hub, Standing::Suspended).await;
                }
            }
            self.reconnect(index, hub).await;
        }
    }

    /// Restarts the devices that are awake. One whose registration fails keeps its hub.
    pub async fn restart_devices(&mut self) {
        for (index, device) in self.devices.into_iter().enumerate() {
            let mut hub = device.hub;
            if device.uses_dps && !device.sleeps {
                hub = self.register(device.id).await.unwrap_or(hub);
            }
            self.reconnect(index, hub).await;
        }
    }

    /// Returns the hub that DPS has assigned.
    async fn register(&self, id: &str) -> Option<&'static str> {
        let key = SharedKey::decode(&Secret::new(KEY.to_owned())).unwrap();
        self.bed.register_with(id, DeviceKey::Held(key)).await;
        if self.assignment(id).status == "assigning" {
            self.bed.within(10, async || self.assignment(id).status != "assigning").await;
        }
        let record = self.assignment(id);
        [A, B].into_iter().find(|hub| record.status == "assigned" && record.hub.as_deref() == Some(*hub))
    }

    fn assignment(&self, id: &str) -> Assignment {
        self.bed.azure.assignments(SCOPE).into_iter().find(|record| record.registration_id == id).unwrap()
    }

    /// A hub refuses these commands if it is down, or the identity is missing or disabled.
    async fn reconnect(&mut self, index: usize, hub: &'static str) {
        let Device { id, hub: old, sleeps, .. } = self.devices[index];
        self.devices[index].hub = hub;
        let azure = &self.bed.azure;
        if old != hub {
            let _ = azure.command(Command::Disconnect { hub: old.to_owned(), device: id.to_owned() }).await;
        }
        if !sleeps {
            let _ = azure.command(Command::Connect { hub: hub.to_owned(), device: id.to_owned() }).await;
        }
    }

    /// Outlasts the lags of Azure, the margin for clock skew and the caches.
    pub async fn pass_time(&self) {
        self.bed.pass_minutes(2, 20).await;
    }
}
