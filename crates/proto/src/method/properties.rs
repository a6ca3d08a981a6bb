//! The columns of the method table.

use std::fmt;
use std::time::Duration;

use berth_io::named_enum;

/// One row of the table.
#[derive(Debug, Clone, Copy)]
pub struct MethodInfo {
    pub path: &'static str,
    /// Identifies a unary call in the client's traces, for example `LookupRequest`.
    pub request_type: &'static str,
    /// The client reads it only for unary calls. Each stream has its own rules for resuming.
    pub kind: Kind,
    pub class: CallClass,
    /// `None` for an unknown method.
    pub permission: Option<Permission>,
    pub client_streams: bool,
    pub server_streams: bool,
    /// The call takes the listener's short path.
    pub is_lookup: bool,
    /// Followers forward the call.
    pub leader_only: bool,
    /// Other nodes forward the call to the node that it names.
    pub names_node: Option<NodeField>,
    /// An interrupted call has an unknown outcome.
    pub mutates: bool,
    pub audited: bool,
    /// Permits that a call takes from its class.
    pub weight: u32,
    /// Idle timeout of a stream. Without one, HTTP/2 pings detect dead clients.
    pub idle_max: Option<Duration>,
    pub server_limits: SizeLimits,
    /// The largest unary request that the client sends.
    pub request_bytes_max: usize,
    /// The largest unary response that the client accepts.
    pub response_bytes_max: usize,
}

/// The part of a request that can name a node.
#[derive(Debug, Clone, Copy)]
pub enum NodeField {
    /// The metadata [`NODE_KEY`](crate::convert::NODE_KEY).
    Metadata,
    /// A [`SnapshotToken`](crate::SnapshotToken). The function finds it in the encoded request.
    Token(fn(&[u8]) -> Option<String>),
}

/// Maximum sizes of one message, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct SizeLimits {
    pub request: usize,
    pub response: usize,
}

/// Determines where a client sends a call, and when it may retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Any node serves it, and a retry is safe.
    Read,
    /// A read that is also sent to a second node if the first is slow.
    Lookup,
    /// Only the leader serves it, and a retry is safe.
    Leader,
    /// The leader applies it once for each request ID.
    Write,
    /// Only the leader serves it. It has no request ID, so a retry is safe only if the attempt had no effect.
    Admin,
}

named_enum!(
    /// Each class has its own concurrency limit, so one class cannot starve another.
    CallClass {
        /// Lookups and other small reads.
        Lookups = "lookups",
        /// Open lookup and watch streams, busy or idle. Each lookup in a stream also counts as `Lookups`.
        Streams = "streams",
        /// Writes, and calls that may wait for Azure.
        Writes = "writes",
        /// Import, export and lists.
        Bulk = "bulk",
        /// Backups. Other bulk calls must not prevent one.
        Backup = "backup",
        /// Cluster administration.
        Admin = "admin",
        /// Health, reflection, `WhoAmI` and unknown methods. They are cheap and must work under overload.
        Standard = "standard",
    }
);

impl CallClass {
    /// Returns the timeout of a unary call if the client sets none.
    pub fn deadline_default(self) -> Duration {
        match self {
            // About ten elections, so a lookup survives a leader change.
            Self::Lookups | Self::Streams | Self::Standard => Duration::from_secs(5),
            Self::Writes => Duration::from_secs(10),
            Self::Bulk | Self::Backup | Self::Admin => Duration::from_secs(30),
        }
    }

    /// Returns the cap on the timeout that a client can request for a unary call.
    pub fn deadline_max(self) -> Duration {
        match self {
            Self::Lookups | Self::Streams | Self::Standard => Duration::from_secs(30),
            Self::Writes => Duration::from_secs(60),
            // A list page scans millions of rows; a promotion waits for a learner to catch up.
            Self::Bulk | Self::Backup => Duration::from_secs(300),
            Self::Admin => Duration::from_secs(600),
        }
    }
}

named_enum!(Role {
    Lookup = "lookup",
    Report = "report",
    Viewer = "viewer",
    Operator = "operator",
    Topology = "topology",
    Admin = "admin",
});

/// The callers that a method admits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permission {
    /// Everyone. Credentials are ignored.
    Public,
    /// Everyone, but an invalid token is refused.
    AnyCaller,
    /// Callers with this role, or with a role that includes it.
    Needs(Role),
    NeedsEither(Role, Role),
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Public | Self::AnyCaller => f.write_str("no role"),
            Self::Needs(role) => write!(f, "the role `{role}`"),
            Self::NeedsEither(first, second) => write!(f, "the role `{first}` or `{second}`"),
        }
    }
}
