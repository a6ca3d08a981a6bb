//! Sums up the losses of all chunks by kind.

use std::collections::{BTreeMap, BTreeSet};

use berth_client::v1::{self, ImportLossKind as Kind};
use berth_core::{counted, pluralize};

const DEVICES_LISTED_MAX: usize = 10;
const NAMES_LISTED_MAX: usize = 20;

#[derive(Debug, Default)]
pub(super) struct Loss {
    count: u64,
    ids: Vec<String>,
    names: BTreeSet<String>,
}

pub(super) fn add(totals: &mut BTreeMap<Kind, Loss>, chunk: &[v1::ImportLoss]) {
    for loss in chunk {
        let total = totals.entry(loss.kind()).or_default();
        total.count += loss.devices;
        total.ids.extend(loss.device_ids.iter().take(DEVICES_LISTED_MAX - total.ids.len()).cloned());
        if total.names.len() < NAMES_LISTED_MAX {
            total.names.extend(loss.names.iter().cloned());
        }
    }
}

impl Loss {
    pub(super) fn devices(&self) -> String {
        let more = if self.count > self.ids.len() as u64 { " and others" } else { "" };
        format!("{} (`{}`{more})", counted(self.count, "device"), self.ids.join("`, `"))
    }

    /// Lists the hubs or the labels.
    pub(super) fn names(&self, noun: &str) -> String {
        let list = Vec::from_iter(self.names.iter().map(String::as_str)).join("`, `");
        let more = if self.names.len() >= NAMES_LISTED_MAX { " and possibly others" } else { "" };
        format!("{} `{list}`{more}", pluralize(noun, self.names.len() as u64))
    }
}
