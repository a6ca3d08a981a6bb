//! Compiles the protos without `protoc` into the folder that its argument names, with a descriptor set for server reflection.
//!
//! The output is committed as `crates/proto/generated`, so that a build of Berth compiles no code generator.
//! `.ci/fix` updates it, and `.ci/run generated` checks it.

use std::error::Error;
use std::path::{Path, PathBuf};

use prost::Message;

/// Folders of the protobuf packages.
const PACKAGES: [&str; 2] = ["berth/v1", "berth/internal"];
/// Files whose messages are `#[non_exhaustive]`, so that they can gain fields. Every new message belongs in such a file.
const EXTENSIBLE_FILES: [&str; 5] = [
    "berth/v1/follow_service.proto",
    "berth/v1/import_service.proto",
    "berth/v1/move_service.proto",
    "berth/v1/observation_service.proto",
    "berth/v1/risk.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto");
    let mut files = Vec::new();
    for package in PACKAGES {
        let folder = root.join(package);
        files.extend(proto_files(&folder)?);
    }

    let descriptors = protox::compile(&files, [&root])?;
    let out = PathBuf::from(std::env::args_os().nth(1).ok_or("name the output folder")?);
    std::fs::write(out.join("berth_descriptors.bin"), descriptors.encode_to_vec())?;

    let extensible = descriptors.file.iter().filter(|file| EXTENSIBLE_FILES.contains(&file.name()));
    let messages = extensible.flat_map(|file| &file.message_type);
    messages
        .fold(tonic_prost_build::configure(), |builder, message| {
            builder.type_attribute(format!(".berth.v1.{}", message.name()), "#[non_exhaustive]")
        })
        .type_attribute(".berth.v1.ImportLossKind", "#[non_exhaustive]")
        // Packed IDs and peer payloads borrow from the receive buffer.
        .bytes(".berth")
        // Ordered maps make the encoding deterministic.
        .btree_map(".berth")
        .out_dir(out)
        .emit_rerun_if_changed(false)
        .include_file("berth.rs")
        .compile_fds(descriptors)?;
    Ok(())
}

/// Lists the .proto files under `folder`, sorted by path.
fn proto_files(folder: &Path) -> Result<Vec<PathBuf>, Box<dyn Error>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(proto_files(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "proto") {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}
