//! Finds a call's row in [`berth_proto::method::TABLE`].

use std::ops::Deref;
use std::sync::LazyLock;

pub use berth_proto::method::CallClass;
use berth_proto::method::{MethodInfo, TABLE};

static BY_PATH: LazyLock<foldhash::HashMap<&str, Method>> =
    LazyLock::new(|| Method::all().map(|method| (method.path, method)).collect());

/// A row of the table, and its index.
#[derive(Debug, Clone, Copy)]
pub struct Method {
    pub(super) index: usize,
    pub(super) info: &'static MethodInfo,
}

impl Deref for Method {
    type Target = MethodInfo;

    fn deref(&self) -> &MethodInfo {
        self.info
    }
}

impl Method {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        TABLE.iter().enumerate().map(|(index, info)| Self { index, info })
    }

    /// Looks up a request path, `/package.Service/Method`.
    pub fn find(path: &str) -> Self {
        BY_PATH.get(path).copied().unwrap_or(Self { index: 0, info: &TABLE[0] })
    }

    /// Returns `package.Service/Method`, or `other` for an unknown method.
    pub fn name(self) -> &'static str {
        &self.info.path[1..]
    }

    pub(super) fn streams(self) -> bool {
        self.client_streams || self.server_streams
    }

    /// Returns true if a single response follows the client's last message.
    pub(super) fn is_upload(self) -> bool {
        self.client_streams && !self.server_streams
    }

    /// Returns true for lists, exports and watches.
    pub(super) fn returns_scan(self) -> bool {
        matches!(self.class, CallClass::Bulk | CallClass::Streams) && !self.client_streams && !self.mutates
    }

    /// Returns true for streams and lists.
    pub(crate) fn has_body_timeout(self) -> bool {
        self.streams() || self.class == CallClass::Bulk
    }
}
