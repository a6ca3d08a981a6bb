//! Notices the end of a large load. The newest backup would otherwise lack its devices for a whole interval.

use berth_core::{Mapping, Revision};
use berth_reconcile::fold_devices;
use berth_store::machine::Snapshot;

#[derive(Default)]
pub(super) struct Growth {
    /// The devices of the newest backup.
    backed_up: Option<u64>,
    /// The devices at the previous check.
    previous: u64,
}

impl Growth {
    pub(super) fn backed_up(&mut self, devices: u64) {
        self.backed_up = Some(devices);
    }

    /// Returns true if the fleet has grown by a tenth since the backup at `revision`, and hardly since the previous call.
    pub(super) async fn has_ended(&mut self, snapshot: &Snapshot, revision: Revision) -> bool {
        if self.backed_up.is_none() {
            // The target does not show how many devices a former leader has backed up.
            let count = |(count, revision): &mut (u64, Revision), _: &str, mapping: &Mapping| {
                *count += u64::from(mapping.revision <= *revision);
            };
            self.backed_up = fold_devices(snapshot, (0, revision), count).await.ok().map(|(count, _)| count);
        }
        self.observe(snapshot.device_count())
    }

    fn observe(&mut self, devices: u64) -> bool {
        let previous = std::mem::replace(&mut self.previous, devices);
        let has_grown = self.backed_up.is_some_and(|backed_up| devices > backed_up + backed_up / 10);
        has_grown && devices <= previous + previous / 100
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_is_backed_up_once_it_has_ended() {
        let mut growth = Growth::default();
        growth.backed_up(0);
        assert_eq!(
            [0, 2_000, 5_000, 5_010].map(|devices| growth.observe(devices)),
            [false, false, false, true]
        );
        growth.backed_up(5_010);
        assert_eq!([5_400, 5_400].map(|devices| growth.observe(devices)), [false, false]);
    }
}
