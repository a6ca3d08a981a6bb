//! Parses a request's method and path into an operation of the IoT Hub service API.

mod table;

use berth_azure::id::{DeviceId, ModuleId};
use http::{Method, Uri};
use percent_encoding::percent_decode_str;

use crate::config::Permission;
use table::ROUTES;

/// Fits two percent-encoded IDs of 128 characters and the rest of the path.
const PATH_BYTES_MAX: usize = 1_024;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Operation {
    GetIdentity,
    PutIdentity,
    DeleteIdentity,
    ListModules,
    PurgeMessages,
    GetTwin,
    PatchTwin,
    ReplaceTwin,
    InvokeMethod,
    ListDevices,
    QueryDevices,
    DeviceStatistics,
    ServiceStatistics,
    GetDigitalTwin,
    PatchDigitalTwin,
    ApplyConfiguration,
    BulkUpdate,
    RenewKeys,
    SendMessage,
    ReceiveFeedback,
    CompleteFeedback,
    AbandonFeedback,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RouteTarget {
    /// One device, or a module of it.
    Device { device: DeviceId, module: Option<ModuleId> },
    /// All devices of all hubs.
    Fleet,
    /// The devices in the request body.
    Bulk,
    /// The feedback queues of all hubs, or one locked message.
    Feedback { lock_token: Option<String> },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) operation: Operation,
    pub(crate) target: RouteTarget,
    segments: Vec<String>,
}

/// An invalid or unsupported request. The message goes to the caller.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct RouteError(pub(crate) String);

impl Operation {
    /// Returns the name used in metrics, logs and errors.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::GetIdentity => "get identity",
            Self::PutIdentity => "put identity",
            Self::DeleteIdentity => "delete identity",
            Self::ListModules => "list modules",
            Self::PurgeMessages => "purge messages",
            Self::GetTwin => "get twin",
            Self::PatchTwin => "patch twin",
            Self::ReplaceTwin => "replace twin",
            Self::InvokeMethod => "invoke method",
            Self::ListDevices => "list devices",
            Self::QueryDevices => "query devices",
            Self::DeviceStatistics => "get device statistics",
            Self::ServiceStatistics => "get service statistics",
            Self::GetDigitalTwin => "get digital twin",
            Self::PatchDigitalTwin => "patch digital twin",
            Self::ApplyConfiguration => "apply configuration",
            Self::BulkUpdate => "bulk update",
            Self::RenewKeys => "renew keys",
            Self::SendMessage => "send message",
            Self::ReceiveFeedback => "receive feedback",
            Self::CompleteFeedback => "complete feedback",
            Self::AbandonFeedback => "abandon feedback",
        }
    }

    /// Returns the permission that IoT Hub requires for the operation.
    pub(crate) fn permission(self) -> Permission {
        match self {
            Self::GetIdentity | Self::ListModules | Self::ListDevices | Self::DeviceStatistics => {
                Permission::RegistryRead
            }
            Self::PutIdentity | Self::DeleteIdentity | Self::BulkUpdate | Self::RenewKeys => {
                Permission::RegistryWrite
            }
            Self::PurgeMessages
            | Self::GetTwin
            | Self::PatchTwin
            | Self::ReplaceTwin
            | Self::InvokeMethod
            | Self::QueryDevices
            | Self::ServiceStatistics
            | Self::GetDigitalTwin
            | Self::PatchDigitalTwin
            | Self::ApplyConfiguration
            | Self::SendMessage
            | Self::ReceiveFeedback
            | Self::CompleteFeedback
            | Self::AbandonFeedback => Permission::ServiceConnect,
        }
    }

    /// Returns true if the operation changes nothing, and so is safe to retry after an unknown outcome.
    pub(crate) fn is_read(self) -> bool {
        match self {
            Self::GetIdentity
            | Self::ListModules
            | Self::GetTwin
            | Self::ListDevices
            | Self::QueryDevices
            | Self::DeviceStatistics
            | Self::ServiceStatistics
            | Self::GetDigitalTwin => true,
            Self::PutIdentity
            | Self::DeleteIdentity
            | Self::PurgeMessages
            | Self::PatchTwin
            | Self::ReplaceTwin
            | Self::InvokeMethod
            | Self::PatchDigitalTwin
            | Self::ApplyConfiguration
            | Self::BulkUpdate
            | Self::RenewKeys
            | Self::SendMessage
            | Self::ReceiveFeedback
            | Self::CompleteFeedback
            | Self::AbandonFeedback => false,
        }
    }

    /// A configuration's content goes into the twins of the device's modules.
    pub(crate) fn writes_twin(self) -> bool {
        matches!(
            self,
            Self::PatchTwin | Self::ReplaceTwin | Self::PatchDigitalTwin | Self::ApplyConfiguration
        )
    }

    fn is_identity_operation(self) -> bool {
        matches!(self, Self::GetIdentity | Self::PutIdentity | Self::DeleteIdentity)
    }
}

