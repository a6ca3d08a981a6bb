//! Assigns members to waves.

use super::{Migration, MigrationSpec, WaveSize, share_bucket};
use crate::{DeviceId, WaveNo};

/// Makes wave shares independent of the selector's share.
const WAVE_SALT: u64 = 1;

/// Assigns devices to waves in staging order.
#[derive(Debug, Clone)]
pub struct WaveCursor {
    /// The remaining quota of each wave.
    waves: Vec<WaveQuota>,
}

#[derive(Debug, Clone, Copy)]
enum WaveQuota {
    Devices(u64),
    Share { from: u16, to: u16, is_empty: bool },
    Rest,
}

impl WaveCursor {
    /// Continues after the members that are already staged.
    pub fn resume(migration: &Migration) -> Self {
        let mut cursor = Self::new(&migration.spec);
        for (quota, wave) in cursor.waves.iter_mut().zip(&migration.waves) {
            let staged = wave.tally().total();
            match quota {
                WaveQuota::Devices(remaining) => *remaining = remaining.saturating_sub(staged),
                WaveQuota::Share { is_empty, .. } => *is_empty = staged == 0,
                WaveQuota::Rest => {}
            }
        }
        cursor
    }

    pub fn new(spec: &MigrationSpec) -> Self {
        let mut from = 0u16;
        let waves = spec.waves.iter().map(|size| match size {
            WaveSize::Devices(devices) => WaveQuota::Devices(*devices),
            WaveSize::Parts(parts) => {
                let to = from.saturating_add(*parts);
                let quota = WaveQuota::Share { from, to, is_empty: true };
                from = to;
                quota
            }
            WaveSize::Rest => WaveQuota::Rest,
        });
        Self { waves: waves.collect() }
    }

    /// Returns the wave of retired devices. They count toward no wave's size.
    pub fn last(&self) -> WaveNo {
        WaveNo(u16::try_from(self.waves.len().saturating_sub(1)).unwrap_or(u16::MAX))
    }

    /// Assigns the device to the first wave that accepts it.
    pub fn assign(&mut self, device: &DeviceId) -> WaveNo {
        let share = share_bucket(device, WAVE_SALT);

        let index = self.waves.iter_mut().position(|quota| match quota {
            WaveQuota::Devices(0) => false,
            WaveQuota::Devices(remaining) => {
                *remaining -= 1;
                true
            }
            // In a small fleet, no ID may fall into the share. An empty canary wave would release the next one at once.
            WaveQuota::Share { from, to, is_empty } => {
                std::mem::take(is_empty) || (*from..*to).contains(&share)
            }
            WaveQuota::Rest => true,
        });
        index.and_then(|index| u16::try_from(index).ok()).map_or(self.last(), WaveNo)
    }
}
