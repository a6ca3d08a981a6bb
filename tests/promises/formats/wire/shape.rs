//! Checks the schema of every message, enum and service, including those without golden bytes.
//!
//! `shape.txt` has one line per field, enum value and method. Changing or removing a line breaks
//! compatibility between versions. To record additions, run `INSTA_UPDATE=always cargo test --workspace --test
//! promises wire::`.

use std::collections::BTreeSet;
use std::path::Path;

use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet, ServiceDescriptorProto,
};

const PACKAGE_PREFIX: &str = "berth.";

#[test]
fn fields_keep_their_numbers_and_types() {
    let current = schema_lines();
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("promises/formats/wire/shape.txt");
    let text = std::fs::read_to_string(&file).unwrap_or_default();
    let recorded: BTreeSet<String> = text.lines().map(str::to_owned).collect();
    let lines = |lines: Vec<&String>| lines.iter().map(|line| format!("\n  {line}")).collect::<String>();
    let removed = lines(recorded.difference(&current).collect());
    assert!(
        removed.is_empty(),
        "these definitions were changed or removed:{removed}\nThis breaks older nodes and clients. Keep \
         each field's number, name and type, and give new fields new numbers"
    );
    let added = lines(current.difference(&recorded).collect());
    if berth_tests::updates_records() {
        let text: String = current.iter().map(|line| format!("{line}\n")).collect();
        return std::fs::write(&file, text).unwrap();
    }
    assert!(
        added.is_empty(),
        "these definitions are new:{added}\nIf they are final, record them in {} with\n  \
         INSTA_UPDATE=always cargo test --workspace --test promises wire::",
        file.display()
    );
}

/// Returns one line for each field, enum value and method.
fn schema_lines() -> BTreeSet<String> {
    let files = FileDescriptorSet::decode(berth_proto::FILE_DESCRIPTOR_SET).unwrap().file;
    let mut lines = BTreeSet::new();
    for file in files.iter().filter(|file| file.package().starts_with(PACKAGE_PREFIX)) {
        let package = file.package();
        file.message_type.iter().for_each(|message| add_message(&mut lines, package, message));
        file.enum_type.iter().for_each(|values| add_enum(&mut lines, package, values));
        file.service.iter().for_each(|service| add_service(&mut lines, package, service));
    }
    assert!(lines.len() > 500, "the schema is incomplete: only {} lines", lines.len());
    lines
}

fn add_message(lines: &mut BTreeSet<String>, parent: &str, message: &DescriptorProto) {
    let name = format!("{parent}.{}", message.name());
    for field in &message.field {
        let one_of = field.oneof_index.filter(|_| !field.proto3_optional());
        let one_of = one_of.map(|at| format!(" of {}", message.oneof_decl[at as usize].name()));
        let (kind, one_of) = (field_type(field), one_of.unwrap_or_default());
        lines.insert(format!("{name}.{} = {}: {kind}{one_of}", field.name(), field.number()));
    }
    message.nested_type.iter().for_each(|nested| add_message(lines, &name, nested));
    message.enum_type.iter().for_each(|values| add_enum(lines, &name, values));
}

fn field_type(field: &FieldDescriptorProto) -> String {
    let kind = match field.r#type() {
        Type::Message | Type::Enum => field.type_name().trim_start_matches('.').to_owned(),
        scalar => scalar.as_str_name().trim_start_matches("TYPE_").to_lowercase(),
    };
    match field.label() {
        Label::Repeated => format!("repeated {kind}"),
        _ if field.proto3_optional() => format!("optional {kind}"),
        _ => kind,
    }
}

fn add_enum(lines: &mut BTreeSet<String>, parent: &str, values: &EnumDescriptorProto) {
    for value in &values.value {
        lines.insert(format!("{parent}.{}.{} = {}", values.name(), value.name(), value.number()));
    }
}

fn add_service(lines: &mut BTreeSet<String>, parent: &str, service: &ServiceDescriptorProto) {
    for method in &service.method {
        let stream = |is_stream| if is_stream { "stream " } else { "" };
        let (input_stream, output_stream) =
            (stream(method.client_streaming()), stream(method.server_streaming()));
        let (input, output) = (method.input_type(), method.output_type());
        let name = format!("{parent}.{}.{}", service.name(), method.name());
        lines.insert(format!(
            "{name}({input_stream}{}) -> {output_stream}{}",
            input.trim_start_matches('.'),
            output.trim_start_matches('.')
        ));
    }
}
