//! The replicated state machine. It applies log entries and publishes each result as an immutable root.

mod changes;
mod checkpoint;
mod clock;
mod counts;
mod effects;
mod handle;
mod hold;
mod image;
mod keys;
mod labels;
mod level;
mod lineage;
mod meta;
mod reader;
mod recount;
mod restore;
mod samples;
mod state;
mod view;
mod writer;

pub use changes::{Bookmark, Delivery, Detail, HistoryError, Selection, Start, Watcher};
pub use checkpoint::CheckpointError;
pub use effects::Effects;
pub use handle::{ApplyWork, MachineHandle, SnapshotDownload};
pub use hold::AzureHold;
pub use image::{CheckpointSummary, Image, ImageLoader};
pub use level::{FIRST_LEVEL, FeatureLevels, UnsupportedLevel};
pub use meta::{ClusterIdentity, MachineMeta, NodeRecord};
pub use reader::{DirectoryReader, MachinePosition, RecountError, Snapshot, ViewQuery};
pub use restore::{RestoreError, RestoreOptions, Restored};
pub use samples::{StateSample, StateSamples};
pub use state::{CheckpointBuilder, InstallError, Machine, MachineOptions, OpenError, OpenReport};
pub use view::RowDamage;
pub use writer::ApplyError;
