//! Generates the reference of the gRPC services from their descriptors.

use prost::Message;
use prost_types::field_descriptor_proto::Label;
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet};

use super::{check_page, code, join_comment, paragraph, table};

// The field numbers in `descriptor.proto` by which a comment names its subject.
const MESSAGE: usize = 4;
const ENUM: usize = 5;
const SERVICE: usize = 6;
/// A field, an enum value or a method.
const MEMBER: usize = 2;

#[test]
fn grpc_page_is_current() {
    let mut files = FileDescriptorSet::decode(berth_proto::FILE_DESCRIPTOR_SET).unwrap().file;
    // The error reasons have their own page.
    files.retain(|file| file.package() == "berth.v1" && file.name() != "berth/v1/errors.proto");
    files.sort_by(|a, b| a.name().cmp(b.name()));
    let mut index = Vec::new();
    for file in &files {
        let source = format!("[`{0}`](../../proto/{0})", file.name());
        index.extend(file.service.iter().map(|service| [link(service.name()), source.clone()]));
    }
    let page = format!(
        "[gRPC API](../grpc.md) shows how to call these services. The [error reference](errors.md) lists the reasons.\n\n\
         {}## Services\n\n{}## Messages\n\n{}## Enums\n\n{}",
        table(["Service", "File"], &index),
        String::from_iter(files.iter().map(services)),
        String::from_iter(files.iter().map(messages)),
        String::from_iter(files.iter().map(enums)),
    );
    check_page("grpc.md", "gRPC reference", &page);
}

fn services(file: &FileDescriptorProto) -> String {
    let mut text = String::new();
    let message = |name, is_stream| format!("{}{}", if is_stream { "stream " } else { "" }, link(name));
    for (number, service) in file.service.iter().enumerate() {
        let rows = service.method.iter().enumerate().map(|(index, method)| {
            let description = comment(file, &[SERVICE, number, MEMBER, index]);
            assert!(!description.is_empty(), "{} has no comment", method.name());
            [
                code(method.name()),
                message(method.input_type(), method.client_streaming()),
                message(method.output_type(), method.server_streaming()),
                description,
            ]
        });
        text += &heading(file, service.name(), &[SERVICE, number]);
        text += &table(["RPC", "Request", "Response", "Description"], &Vec::from_iter(rows));
    }
    text
}

fn messages(file: &FileDescriptorProto) -> String {
    let mut text = String::new();
    for (number, message) in file.message_type.iter().enumerate() {
        let rows = message.field.iter().enumerate().map(|(index, field)| {
            [code(field.name()), field_type(message, field), comment(file, &[MESSAGE, number, MEMBER, index])]
        });
        text += &heading(file, message.name(), &[MESSAGE, number]);
        text += &table(["Field", "Type", "Description"], &Vec::from_iter(rows));
    }
    text
}

fn enums(file: &FileDescriptorProto) -> String {
    let mut text = String::new();
    for (number, kind) in file.enum_type.iter().enumerate() {
        let values = kind.value.iter().enumerate();
        let rows =
            values.map(|(index, value)| [code(value.name()), comment(file, &[ENUM, number, MEMBER, index])]);
        text += &heading(file, kind.name(), &[ENUM, number]);
        text += &table(["Value", "Description"], &Vec::from_iter(rows));
    }
    text
}

fn field_type(message: &DescriptorProto, field: &FieldDescriptorProto) -> String {
    // The only nested messages are the entries of maps.
    let entry =
        message.nested_type.iter().find(|entry| field.type_name().rsplit('.').next() == Some(entry.name()));
    if let Some(entry) = entry {
        return format!(
            "map of {} to {}",
            field_type(entry, &entry.field[0]),
            field_type(entry, &entry.field[1])
        );
    }
    let name = match &field.type_name {
        Some(name) => link(name),
        None => field.r#type().as_str_name().trim_start_matches("TYPE_").to_lowercase(),
    };
    match field.oneof_index {
        Some(_) if field.proto3_optional() => format!("optional {name}"),
        Some(index) => format!("{name}, in oneof `{}`", message.oneof_decl[index as usize].name()),
        None if field.label() == Label::Repeated => format!("repeated {name}"),
        None => name,
    }
}

fn link(name: &str) -> String {
    let name = name.trim_start_matches(".berth.v1.");
    match name.strip_prefix('.') {
        Some(foreign) => foreign.to_owned(),
        None => format!("[{name}](#{})", name.to_lowercase()),
    }
}

fn heading(file: &FileDescriptorProto, name: &str, path: &[usize]) -> String {
    format!("### {name}\n\n{}", paragraph(&comment(file, path)))
}

fn comment(file: &FileDescriptorProto, path: &[usize]) -> String {
    let path = Vec::from_iter(path.iter().map(|part| *part as i32));
    let locations = &file.source_code_info.as_ref().unwrap().location;
    let text = locations.iter().find(|location| location.path == path).unwrap().leading_comments();
    join_comment(&Vec::from_iter(text.lines().filter(|line| !line.starts_with(" buf:lint:"))))
}
