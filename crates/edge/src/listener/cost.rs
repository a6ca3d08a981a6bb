//! Estimates the memory that a request needs, without decoding it.
//!
//! Two bytes on the wire can decode to a struct of 200 bytes, so a limit on the encoded size is not enough. The
//! estimate follows the protobuf descriptors, so it also covers new methods and fields.

use std::collections::HashMap;
use std::sync::LazyLock;

use berth_core::{BATCH_DEVICES_MAX, Rejection};
use berth_proto::convert::PackedIds;
use berth_proto::error::ApiError;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use tonic::Status;

use super::method::Method;

/// Maximum estimate for one message. A full batch with all labels needs less than half of this.
pub(super) const DECODED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Messages up to this size are not scanned.
const UNSCANNED_BYTES_MAX: usize = 256;
/// Copies of the payload: the receive buffer, the decoded message and the command.
const COPIES: usize = 3;
/// Maximum nesting depth. No request type is recursive.
const DEPTH_MAX: u8 = 16;

// The cost of one element of a repeated field, including what the handler builds from it.
const MESSAGE_BYTES: usize = 512;
const MAP_ENTRY_BYTES: usize = 128;
const STRING_BYTES: usize = 64;
const SCALAR_BYTES: usize = 8;
/// A lookup builds a result for each packed ID.
const PACKED_READ_BYTES: usize = 128;
/// A write expands each packed ID to an assignment with its own copy of the labels.
const PACKED_WRITE_BYTES: usize = 1_024;

static SCHEMA: LazyLock<Schema> = LazyLock::new(Schema::load);

struct Schema {
    /// The fields of each message type that can add to the estimate.
    messages: Vec<Vec<Field>>,
    /// The index of each method's request type.
    requests: HashMap<String, usize>,
}

struct Field {
    number: u32,
    name: String,
    /// Zero unless the field is repeated.
    element_bytes: usize,
    is_assignment: bool,
    content: Content,
}

enum Content {
    Message(usize),
    Scalars,
    PackedIds,
    Opaque,
}

#[derive(Default)]
struct Tally {
    bytes: usize,
    assignments: usize,
    packed_ids: usize,
    /// The field at which the estimate passed the limit.
    overflow: Option<&'static str>,
}

/// Returns the estimated memory for `message`. Fails if the message is malformed or needs too much.
pub(super) fn estimate(method: Method, message: &[u8]) -> Result<usize, Status> {
    let bytes = COPIES * message.len();
    if message.len() <= UNSCANNED_BYTES_MAX {
        return Ok(bytes);
    }
    // Health and reflection requests have no repeated fields.
    let Some(request) = SCHEMA.requests.get(method.name()) else { return Ok(bytes) };
    let mut tally = Tally { bytes, ..Tally::default() };
    if tally.scan(*request, message, DEPTH_MAX).is_none() {
        // gRPC specifies INTERNAL for a request that cannot be parsed.
        return Err(Status::internal("failed to decode Protobuf message: the request is malformed"));
    }
    match tally.overflow {
        None => {
            let per_id = if method.mutates { PACKED_WRITE_BYTES } else { PACKED_READ_BYTES };
            Ok(DECODED_BYTES_MAX.min(tally.bytes + per_id * tally.packed_ids.min(BATCH_DEVICES_MAX)))
        }
        Some(_) if tally.assignments > BATCH_DEVICES_MAX => {
            let count = (tally.assignments + tally.packed_ids) as u64;
            Err(ApiError::from(Rejection::BatchSize { count, max: BATCH_DEVICES_MAX as u64 }).into())
        }
        Some(field) => {
            let mib = DECODED_BYTES_MAX >> 20;
            let problem = format!("has too many items: decoding needs more than {mib} MiB; send fewer items");
            Err(ApiError::invalid(field, problem).into())
        }
    }
}

impl Tally {
    /// Adds a message of type `index`. Returns `None` if it is malformed.
    fn scan(&mut self, index: usize, mut rest: &[u8], depth: u8) -> Option<()> {
        let fields: &'static [Field] = SCHEMA.messages.get(index)?;
        let mut current: Option<&'static Field> = None;
        while !rest.is_empty() {
            let (number, content) = next_field(&mut rest)?;
            if !matches!(current, Some(field) if field.number == number) {
                current = fields.iter().find(|field| field.number == number);
            }
            let Some(field) = current else { continue };
            self.bytes += field.element_bytes;
            self.assignments += usize::from(field.is_assignment);
            match field.content {
                Content::Message(nested) if !content.is_empty() => {
                    self.scan(nested, content, depth.checked_sub(1)?)?;
                }
                Content::Scalars => self.bytes += field.element_bytes * content.len(),
                Content::PackedIds => self.packed_ids += PackedIds::new(content).count_ids(),
                Content::Message(_) | Content::Opaque => {}
            }
            if self.bytes > DECODED_BYTES_MAX && self.overflow.is_none() {
                self.overflow = Some(&field.name);
            }
        }
        Some(())
    }
}

