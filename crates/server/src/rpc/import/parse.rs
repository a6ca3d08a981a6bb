//! Validates the messages of an import, and turns its chunks into rows.

use berth_core::{Command, EvidenceSource, HubName, Origin, Precondition, Proposal, RequestId, ScopeName};
use berth_edge::audit;
use berth_edge::listener::{DecodePermit, StreamActivity};
use berth_proto::convert::{
    AssignReader, Envelope, PackedIds, Violations, parse_request_id, take_provenance,
};
use berth_proto::error::ApiError;
use berth_proto::v1::import_request::Message;
use berth_proto::v1::{
    DeviceAssignment, IfExists, ImportChunk, ImportRequest, ImportStart, MappingStatus, OnError,
};
use futures_util::TryStreamExt;
use tokio::sync::mpsc;
use tonic::Status;

use super::{ImportOptions, Mode, ParsedChunk, ParsedRow, RefusedRow, Requests};
use crate::rpc::device::check_batch_size;

impl ImportOptions {
    pub(super) fn from_start(actor: String, start: &ImportStart) -> Result<Self, ApiError> {
        audit::note_request(&start.import_id, &start.reason, start.validate_only);
        let mut violations = Violations::default();
        let import = violations.check("start.import_id", parse_request_id(&start.import_id));
        let on_error = violations.check("start.on_error", parse_enum(start.on_error, OnError::try_from));
        let if_exists = violations.check("start.if_exists", parse_enum(start.if_exists, IfExists::try_from));
        let default_hub = match start.default_hub.as_str() {
            "" => None,
            text => violations.check("start.default_hub", HubName::parse(text)),
        };
        let default_scope = match start.default_scope.as_str() {
            "" => None,
            text => violations.check("start.default_scope", ScopeName::parse(text)),
        };
        let reason = Envelope::from_fields("", &start.reason)?.reason;
        violations.finish()?;
        Ok(Self {
            import: import.ok_or_else(|| ApiError::invalid("start.import_id", "is missing"))?,
            actor,
            reason,
            validate_only: start.validate_only,
            continue_on_error: on_error == Some(OnError::Continue),
            if_exists: if_exists.unwrap_or_default(),
            mode: Mode::Plain,
            refusals: None,
            default_hub,
            default_scope,
        })
    }

    pub(super) fn proposal(&self, request_id: Option<RequestId>, rows: &[ParsedRow]) -> Proposal {
        Proposal {
            request_id,
            payload_hash: 0,
            actor: self.actor.clone(),
            reason: self.reason.clone(),
            command: Command::BatchAssign(rows.iter().map(|row| row.assign.clone()).collect()),
        }
    }

