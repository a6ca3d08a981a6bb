//! Imports devices from a stream of numbered chunks, and acknowledges each chunk in order.
//!
//! One task parses chunks while another replicates them. Chunks are written sequentially, so the acknowledged
//! chunks always form a prefix of the import.

mod capacity;
mod change;
mod compare;
mod parse;
mod replay;

use std::collections::BTreeMap;
use std::time::Duration;

use berth_consensus::directory::{FreshSnapshot, data_loss, recorded_outcome};
use berth_core::{Assign, HubName, Outcome, Precondition, Rejection, RequestId, Revision, ScopeName};
use berth_edge::audit;
use berth_edge::listener::{DecodePermit, StreamActivity};
use berth_proto::convert::warning_message;
use berth_proto::error::ApiError;
use berth_proto::v1::import_request::Message;
use berth_proto::v1::{
    IfExists, ImportAndCompareRequest, ImportAndCompareResponse, ImportRefusals, ImportRequest,
    ImportResponse, RowError,
};
use berth_store::machine::Snapshot;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use xxhash_rust::xxh3::xxh3_128;

use self::capacity::OverCapacity;
use self::compare::Comparison;
use self::parse::read_chunks;
use super::Api;
use super::common::{request_actor, unexpected_outcome};
use super::departures::Departures;

/// Number of parsed chunks queued for the writer.
const CHUNKS_AHEAD_MAX: usize = 2;
/// Number of acknowledgements buffered for a slow reader.
const RESPONSE_BUFFER: usize = 4;
/// Maximum attempts per chunk. Each retry omits the rejected rows, which can cause further rejections.
const ATTEMPTS_MAX: u32 = 8;
/// Maximum row errors per response. Matches the CLI's chunk size.
const ROW_ERRORS_MAX: usize = 2_000;
/// Keeps the response, including its header, within the message size limit.
const ROW_ERRORS_BYTES_MAX: usize = 3 * 1024 * 1024;
/// Time limit for the first message.
const START_TIMEOUT: Duration = Duration::from_secs(10);

pub type ImportStream = BoxStream<'static, Result<ImportResponse, Status>>;

type Requests = BoxStream<'static, Result<(ImportRequest, Mode, Option<ImportRefusals>), Status>>;
type Responses = BoxStream<'static, Result<ImportAndCompareResponse, Status>>;

/// Whether an import compares its rows with their mappings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    Plain,
    Compare,
    /// It also skips each row whose precondition fails.
    SkipOutdated,
}

/// A validated `ImportStart` message.
#[derive(Debug, Clone)]
struct ImportOptions {
    import: RequestId,
    actor: String,
    reason: String,
    validate_only: bool,
    continue_on_error: bool,
    if_exists: IfExists,
    mode: Mode,
    refusals: Option<ImportRefusals>,
    default_hub: Option<HubName>,
    default_scope: Option<ScopeName>,
}

#[derive(Debug)]
struct ParsedChunk {
    no: u64,
    rows: Vec<ParsedRow>,
    refused: Vec<RefusedRow>,
}

#[derive(Debug)]
struct ParsedRow {
    number: u32,
    assign: Assign,
    /// The caller's precondition. A comparison can give `assign` a stricter one.
    requested: Precondition,
    /// The revision that the mapping had in an export.
    revision: Option<Revision>,
    /// False if the row takes the default hub.
    names_hub: bool,
}

#[derive(Debug)]
struct RefusedRow {
    number: u32,
    device: String,
    error: ApiError,
}

/// The handlers of `ImportService`.
impl Api {
    pub(super) async fn import_and_compare(
        &self,
        request: Request<Streaming<ImportAndCompareRequest>>,
    ) -> Result<Response<Responses>, Status> {
        let unpack = |message: ImportAndCompareRequest| {
            let mode = if message.skip_outdated { Mode::SkipOutdated } else { Mode::Compare };
            (message.request.unwrap_or_default(), mode, message.refusals)
        };
        self.start_import(request.map(|messages| messages.map_ok(unpack).boxed())).await.map(Response::new)
    }
}

impl Api {
    pub(super) async fn import_without_comparison(
        &self,
        request: Request<Streaming<ImportRequest>>,
    ) -> Result<ImportStream, Status> {
        let request = request.map(|messages| messages.map_ok(|message| (message, Mode::Plain, None)).boxed());
        Ok(self.start_import(request).await?.map_ok(|ack| ack.response.unwrap_or_default()).boxed())
    }

