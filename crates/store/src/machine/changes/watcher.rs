//! Turns the change log into the messages of a watch stream, a bounded amount at a time.

use std::collections::{BTreeSet, VecDeque};

use berth_core::Revision;
use berth_proto::convert::time_message;
use berth_proto::internal::ChangeGroup;
use berth_proto::v1::{Change, DeviceEvent, DeviceFilter, DeviceState, WatchResponse};
use prost::Message;

use super::expand::{Expansion, Flips, OneDevice};
use super::groups::{FlipRef, Groups, take_device, with_registration};
use super::rows::StoredRow;
use super::seek::{HistoryError, Start, log_from, seek};
use crate::machine::{RowDamage, Snapshot};

/// A message ends after this many bytes of events, and so does a step. The limit is small, because a stalled stream
/// keeps one step in memory, often as JSON.
const BYTES_PER_STEP: usize = 4 * 1024;
/// A step also ends after this many rows and groups, which take a few milliseconds.
const WORK_PER_STEP: u32 = 2_048;
/// The work of reading some devices of a flip.
const WORK_PER_SCAN: u32 = 256;
/// The work of reading one page of initial devices. A stalled stream holds the rest of that page.
const WORK_PER_PAGE: u32 = 8;
/// A watcher that is at most this many rows behind is live.
const LIVE_ROWS_MAX: u64 = 256;

/// The events that a watcher reports.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Selection {
    /// Its names must be as the topology stores them.
    pub filter: DeviceFilter,
    /// Empty selects all devices.
    pub devices: BTreeSet<Vec<u8>>,
    pub detail: Detail,
    /// The last revision to report.
    pub until: Option<Revision>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Detail {
    #[default]
    Devices,
    /// Reports a flip as a wave.
    Compact,
    /// Also counts the devices of a change instead of listing them.
    Summary,
}

/// A message without its header.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Delivery<M = WatchResponse> {
    pub revision: Revision,
    /// Everything up to `revision` is now delivered, so the stream can resume from it.
    pub is_resumable: bool,
    pub is_initial: bool,
    pub message: M,
}

/// A point in the change log between two revisions.
#[derive(Debug, Clone, Copy, Default)]
pub struct Bookmark {
    /// The revision before the point.
    pub revision: Revision,
    next_row: u64,
}

/// A position in the change log. It holds no snapshot, and at most one chunk of a flip's devices.
pub struct Watcher {
    selection: Selection,
    one_device: Option<OneDevice>,
    next_row: u64,
    /// The revision that is being read, or else the last one that was read.
    revision: Revision,
    /// The row with the cause of `revision`. Set until its record ends.
    cause_row: Option<u64>,
    /// That cause, if it is already decoded.
    cause: Option<Change>,
    expansion: Option<Expansion>,
    /// The next page of initial devices. They follow the changes up to their snapshot.
    initial_page: Option<u32>,
    /// Selected groups whose devices are not in a message yet.
    groups: VecDeque<ChangeGroup>,
    /// The message that is being filled, and the size of its events.
    draft: Option<(WatchResponse, usize)>,
    ready: Vec<Delivery>,
    ready_bytes: usize,
}

impl Watcher {
    /// With `initial`, the watcher also reports all selected devices of `snapshot`.
    pub fn new(
        snapshot: &Snapshot,
        selection: Selection,
        start: Start,
        initial: bool,
    ) -> Result<Self, HistoryError> {
        let (next_row, revision) = seek(snapshot, start)?;
        let only_id = selection.devices.first().filter(|_| selection.devices.len() == 1);
        Ok(Self {
            one_device: only_id.map(|id| OneDevice::new(id)),
            selection,
            next_row,
            revision,
            cause_row: None,
            cause: None,
            expansion: None,
            initial_page: initial.then_some(0),
            groups: VecDeque::new(),
            draft: None,
            ready: Vec::new(),
            ready_bytes: 0,
        })
    }

    /// Returns a message without events.
    pub fn progress(&self) -> Delivery {
        let is_resumable = self.cause_row.is_none() && self.initial_page.is_none();
        Delivery { revision: self.revision, is_resumable, ..Delivery::default() }
    }

    pub fn selection(&self) -> &Selection {
        &self.selection
    }

    /// Returns `None` within a revision, and until the initial devices are delivered.
    pub fn bookmark(&self) -> Option<Bookmark> {
        self.progress().is_resumable.then_some(Bookmark { revision: self.revision, next_row: self.next_row })
    }

    /// Moves from this watcher's bookmark to a later one, without reading the changes between them.
    pub fn skip_to(&mut self, bookmark: Bookmark) {
        (self.revision, self.next_row) = (bookmark.revision, bookmark.next_row);
    }

