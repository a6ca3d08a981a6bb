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
pub use handle::{Handle, Receiving};
pub use level::{FIRST_LEVEL, FeatureLevels, TooOld};
pub use meta::{ClusterIdentity, MachineMeta, NodeRecord};
pub use reader::{Position, Question, Reader, RecountError, Snapshot};
pub use state::{CheckpointBuilder, InstallError, Machine, MachineOptions, OpenError, OpenReport};
pub use view::RowDamage;
pub use writer::ApplyError;