    /// Reads the start message and spawns the reader and writer tasks.
    async fn start_import(&self, request: Request<Requests>) -> Result<Responses, Status> {
        let actor = request_actor(&request);
        let movement = request.extensions().get::<StreamActivity>().cloned().unwrap_or_default();
        let mut messages = request.into_inner();
        let first = tokio::time::timeout(START_TIMEOUT, messages.try_next()).await;
        let first = first.map_err(|_| ApiError::DeadlineExceeded {
            waiting_for: "waiting for the first message of the import".to_owned(),
        })?;
        let options = match first? {
            Some((ImportRequest { message: Some(Message::Start(start)) }, mode, refusals)) => {
                ImportOptions { mode, refusals, ..ImportOptions::from_start(actor, &start)? }
            }
            _ => {
                return Err(ApiError::invalid(
                    "start",
                    "is missing; it must be the first message of an import",
                )
                .into());
            }
        };
        let (chunks, parsed) = mpsc::channel(CHUNKS_AHEAD_MAX);
        let (responses, receiver) = mpsc::channel(RESPONSE_BUFFER);
        // The reader stops when the stream or the writer ends. The writer stops when the reader ends or the
        // client disconnects.
        tokio::spawn(read_chunks(options.clone(), messages, chunks, movement.clone()).boxed());
        let api = self.clone();
        tokio::spawn(
            audit::inherit(async move { api.write_chunks(options, parsed, responses).await }).boxed(),
        );
        Ok(ReceiverStream::new(receiver).inspect(move |_| movement.record_response()).boxed())
    }

    async fn write_chunks(
        &self,
        options: ImportOptions,
        mut parsed: mpsc::Receiver<Result<(ParsedChunk, DecodePermit), Status>>,
        responses: mpsc::Sender<Result<ImportAndCompareResponse, Status>>,
    ) {
        while let Some(chunk) = parsed.recv().await {
            let mut comparison = Comparison::default();
            let response = match chunk {
                Ok((chunk, _permit)) => {
                    self.write_chunk(&options, chunk, &mut comparison).await.map_err(Status::from)
                }
                Err(status) => Err(status),
            };
            let is_last = response.as_ref().map_or(true, |response| {
                response.refused > 0 && !options.continue_on_error && !options.validate_only
            });
            let response = response.map(|response| comparison.attach_to(response));
            if responses.send(response).await.is_err() || is_last {
                return;
            }
        }
    }

    /// Writes a chunk. With `continue_on_error`, retries without the rejected rows.
    async fn write_chunk(
        &self,
        options: &ImportOptions,
        chunk: ParsedChunk,
        comparison: &mut Comparison,
    ) -> Result<ImportResponse, ApiError> {
        let ParsedChunk { no, mut rows, mut refused } = chunk;
        let (request_id, malformed) = (chunk_request_id(&options.import, no), refused.len());
        let mut response = ImportResponse { chunk_no: no, ..ImportResponse::default() };
        if options.if_exists == IfExists::Skip {
            // A stale snapshot could miss a device or contain a removed one.
            let fresh = self.directory.barrier().await?;
            // If this chunk was already written, its own devices must not count as skipped.
            if options.validate_only || recorded_outcome(&fresh.snapshot, request_id)?.is_none() {
                response.skipped += skip_existing(&fresh.snapshot, &mut rows)?;
            }
            response.header = Some(self.header(&fresh));
        }
        for _ in 0..ATTEMPTS_MAX {
            if rows.is_empty() || !refused.is_empty() && !options.continue_on_error {
                break;
            }
            let before = self.state_to_compare(options).await?;
            if let Some(before) = &before {
                comparison.is_repeated =
                    !options.validate_only && recorded_outcome(before, request_id)?.is_some();
                if !comparison.is_repeated {
                    comparison.leave_out(options, before, &mut rows, &mut response)?;
                }
            }
            if rows.is_empty() {
                break;
            }
            let (dry_run_snapshot, departures, decision) = self.submit(options, request_id, &rows).await?;
            match decision {
                Ok(outcome) => {
                    let revision = copy_counts(&mut response, &outcome)?;
                    response.left_migrations = departures.at(revision);
                    let written = || self.write_header(revision);
                    response.header =
                        Some(dry_run_snapshot.as_ref().map_or_else(written, |fresh| self.header(fresh)));
                    if let Some(before) = &before {
                        comparison.add_accepted(before, &rows, &response, options.validate_only)?;
                    }
                    rows.clear();
                }
                Err(reused @ Rejection::RequestIdReused { .. }) => {
                    comparison.is_repeated = true;
                    let skipped = response.skipped + response.unchanged;
                    let attempt = replay::ChunkAttempt { rows, refused, malformed, skipped };
                    let replayed = self.replay_response(options, no, attempt, comparison).await?;
                    return replayed.ok_or_else(|| reused.into());
                }
                Err(rejection) => {
                    let snapshot =
                        dry_run_snapshot.map_or_else(|| self.directory.newest(), |fresh| fresh.snapshot);
                    response.skipped +=
                        remove_rejected(options, &snapshot, rejection, &mut rows, &mut refused)?;
                }
            }
        }
        // Reject the rows that remain after the last attempt.
        let report_remaining = options.continue_on_error || refused.is_empty();
        let remaining = rows.drain(..).filter(|_| report_remaining);
        let abandoned = remaining.map(|row| {
            let problem = "was not retried because too many rows of its chunk were rejected; import it again";
            RefusedRow {
                number: row.number,
                device: row.assign.device.to_string(),
                error: ApiError::invalid("row", problem),
            }
        });
        refused.extend(abandoned);
        refused.sort_by_key(|row| row.number);
        response.refused = refused.len() as u64;
        response.errors = row_errors(refused);
        if response.header.is_none() {
            response.header = Some(self.header(&self.directory.barrier().await?));
        }
        Ok(response)
    }

