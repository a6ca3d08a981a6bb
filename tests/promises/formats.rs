//! The encodings on the wire and on disk, and the data of earlier releases.

mod data;
mod proto;
mod wire;