impl Route {
    /// Parses as IoT Hub does: keywords are case-insensitive, IDs are decoded once, and one trailing slash is
    /// ignored.
    pub(crate) fn parse(method: &Method, path: &str) -> Result<Self, RouteError> {
        if path.len() > PATH_BYTES_MAX {
            return Err(RouteError(format!("the path is longer than {PATH_BYTES_MAX} bytes")));
        }
        let (_, template, operation) = find_route(method, path).ok_or_else(|| unsupported(method))?;
        let operation = operation.ok_or_else(|| {
            RouteError(format!(
                "the gateway does not support {method} {template}, because jobs and configurations belong to \
                 one hub; call each hub directly"
            ))
        })?;
        Self::from_template(operation, template, path)
    }

    /// Decodes and validates the parameters of a path that matches `template`.
    fn from_template(operation: Operation, template: &str, path: &str) -> Result<Self, RouteError> {
        let (mut device, mut module, mut lock_token, mut segments) = (None, None, None, Vec::new());
        for (part, segment) in template.split('/').skip(1).zip(split_path(path)) {
            let value = if part.starts_with('{') { decode_segment(segment)? } else { part.to_owned() };
            match part {
                "{id}" => device = Some(DeviceId::new(&value).map_err(invalid_id)?),
                "{module}" => module = Some(ModuleId::new(&value).map_err(invalid_id)?),
                "{lock}" => lock_token = Some(value.clone()),
                // A hub could normalize these names to another path.
                _ if matches!(value.as_str(), "" | "." | "..") || value.contains(['/', '\\']) => {
                    return Err(RouteError(format!("`{value}` is not a valid command or component name")));
                }
                _ => {}
            }
            segments.push(value);
        }
        let target = match (device, operation) {
            (Some(device), _) => RouteTarget::Device { device, module },
            (None, Operation::BulkUpdate | Operation::RenewKeys) => RouteTarget::Bulk,
            (None, Operation::ReceiveFeedback | Operation::CompleteFeedback | Operation::AbandonFeedback) => {
                RouteTarget::Feedback { lock_token }
            }
            (None, _) => RouteTarget::Fleet,
        };
        Ok(Self { operation, target, segments })
    }

    pub(crate) fn is_digital_twin(&self) -> bool {
        self.segments.first().is_some_and(|collection| collection == "digitaltwins")
    }

    /// Returns true for module identity calls, for which a hub reports a missing device as 401.
    pub(crate) fn is_module_identity(&self) -> bool {
        let has_module = matches!(&self.target, RouteTarget::Device { module: Some(_), .. });
        self.operation == Operation::ListModules || (has_module && self.operation.is_identity_operation())
    }

    /// Returns the path that a token must cover. A token for the device `keys` must not renew other devices' keys.
    pub(crate) fn resource(&self) -> Vec<&str> {
        if self.target == RouteTarget::Bulk { vec!["devices"] } else { self.segments() }
    }

    /// Returns the canonical path, not percent-encoded.
    pub(crate) fn segments(&self) -> Vec<&str> {
        self.segments.iter().map(String::as_str).collect()
    }
}

/// Returns a query parameter without decoding it. The name is case-insensitive.
pub(crate) fn query_parameter<'a>(uri: &'a Uri, name: &str) -> Option<&'a str> {
    let mut pairs = uri.query()?.split('&').filter_map(|pair| pair.split_once('='));
    pairs.find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

/// Returns the row of the route table that a request matches, even if its IDs are invalid.
pub(crate) fn find_route(
    method: &Method,
    path: &str,
) -> Option<(&'static str, &'static str, Option<Operation>)> {
    ROUTES
        .iter()
        .copied()
        .find(|(expected, template, _)| *expected == method.as_str() && matches_template(template, path))
}

fn split_path(path: &str) -> impl Iterator<Item = &str> {
    let path = path.strip_prefix('/').unwrap_or(path);
    path.strip_suffix('/').unwrap_or(path).split('/')
}

fn matches_template(template: &str, path: &str) -> bool {
    let mut parts = template.split('/').skip(1);
    let matches = |part: &str, segment: &str| part.starts_with('{') || part.eq_ignore_ascii_case(segment);
    split_path(path).all(|segment| parts.next().is_some_and(|part| matches(part, segment)))
        && parts.next().is_none()
}

fn decode_segment(segment: &str) -> Result<String, RouteError> {
    let decoded = percent_decode_str(segment).decode_utf8();
    Ok(decoded.map_err(|_| RouteError("an ID in the path does not decode to UTF-8".to_owned()))?.into_owned())
}

fn invalid_id(error: berth_azure::id::IdError) -> RouteError {
    RouteError(error.to_string())
}