    /// No write confirms a dry run or a skipped row, so they need a fresh state.
    async fn state_to_compare(&self, options: &ImportOptions) -> Result<Option<Snapshot>, ApiError> {
        Ok(match options.mode {
            Mode::Plain => None,
            Mode::Compare => Some(self.state_before(options.validate_only).await?),
            Mode::SkipOutdated => Some(self.directory.barrier().await?.snapshot),
        })
    }

    /// Proposes the rows as one batch. A dry run also returns the snapshot that it used.
    async fn submit(
        &self,
        options: &ImportOptions,
        request_id: RequestId,
        rows: &[ParsedRow],
    ) -> Result<(Option<FreshSnapshot>, Departures, Result<Outcome, Rejection>), ApiError> {
        if options.validate_only {
            let proposal = options.proposal(None, rows);
            let (fresh, decision) = self.directory.try_dry_run(proposal.clone()).await?;
            let departures = Departures::predict(&fresh.snapshot, &proposal.command);
            return Ok((Some(fresh), departures, decision));
        }
        let proposal = options.proposal(Some(request_id), rows);
        let departures = Departures::predict(&self.directory.newest(), &proposal.command);
        match self.directory.try_propose(proposal).await? {
            // These errors fail the whole import. A chunk with an expired ID may have been written long ago,
            // and writing it again could undo later changes. The caller must decide.
            Err(rejection @ (Rejection::RequestIdExpired { .. } | Rejection::RequestIdAhead { .. })) => {
                Err(rejection.into())
            }
            decision => Ok((None, departures, decision)),
        }
    }
}

/// Copies the counts from `outcome` to `response`, and returns the batch's revision.
fn copy_counts(response: &mut ImportResponse, outcome: &Outcome) -> Result<Revision, ApiError> {
    let Outcome::BatchAssigned { revision, created, moved, touched, unchanged, over_soft } = outcome else {
        return Err(unexpected_outcome(outcome));
    };
    response.created = u64::from(*created);
    response.moved = u64::from(*moved);
    response.touched = u64::from(*touched);
    response.unchanged += u64::from(*unchanged);
    response.warnings = over_soft.iter().map(warning_message).collect();
    Ok(*revision)
}

/// Removes the rows whose device exists, and returns their number. The rows' precondition handles concurrent
/// creation.
fn skip_existing(snapshot: &Snapshot, rows: &mut Vec<ParsedRow>) -> Result<u64, ApiError> {
    let before = rows.len();
    let mut absent = Vec::with_capacity(before);
    for row in rows.drain(..) {
        if snapshot.device(&row.assign.device).map_err(|damage| data_loss(&damage))?.is_none() {
            absent.push(row);
        }
    }
    *rows = absent;
    Ok((before - rows.len()) as u64)
}