/// Consumes one field. Returns its number and, if it is length-delimited, its content.
fn next_field<'a>(rest: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
    let (number, length) = match *rest {
        // Fast path: a one-byte key and a one-byte length.
        [key @ 8..0x80, length @ 0..0x80, tail @ ..] if *key & 7 == WireType::LengthDelimited as u8 => {
            *rest = tail;
            (u32::from(*key >> 3), usize::from(*length))
        }
        _ => match decode_key(rest).ok()? {
            (number, WireType::LengthDelimited) => (number, usize::try_from(decode_varint(rest).ok()?).ok()?),
            (number, wire_type) => {
                skip_field(wire_type, number, rest, DecodeContext::default()).ok()?;
                (number, 0)
            }
        },
    };
    let (content, tail) = rest.split_at_checked(length)?;
    *rest = tail;
    Some((number, content))
}

/// Message types with their full names.
type Types<'a> = Vec<(String, &'a DescriptorProto)>;

impl Schema {
    fn load() -> Self {
        // The build script encodes the set, and the tests below depend on it.
        let set = FileDescriptorSet::decode(berth_proto::FILE_DESCRIPTOR_SET).unwrap_or_default();
        let mut types = Types::new();
        for file in &set.file {
            collect_types(&format!(".{}", file.package()), &file.message_type, &mut types);
        }
        let mut requests = HashMap::new();
        for file in &set.file {
            for service in &file.service {
                requests.extend(service.method.iter().filter_map(|method| {
                    let index = types.iter().position(|(name, _)| name == method.input_type())?;
                    Some((format!("{}.{}/{}", file.package(), service.name(), method.name()), index))
                }));
            }
        }
        let messages = types
            .iter()
            .map(|(_, message)| message.field.iter().filter_map(|field| Field::new(field, &types)).collect())
            .collect();
        Self { messages, requests }
    }
}

fn collect_types<'a>(scope: &str, messages: &'a [DescriptorProto], types: &mut Types<'a>) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        collect_types(&name, &message.nested_type, types);
        types.push((name, message));
    }
}

impl Field {
    fn new(field: &FieldDescriptorProto, types: &Types<'_>) -> Option<Self> {
        let repeated = field.label() == Label::Repeated;
        let (content, element_bytes) = match field.r#type() {
            Type::Message => {
                let index = types.iter().position(|(name, _)| name == field.type_name())?;
                let is_map = types.get(index)?.1.options.as_ref().is_some_and(|options| options.map_entry());
                (Content::Message(index), if is_map { MAP_ENTRY_BYTES } else { MESSAGE_BYTES })
            }
            Type::Bytes if field.name() == "packed_device_ids" => (Content::PackedIds, STRING_BYTES),
            _ if !repeated => return None,
            Type::String | Type::Bytes => (Content::Opaque, STRING_BYTES),
            _ => (Content::Scalars, SCALAR_BYTES),
        };
        Some(Self {
            number: u32::try_from(field.number()).ok()?,
            name: field.name().to_owned(),
            element_bytes: if repeated { element_bytes } else { 0 },
            is_assignment: repeated && field.type_name() == ".berth.v1.DeviceAssignment",
            content,
        })
    }
}

#[cfg(test)]
mod tests {
    use berth_proto::v1;

    use super::*;

    fn cost(method: &str, message: &[u8]) -> Result<usize, ApiError> {
        let method = Method::find(&format!("/berth.v1.{method}"));
        estimate(method, message).map_err(ApiError::from)
    }

    #[test]
    fn largest_valid_batch_is_accepted() {
        let labels = (0..8).map(|n| (format!("label-{n}"), "v".repeat(20))).collect();
        let labels = Some(v1::LabelSet { labels });
        let item = v1::DeviceAssignment { device_id: "d".repeat(128), labels, ..Default::default() };
        let batch = v1::BatchAssignRequest { items: vec![item; BATCH_DEVICES_MAX], ..Default::default() };
        assert!(cost("DeviceService/BatchAssign", &batch.encode_to_vec()).unwrap() < DECODED_BYTES_MAX / 2);
    }

    #[test]
    fn oversized_batch_keeps_its_error_reason() {
        let error = cost("DeviceService/BatchAssign", &[0x22, 0].repeat(200_000)).unwrap_err();
        assert_eq!(error, Rejection::BatchSize { count: 200_000, max: 10_000 }.into());
    }

    #[test]
    fn nested_items_of_imported_types_count() {
        let update_mask = Some(prost_types::FieldMask { paths: vec![String::new(); 1_000_000] });
        let request = v1::UpdateHubRequest { update_mask, ..Default::default() };
        let error = cost("TopologyService/UpdateHub", &request.encode_to_vec()).unwrap_err().to_string();
        assert!(error.contains("paths") && error.contains("too many items"), "{error}");
    }

    #[test]
    fn unknown_fields_are_skipped_and_truncated_fields_are_refused() {
        // Field 15 as a group, a varint and a string.
        let mut message = [0x7b, 0x7c, 0x78, 1, 0x7a, 1, b'x'].repeat(100);
        assert_eq!(cost("DeviceService/BatchAssign", &message), Ok(COPIES * message.len()));
        message.pop();
        assert!(cost("DeviceService/BatchAssign", &message).is_err());
    }
}
