//! Compiles the protos without `protoc` into the folder that its argument names, with a descriptor set for server reflection.
//!
//! The output is committed as `crates/proto/generated`, so that a build of Berth compiles no code generator.
//! `.ci/fix` updates it, and `.ci/run generated` checks it.

use std::error::Error;
use std::path::{Path, PathBuf};

use prost::Message;
use prost_build::{Config, Service, ServiceGenerator};

/// Folders of the protobuf packages.
const PACKAGES: [&str; 2] = ["berth/v1", "berth/internal"];
/// Services that get a server stub. Peers use the first, and the mocks in tests use the others. The public API of a node
/// has its own dispatcher.
const SERVERS: [&str; 5] =
    ["PeerService", "ClusterService", "DeviceService", "LookupService", "MigrationService"];

/// Generates a client for each service, and a server for those in [`SERVERS`].
struct Stubs;

impl ServiceGenerator for Stubs {
    fn generate(&mut self, service: Service, code: &mut String) {
        let has_server = SERVERS.contains(&service.name.as_str());
        let mut generator = tonic_prost_build::configure().build_server(has_server).service_generator();
        generator.generate(service, code);
        generator.finalize(code);
    }
}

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

    Config::new()
        .service_generator(Box::new(Stubs))
        // Packed IDs and peer payloads borrow from the receive buffer.
        .bytes([".berth"])
        // Ordered maps make the encoding deterministic.
        .btree_map([".berth"])
        .out_dir(out)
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