    /// Parses a chunk and checks its number. A resumed import can start at any number above 0.
    pub(super) fn parse(
        &self,
        expected_no: Option<u64>,
        mut chunk: ImportChunk,
    ) -> Result<ParsedChunk, ApiError> {
        if expected_no.is_some_and(|expected_no| expected_no != chunk.chunk_no) || chunk.chunk_no == 0 {
            let problem = match expected_no {
                Some(expected_no) => format!(
                    "got {}, expected {expected_no}; chunk numbers must be consecutive",
                    chunk.chunk_no
                ),
                None => "is 0; chunks are numbered from 1".to_owned(),
            };
            return Err(ApiError::invalid("chunk.chunk_no", problem));
        }
        let count = chunk.rows.len() + PackedIds::new(&chunk.packed_device_ids).count_ids();
        if count > 0 || !chunk.packed_device_ids.is_empty() {
            check_batch_size(count)?;
        }
        let mut reader = AssignReader::new(Origin::Imported, EvidenceSource::Import)
            .with_defaults(self.default_hub.clone(), self.default_scope.clone());
        let mut parsed =
            ParsedChunk { no: chunk.chunk_no, rows: Vec::with_capacity(count), refused: Vec::new() };
        let require_absent = self.if_exists != IfExists::Update && self.if_exists != IfExists::Unspecified;
        for (number, row) in (0u32..).zip(&mut chunk.rows) {
            let provenance = take_provenance(row).map_err(|problem| ApiError::invalid("labels", problem));
            let assign = reader.read(String::new, row);
            match (assign, reader.take_error().and(provenance)) {
                (Some(mut assign), Ok(provenance)) => {
                    assign.provenance = provenance;
                    let revision = match assign.precondition {
                        Precondition::UnchangedSince(revision) => Some(revision),
                        _ => None,
                    };
                    if revision.is_some() && self.mode == Mode::Compare {
                        assign.precondition = Precondition::None;
                    }
                    if require_absent && assign.precondition == Precondition::None {
                        assign.precondition = Precondition::Absent;
                    }
                    let (requested, names_hub) = (assign.precondition, !row.hub.is_empty());
                    parsed.rows.push(ParsedRow { number, assign, requested, revision, names_hub });
                }
                (_, error) => {
                    let device = row.device_id.chars().take(128).collect();
                    let error = error.err().unwrap_or_else(|| ApiError::invalid("row", "is malformed"));
                    parsed.refused.push(RefusedRow { number, device, error });
                }
            }
        }
        let first = u32::try_from(chunk.rows.len()).unwrap_or(u32::MAX);
        self.parse_packed(&mut reader, first, &chunk.packed_device_ids, require_absent, &mut parsed);
        Ok(parsed)
    }

    fn parse_packed(
        &self,
        reader: &mut AssignReader,
        first: u32,
        packed: &[u8],
        require_absent: bool,
        parsed: &mut ParsedChunk,
    ) {
        for (number, id) in (first..).zip(PackedIds::new(packed)) {
            let (text, error) = match id {
                Ok(id) => (id.to_owned(), None),
                Err(error) => (String::new(), Some(ApiError::invalid("packed_device_ids", error))),
            };
            let row = DeviceAssignment {
                device_id: text,
                status: MappingStatus::Assigned.into(),
                ..Default::default()
            };
            let assign = if error.is_none() { reader.read(String::new, &row) } else { None };
            let error = error.or_else(|| reader.take_error().err());
            match (assign, error) {
                (Some(mut assign), None) => {
                    if require_absent {
                        assign.precondition = Precondition::Absent;
                    }
                    let requested = assign.precondition;
                    parsed.rows.push(ParsedRow {
                        number,
                        assign,
                        requested,
                        revision: None,
                        names_hub: false,
                    });
                }
                (_, error) => {
                    let error =
                        error.unwrap_or_else(|| ApiError::invalid("packed_device_ids", "is malformed"));
                    parsed.refused.push(RefusedRow { number, device: row.device_id, error });
                }
            }
        }
    }
}

pub(super) async fn read_chunks(
    options: ImportOptions,
    mut messages: Requests,
    chunks: mpsc::Sender<Result<(ParsedChunk, DecodePermit), Status>>,
    movement: StreamActivity,
) {
    let mut expected_no = None;
    loop {
        let parsed = match messages.try_next().await {
            Ok(None) => return,
            Ok(Some((ImportRequest { message: Some(Message::Chunk(chunk)) }, ..))) => {
                movement.record_request();
                let next_no = chunk.chunk_no.checked_add(1);
                let parsed = options
                    .parse(expected_no, chunk)
                    .map(|chunk| (chunk, movement.permit()))
                    .map_err(Status::from);
                expected_no = next_no;
                parsed
            }
            Ok(Some(_)) => {
                Err(ApiError::invalid("message", "is not a chunk; only chunks can follow the start message")
                    .into())
            }
            Err(status) => Err(status),
        };
        let failed = parsed.is_err();
        if chunks.send(parsed).await.is_err() || failed {
            return;
        }
    }
}

fn parse_enum<T, E>(number: i32, convert: impl FnOnce(i32) -> Result<T, E>) -> Result<T, String> {
    convert(number).map_err(|_| format!("{number} is not known; the caller may be newer than the server"))
}
