//! The replicated state machine. It applies log entries and publishes each result as an immutable root.

mod checkpoint;
mod counts;
mod handle;
mod keys;
mod labels;
mod level;
mod meta;
mod reader;
mod state;
mod view;
mod writer;

pub use checkpoint::CheckpointError;
pub use handle::{MachineHandle, SnapshotDownload};
pub use level::{FIRST_LEVEL, FeatureLevels, UnsupportedLevel};
pub use meta::{ClusterIdentity, MachineMeta, NodeRecord};
pub use reader::{DirectoryReader, MachinePosition, RecountError, Snapshot, ViewQuery};
pub use state::{CheckpointBuilder, InstallError, Machine, MachineOptions, OpenError, OpenReport};
pub use view::RowDamage;
pub use writer::ApplyError;