    /// While this returns a revision, all steps must read one snapshot that includes it.
    pub fn fixed_snapshot(&self) -> Option<Revision> {
        (self.expansion.is_some() || self.initial_page.is_some()).then_some(self.revision)
    }

    /// Returns true if the next step is short.
    pub fn is_live(&self, snapshot: &Snapshot) -> bool {
        let end = snapshot.meta().changes.map_or(0, |log| log.next_row);
        self.fixed_snapshot().is_none() && end.saturating_sub(self.next_row) <= LIVE_ROWS_MAX
    }

    /// Returns true if everything up to `revision` is delivered.
    pub fn has_passed(&self, revision: Revision) -> bool {
        self.revision >= revision && self.progress().is_resumable
    }

    /// Returns the next messages, if it finds any within its budget.
    pub fn step(&mut self, snapshot: &Snapshot) -> Result<Vec<Delivery>, HistoryError> {
        let (was_fixed, mut work) = (self.fixed_snapshot().is_some(), 0);
        while work < WORK_PER_STEP
            && self.ready_bytes < BYTES_PER_STEP
            && was_fixed == self.fixed_snapshot().is_some()
        {
            work += 1;
            if let Some(group) = self.groups.pop_front() {
                self.report_devices(snapshot, group)?;
            } else if let Some(expansion) = &mut self.expansion {
                let groups = expansion.step(snapshot)?;
                self.expansion.take_if(|expansion| expansion.is_done());
                self.select(groups);
                work += WORK_PER_SCAN;
            } else if !self.read_row(snapshot)? {
                if self.initial_page.is_none() {
                    break;
                }
                self.read_initial(snapshot)?;
                work += WORK_PER_PAGE;
            }
        }
        self.ready_bytes = 0;
        Ok(std::mem::take(&mut self.ready))
    }

    /// Reads the next row. Returns false at the end of the log.
    fn read_row(&mut self, snapshot: &Snapshot) -> Result<bool, HistoryError> {
        let (number, log) = (self.next_row, log_from(snapshot, self.next_row)?);
        let last = snapshot.revision().min(self.selection.until.unwrap_or(snapshot.revision()));
        let row = (number < log.next_row).then(|| StoredRow::read(snapshot.rows(), number)).transpose()?;
        let row = row.filter(|row| row.revision <= last);
        if row.as_ref().is_none_or(|row| row.revision != self.revision) && self.cause_row.is_some() {
            self.finish_message(self.initial_page.is_none());
            (self.cause_row, self.cause) = (None, None);
        }
        let Some(row) = row else {
            self.revision = self.revision.max(last);
            return Ok(false);
        };
        (self.next_row, self.revision) = (number + 1, row.revision);
        if row.has_cause() {
            self.cause_row = Some(number);
        }
        let is_relevant = row.is_implicit() || self.one_device.as_ref().is_none_or(|one| one.may_be_in(&row));
        if self.cause_row.is_none() || !is_relevant {
            return Ok(true);
        }
        let (time, row) = (row.time, row.decode()?);
        self.select(row.groups.into_iter().filter(|group| group.flip == 0));
        self.cause = row.change.map(|change| Change { time: Some(time_message(time)), ..change });
        if self.cause.as_ref().is_some_and(|change| change.restored_from.is_some()) {
            self.message_with_room(snapshot, 0)?;
        }
        if self.selection.devices.is_empty() {
            for object in row.objects {
                self.message_with_room(snapshot, object.encoded_len())?.objects.push(object);
            }
        }
        let flips = Flips { row: number, migration: row.migration, waves: row.waves };
        match &mut self.one_device {
            _ if flips.waves.is_empty() => {}
            _ if self.selection.detail != Detail::Devices => {
                self.message_with_room(snapshot, 0)?.waves.extend(flips.waves);
            }
            Some(one) => {
                let moves = one.moves_by(snapshot, &flips)?;
                self.select(moves);
            }
            None => self.expansion = Some(Expansion::new(flips)),
        }
        Ok(true)
    }

    /// Reads some initial devices, or ends them.
    fn read_initial(&mut self, snapshot: &Snapshot) -> Result<(), RowDamage> {
        let Some(page) = self.initial_page else { return Ok(()) };
        let (mut groups, end) = (Groups::default(), snapshot.device_pages());
        if page >= end {
            self.finish_message(false);
            self.initial_page = None;
            self.ready.push(self.progress());
            return Ok(());
        }
        let mut add =
            |id: &[u8], mapping| groups.add(snapshot.meta(), FlipRef::default(), id, None, Some(&mapping));
        if self.selection.devices.is_empty() {
            self.initial_page = Some(page + 1);
            snapshot.devices_in_page(page, |id, mapping| add(id.as_bytes(), mapping))?;
        } else {
            self.initial_page = Some(end);
            for id in &self.selection.devices {
                if let Some(mapping) =
                    crate::machine::view::device(snapshot.rows(), snapshot.migrations(), id)?
                {
                    add(id, mapping);
                }
            }
        }
        self.select(groups.resolve(snapshot.meta(), &[]));
        Ok(())
    }

