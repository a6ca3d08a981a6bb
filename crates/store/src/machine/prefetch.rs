//! Loads the pages of an entry into the CPU cache. `decide` reads one row after the other, and would wait for each miss.

use berth_core::{Command, Proposal};

use super::keys;
use super::meta::MachineMeta;
use crate::pages::{Root, TableId};

pub(super) fn prefetch(root: &Root<MachineMeta>, proposals: &[Proposal]) {
    let assigns = proposals.iter().flat_map(|proposal| match &proposal.command {
        Command::Assign(assign) => std::slice::from_ref(assign),
        Command::BatchAssign(batch) => batch,
        _ => &[],
    });
    let devices = assigns.map(|assign| root.hash_of(TableId::Devices, keys::device(&assign.device)));
    root.prefetch(TableId::Devices, &Vec::from_iter(devices));
    let requests = proposals.iter().filter_map(|proposal| proposal.request_id.as_ref());
    let replies = requests.map(|id| root.hash_of(TableId::Replies, keys::reply(id)));
    root.prefetch(TableId::Replies, &Vec::from_iter(replies));
}
