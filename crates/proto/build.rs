//! Compiles the protos without `protoc`, and writes the descriptor set for server reflection.

use std::error::Error;
use std::path::{Path, PathBuf};

use prost::Message;

/// Folders of the protobuf packages.
const PACKAGES: [&str; 2] = ["berth/v1", "berth/internal"];

fn main() -> Result<(), Box<dyn Error>> {
    // `proto` links to the workspace's folder. `cargo package` replaces the link with the files.
    let root = Path::new(&std::env::var("CARGO_MANIFEST_DIR")?).join("proto");
    let mut files = Vec::new();
    for package in PACKAGES {
        let folder = root.join(package);
        println!("cargo::rerun-if-changed={}", folder.display());
        files.extend(proto_files(&folder)?);
    }

    let descriptors = protox::compile(&files, [&root])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("berth_descriptors.bin"), descriptors.encode_to_vec())?;

    tonic_prost_build::configure()
        // Packed IDs and peer payloads borrow from the receive buffer.
        .bytes(".berth")
        // Ordered maps make the encoding deterministic.
        .btree_map(".berth")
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
            println!("cargo::rerun-if-changed={}", path.display());
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}
