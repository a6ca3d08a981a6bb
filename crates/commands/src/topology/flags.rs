//! Flags shared by the topology commands.

use berth_client::v1;
use clap::Args;

use crate::device::WriteArgs;
use crate::options::ReadArgs;
use crate::parse::{self, Limit};

/// An object built from flags.
pub struct ObjectInput<K> {
    pub(super) object: K,
    /// The update mask: the fields that the user specified.
    pub(super) paths: Vec<&'static str>,
    pub(super) write: WriteArgs,
}

/// Returns the names of the specified fields.
pub(super) fn mask_paths<const N: usize>(fields: [(&'static str, bool); N]) -> Vec<&'static str> {
    fields.into_iter().filter_map(|(field, is_given)| is_given.then_some(field)).collect()
}

#[derive(Debug, Args)]
pub struct StampFilterArgs {
    /// Only objects in this stamp
    #[arg(long)]
    pub(super) stamp: Option<String>,
    #[command(flatten)]
    pub(super) read: ReadArgs,
}

impl From<ReadArgs> for StampFilterArgs {
    fn from(read: ReadArgs) -> Self {
        Self { stamp: None, read }
    }
}

#[derive(Debug, Args)]
pub struct GetArgs {
    /// Object name or route key
    pub(super) name: String,
    #[command(flatten)]
    pub(super) read: ReadArgs,
}

#[derive(Debug, Args)]
pub struct UpdateArgs<F: Args> {
    #[command(flatten)]
    pub(super) fields: F,
    #[command(flatten)]
    pub(super) expected: ExpectedArgs,
}

#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// Object name or route key
    pub(super) name: String,
    #[command(flatten)]
    pub(super) expected: ExpectedArgs,
    #[command(flatten)]
    pub(super) write: WriteArgs,
}

#[derive(Debug, Args)]
pub struct ExpectedArgs {
    /// Fail unless the object was last changed at this revision; 0 disables the check
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    pub(super) if_revision: u64,
}

#[derive(Debug, Args)]
pub struct CapacityFields {
    /// Soft limit: warn above this number of devices, or `unlimited`
    #[arg(long, value_name = "DEVICES", value_parser = parse::limit)]
    pub(super) soft: Option<Limit>,
    /// Hard limit: reject new devices above this number, or `unlimited`
    #[arg(long, value_name = "DEVICES", value_parser = parse::limit)]
    pub(super) hard: Option<Limit>,
}

impl CapacityFields {
    /// Returns `None` if neither limit was specified.
    pub(super) fn capacity(&self) -> Option<v1::Capacity> {
        let limit = |limit: Option<Limit>| limit.and_then(|limit| limit.0);
        let is_given = self.soft.is_some() || self.hard.is_some();
        is_given.then(|| v1::Capacity { soft: limit(self.soft), hard: limit(self.hard) })
    }
}
