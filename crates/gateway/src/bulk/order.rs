//! The places of a bulk change's twin writes in the lines of their devices. See [`crate::write_order`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;

use super::format::BulkItem;
use crate::write_order::{Place, TURN_WAIT_MAX, WriteOrder};

/// One place for each device. It also stands for the twins of the device's modules.
pub(super) struct Places<'a>(Mutex<BTreeMap<&'a str, Arc<Place<'a>>>>);

impl<'a> Places<'a> {
    pub(super) fn take(order: &'a WriteOrder, items: &'a [BulkItem]) -> Self {
        let writes = items.iter().filter(|item| item.writes_only_twin());
        let devices = BTreeSet::from_iter(writes.map(|item| item.device.as_str()));
        let places = devices.into_iter().map(|device| (device, Arc::new(order.join(device))));
        Self(Mutex::new(places.collect()))
    }

    fn of(&self, item: &BulkItem) -> Option<Arc<Place<'a>>> {
        self.0.lock().get(item.device.as_str()).cloned()
    }

    pub(super) fn set_waiting(&self, item: &BulkItem) {
        self.of(item).inspect(|place| place.set_waiting());
    }

    pub(super) fn free_line(&self, item: &BulkItem) {
        self.of(item).inspect(|place| place.free_line());
    }

    /// Returns false if the item may not go yet. It does not wait behind a wait, because the other items would wait too.
    ///
    /// The item counts as sent from here on. The search for another item can take seconds at a hub that hangs, and writes
    /// to this device must not wait for that.
    pub(super) async fn take_turn(&self, item: &BulkItem) -> bool {
        if !item.writes_only_twin() {
            return true;
        }
        let Some(place) = self.of(item) else { return true };
        let has_turn = !place.is_behind_a_wait() && place.turn(TURN_WAIT_MAX).await;
        if has_turn {
            place.set_sent();
        }
        has_turn
    }

    pub(super) fn leave(&self, item: &BulkItem) {
        self.0.lock().remove(item.device.as_str());
    }

    /// Gives up the places of the `items` of a pass, apart from those that are `missing` or `held`.
    pub(super) fn end_pass<'i>(
        &self,
        items: &[&BulkItem],
        missing: impl Iterator<Item = &'i BulkItem>,
        held: impl Iterator<Item = &'i BulkItem>,
    ) {
        let missing = missing.inspect(|item| self.set_waiting(item));
        let open = BTreeSet::from_iter(missing.chain(held).map(|item| item.device.as_str()));
        for item in items.iter().filter(|item| !open.contains(item.device.as_str())) {
            self.leave(item);
        }
    }
}
