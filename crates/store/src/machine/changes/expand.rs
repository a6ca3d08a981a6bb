//! Finds the devices that a flip moved: first in the members' rows, then in the deferred groups after the flip.

use berth_core::{ChunkNo, MigrationNo};
use berth_proto::internal::ChangeGroup;
use berth_proto::v1::WaveEvent;
use memchr::memmem::Finder;

use super::groups::{Groups, take_device};
use super::rows::StoredRow;
use super::seek::{HistoryError, log_from};
use crate::machine::view::stored_device;
use crate::machine::{RowDamage, Snapshot};
use crate::pages::TableId;

/// Rows that one call searches for deferred groups.
const ROWS_PER_STEP: u64 = 4_096;

/// The flips of one row.
pub(super) struct Flips {
    pub(super) row: u64,
    pub(super) migration: u32,
    pub(super) waves: Vec<WaveEvent>,
}

impl Flips {
    fn includes(&self, group: &ChangeGroup) -> bool {
        group.migration == self.migration
            && self.waves.iter().any(|wave| (wave.wave, wave.flip) == (group.wave, group.flip))
    }
}

/// Lists all devices of some flips. Every step must read the same snapshot.
pub(super) struct Expansion {
    flips: Flips,
    chunk: u32,
    row: u64,
    /// Devices that have not been found yet.
    remaining: u64,
}

impl Expansion {
    pub(super) fn new(flips: Flips) -> Self {
        Self {
            chunk: 0,
            row: flips.row + 1,
            remaining: flips.waves.iter().map(|wave| wave.devices).sum(),
            flips,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.remaining == 0
    }

    /// Returns the devices of one chunk or one row.
    pub(super) fn step(&mut self, snapshot: &Snapshot) -> Result<Vec<ChangeGroup>, HistoryError> {
        let end = log_from(snapshot, self.row)?.next_row;
        let no = MigrationNo(self.flips.migration);
        let head = snapshot.migrations().get(no).map(|migration| &migration.head);
        let open_chunks = head.map_or(0..0, |head| head.finalized_chunks.max(self.chunk)..head.chunks);
        let groups = if !open_chunks.is_empty() {
            self.chunk = open_chunks.start + 1;
            self.pending_in_chunk(snapshot, no, ChunkNo(open_chunks.start))?
        } else if self.row < end {
            self.next_deferred(snapshot, end.min(self.row + ROWS_PER_STEP))?
        } else {
            let problem = format!("{} devices of a flip of migration {no} are missing", self.remaining);
            return Err(RowDamage::new(TableId::Changes, problem).into());
        };
        for group in &groups {
            let mut packed = &group.devices[..];
            while !packed.is_empty() {
                take_device(&mut packed, 0)?;
                self.remaining = self.remaining.saturating_sub(1);
            }
        }
        Ok(groups)
    }

    fn pending_in_chunk(
        &self,
        snapshot: &Snapshot,
        no: MigrationNo,
        chunk: ChunkNo,
    ) -> Result<Vec<ChangeGroup>, RowDamage> {
        let mut groups = Groups::default();
        for (id, wave) in snapshot.chunk(no, chunk)?.map(|chunk| chunk.members).unwrap_or_default() {
            let id = id.as_str().as_bytes();
            if let Some(flip) = self.flips.waves.iter().find(|flip| flip.wave == u32::from(wave.0))
                && let Some(stored) = stored_device(snapshot.rows(), id)?
                && stored.member.is_some_and(|member| member.migration == no)
            {
                groups.add_flip(snapshot.meta(), id, &stored, flip.flip as u16);
            }
        }
        Ok(groups.resolve(snapshot.meta(), &[]))
    }

    fn next_deferred(&mut self, snapshot: &Snapshot, end: u64) -> Result<Vec<ChangeGroup>, RowDamage> {
        let mut groups = Vec::new();
        while groups.is_empty() && self.row < end {
            let row = StoredRow::read(snapshot.rows(), self.row)?;
            self.row += 1;
            if row.has_deferred() {
                groups.extend(row.decode()?.groups.into_iter().filter(|group| self.flips.includes(group)));
            }
        }
        Ok(groups)
    }
}

/// Finds one device's moves by all flips in one pass, so that its history does not search the log once per flip.
pub(super) struct OneDevice {
    id: Finder<'static>,
    /// Each group has only this device.
    moves: Vec<ChangeGroup>,
    /// `moves` is complete for the flips before this row.
    known_until: u64,
}

impl OneDevice {
    pub(super) fn new(id: &[u8]) -> Self {
        Self { id: Finder::new(id).into_owned(), moves: Vec::new(), known_until: 0 }
    }

    pub(super) fn may_be_in(&self, row: &StoredRow<'_>) -> bool {
        row.may_name(&self.id)
    }

    pub(super) fn moves_by(
        &mut self,
        snapshot: &Snapshot,
        flips: &Flips,
    ) -> Result<Vec<ChangeGroup>, HistoryError> {
        if flips.row >= self.known_until {
            self.known_until = log_from(snapshot, flips.row)?.next_row;
            self.moves = self.pending(snapshot)?;
            for number in flips.row..self.known_until {
                let row = StoredRow::read(snapshot.rows(), number)?;
                if row.has_deferred() && self.may_be_in(&row) {
                    row.decode()?.groups.into_iter().try_for_each(|group| self.keep_own(group))?;
                }
            }
        }
        Ok(self.moves.extract_if(.., |group| flips.includes(group)).collect())
    }

    fn pending(&self, snapshot: &Snapshot) -> Result<Vec<ChangeGroup>, RowDamage> {
        let (id, mut groups) = (self.id.needle(), Groups::default());
        if let Some(stored) = stored_device(snapshot.rows(), id)? {
            groups.add_pending(snapshot.meta(), id, stored);
        }
        Ok(groups.resolve(snapshot.meta(), &[]))
    }

    fn keep_own(&mut self, group: ChangeGroup) -> Result<(), RowDamage> {
        let mut packed = &group.devices[..];
        while group.flip > 0 && !packed.is_empty() {
            let start = packed;
            if take_device(&mut packed, 0)?.0 == self.id.needle() {
                let devices = start[..start.len() - packed.len()].to_vec().into();
                self.moves.push(ChangeGroup { devices, ..group.clone() });
            }
        }
        Ok(())
    }
}
