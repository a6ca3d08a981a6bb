//! The issuer names and claims of Microsoft Entra ID.

use uuid::Uuid;

use super::claims::Claims;

/// Explains a refusal if [`Claims::omits_groups`].
pub const GROUPS_OMITTED: &str = "the token omits its groups, as Microsoft Entra ID does above 200 groups, so no `group:` \
                                  selector matches; grant an app role and select it with `role:`";

/// Selects callers by the claims in their access tokens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntraSelector {
    /// An application acting as itself, by application ID.
    Application(String),
    /// A user, a managed identity or a service principal, by its object ID.
    Object(String),
    /// Any member of a group, by the group's object ID.
    Group(String),
    /// Any caller with this app role.
    Role(String),
}

impl EntraSelector {
    /// Parses `app:ID`, `object:ID`, `group:ID` or `role:NAME`.
    pub fn parse(text: &str) -> Option<Self> {
        match text.split_once(':')? {
            ("app", id) => normalize_uuid(id).map(Self::Application),
            ("object", id) => normalize_uuid(id).map(Self::Object),
            ("group", id) => normalize_uuid(id).map(Self::Group),
            ("role", name) if !name.is_empty() => Some(Self::Role(name.to_owned())),
            _ => None,
        }
    }

    pub fn matches(&self, claims: &Claims) -> bool {
        match self {
            // Delegated tokens have scopes, and carry the application ID too. Users must not inherit the
            // application's permissions.
            Self::Application(id) => claims.get("scp").is_none() && application(claims) == Some(id.as_str()),
            Self::Object(id) => claims.text("oid") == Some(id.as_str()),
            Self::Group(id) => claims.values("groups").contains(&id.as_str()),
            Self::Role(name) => claims.values("roles").contains(&name.as_str()),
        }
    }
}

/// Returns the application ID of a v1 or v2 access token.
pub fn application(claims: &Claims) -> Option<&str> {
    claims.text("appid").or_else(|| claims.text("azp"))
}

/// Returns the tenant's issuer names in v1 and v2 tokens.
pub fn issuers(tenant: &str) -> Vec<String> {
    vec![
        format!("https://sts.windows.net/{tenant}/"),
        format!("https://login.microsoftonline.com/{tenant}/v2.0"),
    ]
}

pub fn keys_url(tenant: &str) -> String {
    format!("https://login.microsoftonline.com/{tenant}/discovery/v2.0/keys")
}

/// Converts a UUID to the form used in tokens.
pub fn normalize_uuid(text: &str) -> Option<String> {
    Uuid::try_parse(text).ok().map(|id| id.hyphenated().to_string())
}