/// Converts a batch index in `rejection` to a row number. They differ once rows have been removed.
fn with_row_numbers(rejection: Rejection, numbers: &[u32]) -> Rejection {
    match rejection {
        Rejection::DuplicateInBatch { device, first } => {
            let first = numbers.get(first as usize).copied().unwrap_or(first);
            Rejection::DuplicateInBatch { device, first }
        }
        other => other,
    }
}

/// Moves the rows that caused `rejection` from `rows` to `refused`. Returns the number of rows that were
/// skipped instead, because their device exists.
fn remove_rejected(
    options: &ImportOptions,
    snapshot: &Snapshot,
    rejection: Rejection,
    rows: &mut Vec<ParsedRow>,
    refused: &mut Vec<RefusedRow>,
) -> Result<u64, ApiError> {
    let mut rejections: BTreeMap<usize, Rejection> = match rejection {
        Rejection::Batch { items } => {
            items.into_iter().map(|item| (item.index as usize, item.rejection)).collect()
        }
        // This can be empty if capacity was freed after the rejection.
        Rejection::Full { .. } => {
            let assigns = rows.iter().map(|row| &row.assign).collect();
            snapshot.view(OverCapacity(assigns)).map_err(|damage| data_loss(&damage))?
        }
        // Any other rejection applies to every row.
        ref other => (0..rows.len()).map(|index| (index, other.clone())).collect(),
    };
    let numbers: Vec<u32> = rows.iter().map(|row| row.number).collect();
    let mut skipped = 0;
    let mut remaining = Vec::with_capacity(rows.len());
    for (index, row) in rows.drain(..).enumerate() {
        match rejections.remove(&index) {
            None => remaining.push(row),
            Some(Rejection::DeviceExists { .. }) if options.if_exists == IfExists::Skip => skipped += 1,
            // The device changed after the comparison. The next attempt compares the row again.
            Some(
                Rejection::DeviceExists { .. }
                | Rejection::DeviceUnknown { .. }
                | Rejection::EtagMismatch { .. }
                | Rejection::EpochMismatch { .. },
            ) if options.mode == Mode::SkipOutdated || row.assign.precondition != row.requested => {
                remaining.push(row)
            }
            Some(rejection) => refused.push(RefusedRow {
                number: row.number,
                device: row.assign.device.to_string(),
                error: with_row_numbers(rejection, &numbers).into(),
            }),
        }
    }
    *rows = remaining;
    Ok(skipped)
}

/// Derives a chunk's request ID: a UUIDv7 with the import's timestamp and a hash of the import ID and chunk
/// number.
///
/// All attempts share the ID. Rejections are not remembered, and only the first accepted attempt takes
/// effect.
pub(super) fn chunk_request_id(import: &RequestId, chunk_no: u64) -> RequestId {
    let mut seed = import.as_bytes().to_vec();
    seed.extend_from_slice(&chunk_no.to_be_bytes());
    // Earlier releases hash this zero too. With another ID, a chunk that is retried during an upgrade could apply twice.
    seed.extend_from_slice(&0_u32.to_be_bytes());
    let mut bytes = xxh3_128(&seed).to_be_bytes();
    for (to, from) in bytes.iter_mut().zip(import.as_bytes()).take(6) {
        *to = *from;
    }
    bytes[6] = bytes[6] & 0x0f | 0x70;
    bytes[8] = bytes[8] & 0x3f | 0x80;
    // Cannot fail, because the version and variant bits were just set.
    RequestId::from_bytes(bytes).unwrap_or(*import)
}

/// Converts as many rejected rows as fit in a response.
fn row_errors(refused: Vec<RefusedRow>) -> Vec<RowError> {
    let mut bytes = 0;
    let errors = refused.into_iter().take(ROW_ERRORS_MAX).map(row_error);
    let fits = |error: &RowError| {
        bytes += error.encoded_len();
        bytes <= ROW_ERRORS_BYTES_MAX
    };
    errors.take_while(fits).collect()
}

