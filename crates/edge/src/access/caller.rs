//! Callers and their roles.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;

use berth_io::named_enum;
use berth_proto::method::Permission;
pub use berth_proto::method::Role;

use crate::trace_context::TraceContext;

/// An authenticated or anonymous caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// `ENTRY`, `ENTRY/SUBJECT`, `node` or `anonymous`. A caller without an entry is named by its selector.
    pub name: String,
    pub credential: CredentialKind,
    pub roles: Roles,
    /// The time after which the credential is no longer accepted.
    pub expires_at: Option<SystemTime>,
    /// The role file selects by group, but the caller's token does not list its groups.
    pub omits_groups: bool,
}

/// The client behind a call. As a request extension, it marks a call that came through the peer port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    pub address: SocketAddr,
    pub caller: Option<Arc<Caller>>,
    pub trace: Option<TraceContext>,
}

impl Origin {
    /// Returns the client of a call on the client port. The edge does not record it for a unary lookup.
    pub fn of<T>(request: &tonic::Request<T>) -> Option<Self> {
        Some(Self {
            address: *request.extensions().get()?,
            caller: request.extensions().get().cloned(),
            trace: TraceContext::from_headers(request.metadata().as_ref()),
        })
    }
}

impl Caller {
    pub const NODE: &str = "node";
    pub const ANONYMOUS: &str = "anonymous";

    pub fn is_anonymous(&self) -> bool {
        self.credential == CredentialKind::None
    }
}

named_enum!(CredentialKind {
    None = "none",
    Certificate = "certificate",
    StaticToken = "static-token",
    Entra = "entra",
    Oidc = "oidc",
    Kubernetes = "kubernetes",
});

const fn bit(role: Role) -> u8 {
    1 << role as u8
}

/// A set of granted roles.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Roles(u8);

impl Roles {
    /// Returns true if the set has `role` or a role that includes it.
    pub const fn allows(self, role: Role) -> bool {
        let including = match role {
            Role::Lookup => u8::MAX,
            Role::Report => bit(Role::Operator),
            Role::Viewer => bit(Role::Operator) | bit(Role::Topology),
            Role::Operator | Role::Topology | Role::Admin => 0,
        };
        self.0 & (bit(role) | including | bit(Role::Admin)) != 0
    }

    pub fn satisfy(self, permission: Permission) -> bool {
        match permission {
            Permission::Public | Permission::AnyCaller => true,
            Permission::Needs(role) => self.allows(role),
            Permission::NeedsEither(first, second) => self.allows(first) || self.allows(second),
        }
    }

    /// Returns the granted roles, without those that they include.
    pub fn iter(self) -> impl Iterator<Item = Role> {
        Role::ALL.into_iter().filter(move |role| self.0 & bit(*role) != 0)
    }

    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }
}

impl From<Role> for Roles {
    fn from(role: Role) -> Self {
        Self(bit(role))
    }
}

impl FromIterator<Role> for Roles {
    fn from_iter<I: IntoIterator<Item = Role>>(roles: I) -> Self {
        Self(roles.into_iter().fold(0, |bits, role| bits | bit(role)))
    }
}

impl fmt::Display for Roles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.iter().map(Role::as_str).collect::<Vec<_>>().join(", ");
        f.write_str(if names.is_empty() { "none" } else { &names })
    }
}