    fn select(&mut self, groups: impl IntoIterator<Item = ChangeGroup>) {
        let filter = &self.selection.filter;
        let is_selected =
            |group: &ChangeGroup| group.before.iter().chain(&group.after).any(|state| matches(filter, state));
        self.groups.extend(groups.into_iter().filter(is_selected));
    }

    /// Adds the group's devices to messages, and keeps those that exceed the step's budget.
    fn report_devices(&mut self, snapshot: &Snapshot, mut group: ChangeGroup) -> Result<(), HistoryError> {
        let mut packed = &group.devices[..];
        while !packed.is_empty() && self.ready_bytes < BYTES_PER_STEP {
            let (id, epoch, [old, new]) = take_device(&mut packed, group.base_epoch)?;
            if !self.selection.devices.is_empty() && !self.selection.devices.contains(id) {
                continue;
            }
            if self.selection.detail == Detail::Summary {
                summarize(self.message_with_room(snapshot, 0)?, id, &group);
                continue;
            }
            let device_id = String::from_utf8_lossy(id).into_owned();
            let (before, after) = match packed {
                [] => (group.before.take(), group.after.take()),
                _ => (group.before.clone(), group.after.clone()),
            };
            let before = before.map(|state| with_registration(state, old));
            let after = after.map(|state| with_registration(state, new));
            let event = DeviceEvent { device_id, epoch, before, after };
            self.message_with_room(snapshot, event.encoded_len() + 4)?.devices.push(event);
        }
        if !packed.is_empty() {
            self.groups.push_front(ChangeGroup { devices: group.devices.slice_ref(packed), ..group.clone() });
        }
        Ok(())
    }

    /// Returns the message for the next event. A full message ends only now, so a revision's last message has events.
    fn message_with_room(
        &mut self,
        snapshot: &Snapshot,
        bytes: usize,
    ) -> Result<&mut WatchResponse, HistoryError> {
        if self.draft.as_ref().is_some_and(|(_, size)| *size >= BYTES_PER_STEP) {
            self.finish_message(false);
        }
        let change = if self.draft.is_none() { self.cause(snapshot)? } else { None };
        let (message, size) = self.draft.get_or_insert_with(|| {
            let size = change.as_ref().map_or(0, Message::encoded_len);
            (WatchResponse { change, ..WatchResponse::default() }, size)
        });
        *size += bytes;
        Ok(message)
    }

    fn cause(&mut self, snapshot: &Snapshot) -> Result<Option<Change>, HistoryError> {
        let Some(number) = self.cause_row.filter(|_| self.cause.is_none()) else {
            return Ok(self.cause.take());
        };
        log_from(snapshot, number)?;
        let row = StoredRow::read(snapshot.rows(), number)?;
        Ok(row.decode()?.change.map(|change| Change { time: Some(time_message(row.time)), ..change }))
    }

    fn finish_message(&mut self, is_resumable: bool) {
        if let Some((message, size)) = self.draft.take() {
            let is_initial = self.cause_row.is_none();
            self.ready.push(Delivery { revision: self.revision, is_resumable, is_initial, message });
            self.ready_bytes += size;
        }
    }
}

fn matches(filter: &DeviceFilter, state: &DeviceState) -> bool {
    let allows = |wanted: &str, actual: &str| wanted.is_empty() || wanted == actual;
    allows(&filter.hub, &state.hub)
        && allows(&filter.stamp, &state.stamp)
        && allows(&filter.scope, &state.scope)
        && (filter.statuses.is_empty() || filter.statuses.contains(&state.status))
        && filter.labels.iter().all(|(key, value)| state.labels.get(key) == Some(value))
}

/// Counts one device of `group`.
fn summarize(message: &mut WatchResponse, id: &[u8], group: &ChangeGroup) {
    let [from, to] =
        [&group.before, &group.after].map(|state| state.as_ref().map(|state| state.hub.as_str()));
    let is_first = message.summary.is_none();
    let summary = message.summary.get_or_insert_default();
    let id = std::str::from_utf8(id).ok();
    for (common, own) in [(&mut summary.device_id, id), (&mut summary.from, from), (&mut summary.to, to)] {
        if is_first {
            own.unwrap_or_default().clone_into(common);
        } else if Some(common.as_str()) != own {
            common.clear();
        }
    }
    *match (from, to) {
        (None, _) => &mut summary.created,
        (_, None) => &mut summary.removed,
        _ if from != to => &mut summary.moved,
        _ => &mut summary.updated,
    } += 1;
}
