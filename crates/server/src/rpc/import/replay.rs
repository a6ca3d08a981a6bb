//! Reconstructs the acknowledgement of a chunk that the client resends after it was written.

use berth_consensus::directory::{data_loss, recorded_outcome};
use berth_core::{DeviceId, Mapping, Revision};
use berth_proto::error::ApiError;
use berth_proto::v1::{IfExists, ImportResponse};
use berth_store::machine::Snapshot;

use super::change::{Change, read_mappings};
use super::compare::Comparison;
use super::{
    ImportOptions, Mode, ParsedRow, RefusedRow, chunk_request_id, copy_counts, remove_rejected, row_errors,
};
use crate::rpc::Api;

/// The state of the current attempt to write a chunk.
pub(super) struct ChunkAttempt {
    /// Rows that have not been rejected.
    pub(super) rows: Vec<ParsedRow>,
    /// Rejected rows. The malformed rows come first.
    pub(super) refused: Vec<RefusedRow>,
    /// Number of malformed rows in `refused`.
    pub(super) malformed: usize,
    /// Number of rows skipped because their device exists.
    pub(super) skipped: u64,
}

impl Api {
    /// Builds the response for a chunk that was written earlier without some of its rows. Returns `None` if
    /// the earlier chunk had different rows.
    ///
    /// The omitted rows stay omitted, even if they would now be accepted. Writing the chunk again would
    /// overwrite later changes.
    ///
    /// The reply table does not record which rows were omitted. They are listed only if the same number of
    /// rows is rejected now and none of their devices has changed since.
    pub(super) async fn replay_response(
        &self,
        options: &ImportOptions,
        chunk_no: u64,
        attempt: ChunkAttempt,
        comparison: &mut Comparison,
    ) -> Result<Option<ImportResponse>, ApiError> {
        let ChunkAttempt { mut rows, mut refused, malformed, skipped } = attempt;
        let skips_existing = options.if_exists == IfExists::Skip;
        let (fresh, decision) = self.directory.try_dry_run(options.proposal(None, &rows)).await?;
        let Some(outcome) = recorded_outcome(&fresh.snapshot, chunk_request_id(&options.import, chunk_no))?
        else {
            return Ok(None);
        };
        let mut response = ImportResponse { chunk_no, ..ImportResponse::default() };
        let revision = copy_counts(&mut response, &outcome)?;
        response.header = Some(self.write_header(revision));
        let well_formed = (rows.len() + refused.len() - malformed) as u64 + skipped;
        let written = response.created + response.moved + response.touched + response.unchanged;
        let omitted = well_formed.saturating_sub(written);
        // A skipped device existed before the chunk. A device's first epoch is the revision that created it.
        let mut existed = skipped;
        for row in rows.iter().filter(|_| skips_existing) {
            let mapping = fresh.snapshot.device(&row.assign.device).map_err(|damage| data_loss(&damage))?;
            existed += u64::from(mapping.is_some_and(|mapping| mapping.epoch.0 < revision.0));
        }
        if let Err(rejection) = decision {
            remove_rejected(options, &fresh.snapshot, rejection, &mut rows, &mut refused)?;
        }
        if options.mode == Mode::SkipOutdated || options.refusals.is_some() {
            // Each omitted row was outdated or refused, unless it is rejected for another reason.
            let rejected = if options.continue_on_error { refused.len() - malformed } else { 0 };
            existed = omitted.saturating_sub(rejected as u64);
        }
        let existed = existed.min(omitted);
        let originally_refused = omitted - existed;
        // The first attempt has guarded its rows, so its payload differs even if it omitted none.
        let is_whole = options.refusals.is_some() && were_written(&fresh.snapshot, &rows, revision)?;
        if (omitted == 0 && !is_whole) || originally_refused > 0 && !options.continue_on_error {
            return Ok(None);
        }
        let mut are_same_rows = (refused.len() - malformed) as u64 == originally_refused;
        for row in refused.iter().skip(malformed) {
            let Ok(device) = DeviceId::parse(&row.device) else { continue };
            let mapping = fresh.snapshot.device(&device).map_err(|damage| data_loss(&damage))?;
            are_same_rows &= mapping.is_none_or(|mapping| mapping.revision < revision);
        }
        if !are_same_rows {
            refused.truncate(malformed);
        }
        (response.skipped, response.refused) = (existed, malformed as u64 + originally_refused);
        if existed > 0 && options.refusals.is_some() {
            // The first acknowledgement may be lost, and a refusal must not pass for a skip.
            comparison.leave_out(options, &fresh.snapshot, &mut rows, &mut ImportResponse::default())?;
            response.skipped = existed.saturating_sub(comparison.refused_count());
        }
        refused.sort_by_key(|row| row.number);
        response.errors = row_errors(refused);
        Ok(Some(response))
    }
}

/// Returns false if a row differs from a device that has not changed since the chunk's `revision`.
fn were_written(snapshot: &Snapshot, rows: &[ParsedRow], revision: Revision) -> Result<bool, ApiError> {
    let is_written = |(row, current): (&ParsedRow, Option<Mapping>)| {
        current.is_none_or(|current| {
            current.revision > revision || Change::new(snapshot, row, &current).is_empty
        })
    };
    Ok(rows.iter().zip(read_mappings(snapshot, rows)?).all(is_written))
}