fn unsupported(method: &Method) -> RouteError {
    RouteError(format!(
        "the gateway does not support {method} on this path; docs/reference/gateway.md lists its operations"
    ))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(method: &str, path: &str) -> Result<(Operation, String), RouteError> {
        let route = Route::parse(&method.parse().unwrap(), path)?;
        Ok((route.operation, route.segments().join("/")))
    }

    #[test]
    fn supported_paths_map_to_operations() {
        for (method, path, operation, canonical) in [
            ("GET", "/devices/d1", Operation::GetIdentity, "devices/d1"),
            ("PUT", "/devices/d1", Operation::PutIdentity, "devices/d1"),
            ("DELETE", "/DEVICES/d1/", Operation::DeleteIdentity, "devices/d1"),
            ("GET", "/devices/d1/modules", Operation::ListModules, "devices/d1/modules"),
            ("PUT", "/devices/d1/Modules/m%241", Operation::PutIdentity, "devices/d1/modules/m$1"),
            ("DELETE", "/devices/d1/commands", Operation::PurgeMessages, "devices/d1/commands"),
            ("GET", "/twins/d%231%3Fx%25y", Operation::GetTwin, "twins/d#1?x%y"),
            ("PATCH", "/twins/D1", Operation::PatchTwin, "twins/D1"),
            ("PUT", "/twins/d1/modules/m", Operation::ReplaceTwin, "twins/d1/modules/m"),
            ("POST", "/twins/d1/methods", Operation::InvokeMethod, "twins/d1/methods"),
            ("POST", "/twins/d1/modules/m/methods", Operation::InvokeMethod, "twins/d1/modules/m/methods"),
            ("GET", "/devices/", Operation::ListDevices, "devices"),
            ("POST", "/devices/query", Operation::QueryDevices, "devices/query"),
            ("GET", "/devices/query", Operation::GetIdentity, "devices/query"),
            ("GET", "/statistics/devices", Operation::DeviceStatistics, "statistics/devices"),
            ("GET", "/statistics/service", Operation::ServiceStatistics, "statistics/service"),
        ] {
            assert_eq!(parse(method, path).unwrap(), (operation, canonical.to_owned()), "{method} {path}");
        }
    }

    #[test]
    fn unsupported_paths_are_rejected_with_reason() {
        for (method, path, expected) in [
            ("POST", "/digitaltwins/d1/commands/%2e%2e", "not a valid command"),
            ("POST", "/digitaltwins/d1/components/a%2Fb/commands/c", "not a valid command"),
            ("GET", "/", "does not support GET"),
            ("GET", "/jobs/v2", "does not support GET"),
            ("PATCH", "/devices/d1", "does not support PATCH"),
            ("GET", "/twins//methods", "does not support GET"),
            ("POST", "/twins//methods", "is empty"),
            ("GET", "/devices/%2e%2e", "means a folder"),
            ("GET", "/devices/a%2Fb", "contains '/'"),
            ("GET", "/devices/%ff", "does not decode"),
            ("GET", "/devices/d1/modules/m/x", "does not support GET"),
            ("GET", "/twins/d1/x/m", "does not support GET"),
        ] {
            let error = parse(method, path).unwrap_err().to_string();
            assert!(error.contains(expected), "{method} {path}: {error}");
        }
        assert!(parse("GET", &format!("/devices/{}", "a".repeat(2_000))).is_err());
    }

    proptest! {
        /// The forwarded path must refer to exactly the requested device and module.
        #[test]
        fn ids_survive_percent_encoding(device in "[a-zA-Z0-9.+%_#*?!(),=@$':;-]{1,128}", module in proptest::option::of("[a-zA-Z0-9.+%_#*?!(),=@$':;-]{1,40}")) {
            prop_assume!(DeviceId::new(&device).is_ok() && module.iter().all(|id| ModuleId::new(id).is_ok()));
            let encode = |id: &str| percent_encoding::utf8_percent_encode(id, percent_encoding::NON_ALPHANUMERIC).to_string();
            let module_path = module.as_ref().map(|id| format!("/modules/{}", encode(id))).unwrap_or_default();
            let path = format!("/twins/{}{module_path}/methods", encode(&device));
            let route = Route::parse(&Method::POST, &path).unwrap();
            let mut expected = vec!["twins", device.as_str()];
            expected.extend(module.iter().flat_map(|id| ["modules", id.as_str()]));
            expected.push("methods");
            prop_assert_eq!(route.segments(), expected);
        }

        #[test]
        fn parse_never_panics_or_escapes_service_api(path in "[/a-z%0-9.]{0,60}", method in "GET|PUT|POST|PATCH|DELETE|HEAD") {
            if let Ok(route) = Route::parse(&method.parse().unwrap(), &path) {
                prop_assert!(["devices", "twins", "statistics"].contains(&route.segments()[0]));
                prop_assert!(route.segments().iter().all(|segment| !segment.contains('/') && !segment.is_empty()));
                prop_assert!(!route.segments().contains(&".."));
            }
        }
    }
}
