//! Callers and their roles.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::SystemTime;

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
}

impl Caller {
    pub const NODE: &str = "node";
    pub const ANONYMOUS: &str = "anonymous";

    pub fn is_anonymous(&self) -> bool {
        self.credential == CredentialKind::None
    }
}

/// Defines an enum and the conversions to and from its names.
macro_rules! named_enum {
    ($kind:ident { $($variant:ident = $name:literal),+ $(,)? }) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum $kind {
            $($variant),+
        }

        impl $kind {
            pub const ALL: [Self; [$($name),+].len()] = [$(Self::$variant),+];

            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $name),+
                }
            }
        }

        impl fmt::Display for $kind {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl FromStr for $kind {
            type Err = String;

            fn from_str(name: &str) -> Result<Self, String> {
                let found = Self::ALL.into_iter().find(|value| value.as_str() == name);
                found.ok_or_else(|| format!("expected one of {}", [$($name),+].join(", ")))
            }
        }
    };
}

named_enum!(CredentialKind {
    None = "none",
    Certificate = "certificate",
    StaticToken = "static-token",
    Entra = "entra",
    Oidc = "oidc",
    Kubernetes = "kubernetes",
});

named_enum!(Role {
    Lookup = "lookup",
    Report = "report",
    Viewer = "viewer",
    Operator = "operator",
    Topology = "topology",
    Admin = "admin",
});

impl Role {
    const fn bit(self) -> u8 {
        1 << self as u8
    }
}

/// A set of granted roles.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Roles(u8);

impl Roles {
    /// Returns true if the set has `role` or a role that includes it.
    pub const fn allows(self, role: Role) -> bool {
        let including = match role {
            Role::Lookup => u8::MAX,
            Role::Report => Role::Operator.bit(),
            Role::Viewer => Role::Operator.bit() | Role::Topology.bit(),
            Role::Operator | Role::Topology | Role::Admin => 0,
        };
        self.0 & (role.bit() | including | Role::Admin.bit()) != 0
    }

    /// Returns the granted roles, without those that they include.
    pub fn iter(self) -> impl Iterator<Item = Role> {
        Role::ALL.into_iter().filter(move |role| self.0 & role.bit() != 0)
    }

    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }
}

impl From<Role> for Roles {
    fn from(role: Role) -> Self {
        Self(role.bit())
    }
}

impl FromIterator<Role> for Roles {
    fn from_iter<I: IntoIterator<Item = Role>>(roles: I) -> Self {
        Self(roles.into_iter().fold(0, |bits, role| bits | role.bit()))
    }
}

impl fmt::Display for Roles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.iter().map(Role::as_str).collect::<Vec<_>>().join(", ");
        f.write_str(if names.is_empty() { "none" } else { &names })
    }
}