fn row_error(row: RefusedRow) -> RowError {
    RowError { row: row.number, device_id: row.device, error: Some(row.error.into()) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use berth_core::Precondition;
    use berth_proto::convert::parse_request_id;
    use berth_proto::v1::{DeviceAssignment, ImportChunk, ImportStart};

    use super::*;

    const IMPORT: &str = "01936d0e-8b00-7abc-8def-0123456789ab";

    fn start() -> ImportStart {
        ImportStart {
            import_id: IMPORT.to_owned(),
            default_hub: "h.example".to_owned(),
            ..ImportStart::default()
        }
    }

    fn row(device_id: &str) -> DeviceAssignment {
        DeviceAssignment { device_id: device_id.to_owned(), ..DeviceAssignment::default() }
    }

    #[test]
    fn chunk_ids_are_unique_and_share_the_import_time() {
        let import = parse_request_id(IMPORT).unwrap();
        let ids: BTreeSet<RequestId> = (1..50).map(|chunk| chunk_request_id(&import, chunk)).collect();
        assert_eq!(ids.len(), 49);
        assert!(ids.iter().all(|id| id.time() == import.time() && *id != import));
    }

    #[test]
    fn malformed_rows_are_separated_from_valid_rows() {
        let options = ImportOptions::from_start(String::new(), &start()).unwrap();
        let chunk = ImportChunk {
            chunk_no: 3,
            rows: vec![row("a"), row("bad id"), row("c")],
            packed_device_ids: berth_proto::convert::pack_ids(["d", "e e", "f"]),
        };
        let parsed = options.parse(Some(3), chunk).unwrap();
        assert_eq!(parsed.rows.iter().map(|row| row.number).collect::<Vec<_>>(), [0, 2, 3, 5]);
        assert_eq!(parsed.refused.iter().map(|row| row.number).collect::<Vec<_>>(), [1, 4]);
        assert!(
            parsed.rows.iter().all(|row| row
                .assign
                .hub
                .as_ref()
                .is_some_and(|hub| hub.as_str() == "h.example"))
        );
        assert!(parsed.refused[0].error.to_string().contains("device_id"), "{}", parsed.refused[0].error);
    }

    #[test]
    fn parsing_continues_after_invalid_packed_id() {
        let options = ImportOptions::from_start(String::new(), &start()).unwrap();
        let packed = b"\x01a\x00\x01b\x01\xff\x01c\x09d";
        let chunk =
            ImportChunk { chunk_no: 1, rows: vec![row("r")], packed_device_ids: packed.as_slice().into() };
        let parsed = options.parse(None, chunk).unwrap();
        assert_eq!(parsed.rows.iter().map(|row| row.number).collect::<Vec<_>>(), [0, 1, 3, 5]);
        assert_eq!(parsed.refused.iter().map(|row| row.number).collect::<Vec<_>>(), [2, 4, 6]);
        let last = parsed.refused[2].error.to_string();
        assert!(last.contains("the rest cannot be read"), "{last}");
    }

    #[test]
    fn chunk_numbers_must_be_consecutive() {
        let options = ImportOptions::from_start(String::new(), &start()).unwrap();
        let chunk = |chunk_no| ImportChunk { chunk_no, rows: vec![row("a")], ..ImportChunk::default() };
        assert!(options.parse(None, chunk(17)).is_ok());
        assert!(options.parse(None, chunk(0)).is_err());
        let error = options.parse(Some(18), chunk(20)).unwrap_err().to_string();
        assert!(error.contains("got 20, expected 18"), "{error}");
    }

    #[test]
    fn skip_and_fail_require_absent_devices() {
        for (if_exists, expected) in [
            (IfExists::Update, Precondition::None),
            (IfExists::Skip, Precondition::Absent),
            (IfExists::Fail, Precondition::Absent),
        ] {
            let start = ImportStart { if_exists: if_exists as i32, ..start() };
            let options = ImportOptions::from_start(String::new(), &start).unwrap();
            let chunk = ImportChunk { chunk_no: 1, rows: vec![row("a")], ..ImportChunk::default() };
            assert_eq!(options.parse(None, chunk).unwrap().rows[0].assign.precondition, expected);
        }
    }

    #[test]
    fn invalid_start_reports_every_violation() {
        let start = ImportStart { import_id: "x".to_owned(), on_error: 9, ..ImportStart::default() };
        let ApiError::Invalid(violations) = ImportOptions::from_start(String::new(), &start).unwrap_err()
        else {
            panic!()
        };
        let fields: Vec<&str> = violations.iter().map(|violation| violation.field.as_str()).collect();
        assert_eq!(fields, ["start.import_id", "start.on_error"]);
    }
}
