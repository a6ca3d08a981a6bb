//! The places of a bulk change's twin writes in the lines of their devices. See [`crate::write_order`].

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;

use super::format::BulkItem;
use crate::write_order::{Place, WriteOrder};

/// One place for each device. It also stands for the twins of the device's modules.
pub(super) struct Places<'a>(Mutex<BTreeMap<&'a str, Place<'a>>>);

impl<'a> Places<'a> {
    pub(super) fn take(order: &'a WriteOrder, items: &'a [BulkItem]) -> Self {
        let writes = items.iter().filter(|item| item.writes_only_twin());
        let devices = BTreeSet::from_iter(writes.map(|item| item.device.as_str()));
        let places = BTreeMap::from_iter(devices.into_iter().map(|device| (device, order.join(device))));
        // The lookup of one item can take seconds, as at a hub that hangs. Writes to the other devices must not wait for it.
        places.values().for_each(Place::set_sent);
        Self(Mutex::new(places))
    }

    pub(super) fn set_waiting(&self, item: &BulkItem) {
        self.0.lock().get(item.device.as_str()).inspect(|place| place.set_waiting());
    }

    pub(super) fn is_behind_a_wait(&self, item: &BulkItem) -> bool {
        item.writes_only_twin()
            && self.0.lock().get(item.device.as_str()).is_some_and(Place::is_behind_a_wait)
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
