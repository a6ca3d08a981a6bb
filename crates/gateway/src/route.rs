//! What a call asks for: its method and path, read once (IoT Hub REST API, service).

use berth_azure::id::{DeviceId, ModuleId};
use http::Method;
use percent_encoding::percent_decode_str;

use crate::policy::Permission;

/// Longest path that is read, in bytes: two IDs of 128 characters, each encoded in three bytes, and what is around them.
const PATH_BYTES_MAX: usize = 1_024;

/// What is done.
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
}

/// Of what.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Target {
    /// One device, or a module of it.
    Device { device: DeviceId, module: Option<ModuleId> },
    /// All devices of all hubs.
    Fleet,
}

/// A call, understood.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) operation: Operation,
    pub(crate) target: Target,
}

/// Why a call is not understood, or not served. The sentence is for the caller.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Unrouted(pub(crate) String);

impl Operation {
    /// What it is called in metrics, logs and errors.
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
        }
    }

    /// What a caller's policy must permit, as hubs have it.
    pub(crate) fn permission(self) -> Permission {
        match self {
            Self::GetIdentity | Self::ListModules | Self::ListDevices | Self::DeviceStatistics => {
                Permission::RegistryRead
            }
            Self::PutIdentity | Self::DeleteIdentity => Permission::RegistryWrite,
            Self::PurgeMessages
            | Self::GetTwin
            | Self::PatchTwin
            | Self::ReplaceTwin
            | Self::InvokeMethod
            | Self::QueryDevices
            | Self::ServiceStatistics => Permission::ServiceConnect,
        }
    }

    /// Whether it changes nothing, so that it may run again though nobody knows whether it ran.
    pub(crate) fn is_read(self) -> bool {
        match self {
            Self::GetIdentity
            | Self::ListModules
            | Self::GetTwin
            | Self::ListDevices
            | Self::QueryDevices
            | Self::DeviceStatistics
            | Self::ServiceStatistics => true,
            Self::PutIdentity
            | Self::DeleteIdentity
            | Self::PurgeMessages
            | Self::PatchTwin
            | Self::ReplaceTwin
            | Self::InvokeMethod => false,
        }
    }

    /// Whether it is about identities, one by one.
    fn is_of_registry(self) -> bool {
        matches!(self, Self::GetIdentity | Self::PutIdentity | Self::DeleteIdentity)
    }
}

impl Route {
    /// Reads method and path. Words of the API are read without case, IDs are decoded once, and one slash at the end does
    /// not count: so do hubs.
    pub(crate) fn read(method: &Method, path: &str) -> Result<Self, Unrouted> {
        if path.len() > PATH_BYTES_MAX {
            return Err(Unrouted(format!("the path is longer than {PATH_BYTES_MAX} bytes")));
        }
        let path = path.strip_prefix('/').unwrap_or(path);
        let segments: Vec<&str> = path.strip_suffix('/').unwrap_or(path).split('/').collect();
        let word = |at: usize| segments.get(at).map(|segment| segment.to_ascii_lowercase());
        let words = [word(0), word(2), word(4)];
        let words = words.each_ref().map(|word| word.as_deref().unwrap_or_default());
        let of = |module: Option<&str>| {
            let device = segments.get(1).copied().unwrap_or_default();
            let device = decoded(device).and_then(|id| DeviceId::new(&id).map_err(illegal))?;
            let module = module.map(|id| decoded(id).and_then(|id| ModuleId::new(&id).map_err(illegal)));
            Ok(Target::Device { device, module: module.transpose()? })
        };
        let fleet = |operation| Ok(Self { operation, target: Target::Fleet });
        let (operation, target) = match (words, segments.as_slice()) {
            (["devices", "", ""], [_]) if method == Method::GET => return fleet(Operation::ListDevices),
            (["devices", "", ""], [_]) if method == Method::POST => {
                return Err(Unrouted(
                    "bulk changes of identities are not served, as each device may be on another hub; change them one by one"
                        .to_owned(),
                ));
            }
            (["devices", "", ""], [_, word])
                if method == Method::POST && word.eq_ignore_ascii_case("query") =>
            {
                return fleet(Operation::QueryDevices);
            }
            (["statistics", "", ""], [_, word]) if method == Method::GET => {
                return match word.to_ascii_lowercase().as_str() {
                    "devices" => fleet(Operation::DeviceStatistics),
                    "service" => fleet(Operation::ServiceStatistics),
                    _ => Err(unknown(method)),
                };
            }
            (["devices", "", ""], [_, _]) => (identity(method)?, of(None)?),
            (["devices", "modules", ""], [_, _, _]) if method == Method::GET => {
                (Operation::ListModules, of(None)?)
            }
            (["devices", "commands", ""], [_, _, _]) if method == Method::DELETE => {
                (Operation::PurgeMessages, of(None)?)
            }
            (["devices", "modules", ""], [_, _, _, module]) => (identity(method)?, of(Some(*module))?),
            (["twins", "", ""], [_, _]) => (twin(method)?, of(None)?),
            (["twins", "methods", ""], [_, _, _]) if method == Method::POST => {
                (Operation::InvokeMethod, of(None)?)
            }
            (["twins", "modules", ""], [_, _, _, module]) => (twin(method)?, of(Some(*module))?),
            (["twins", "modules", "methods"], [_, _, _, module, _]) if method == Method::POST => {
                (Operation::InvokeMethod, of(Some(*module))?)
            }
            _ => return Err(unknown(method)),
        };
        Ok(Self { operation, target })
    }

    /// Whether it is about the identity of a module, of which hubs speak in their own way.
    pub(crate) fn is_of_module(&self) -> bool {
        let has_module = matches!(&self.target, Target::Device { module: Some(_), .. });
        self.operation == Operation::ListModules || (has_module && self.operation.is_of_registry())
    }

    /// The path in the one form that is sent on and that signatures are compared with; not encoded.
    pub(crate) fn segments(&self) -> Vec<&str> {
        let collection = match self.operation {
            Operation::GetTwin | Operation::PatchTwin | Operation::ReplaceTwin | Operation::InvokeMethod => {
                "twins"
            }
            Operation::DeviceStatistics | Operation::ServiceStatistics => "statistics",
            _ => "devices",
        };
        let mut segments = vec![collection];
        if let Target::Device { device, module } = &self.target {
            segments.push(device.as_str());
            if let Some(module) = module {
                segments.extend(["modules", module.as_str()]);
            }
        }
        segments.extend(match self.operation {
            Operation::InvokeMethod => Some("methods"),
            Operation::ListModules => Some("modules"),
            Operation::PurgeMessages => Some("commands"),
            Operation::QueryDevices => Some("query"),
            Operation::DeviceStatistics => Some("devices"),
            Operation::ServiceStatistics => Some("service"),
            _ => None,
        });
        segments
    }
}

fn identity(method: &Method) -> Result<Operation, Unrouted> {
    match *method {
        Method::GET => Ok(Operation::GetIdentity),
        Method::PUT => Ok(Operation::PutIdentity),
        Method::DELETE => Ok(Operation::DeleteIdentity),
        _ => Err(unknown(method)),
    }
}

fn twin(method: &Method) -> Result<Operation, Unrouted> {
    match *method {
        Method::GET => Ok(Operation::GetTwin),
        Method::PATCH => Ok(Operation::PatchTwin),
        Method::PUT => Ok(Operation::ReplaceTwin),
        _ => Err(unknown(method)),
    }
}

fn decoded(segment: &str) -> Result<String, Unrouted> {
    let decoded = percent_decode_str(segment).decode_utf8();
    Ok(decoded.map_err(|_| Unrouted("an ID in the path does not decode to text".to_owned()))?.into_owned())
}

fn illegal(error: berth_azure::id::IdError) -> Unrouted {
    Unrouted(error.to_string())
}

fn unknown(method: &Method) -> Unrouted {
    Unrouted(format!(
        "the gateway serves no {method} of this path; it has identities, twins and direct methods by device, queries and statistics"
    ))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read(method: &str, path: &str) -> Result<(Operation, String), Unrouted> {
        let route = Route::read(&method.parse().unwrap(), path)?;
        Ok((route.operation, route.segments().join("/")))
    }

    #[test]
    fn every_path_of_the_service_api_is_known_by_what_it_does() {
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
            assert_eq!(read(method, path).unwrap(), (operation, canonical.to_owned()), "{method} {path}");
        }
    }

    #[test]
    fn what_is_not_served_is_refused_with_what_is() {
        for (method, path, told) in [
            ("POST", "/devices", "one by one"),
            ("GET", "/", "serves no GET"),
            ("GET", "/jobs/v2", "serves no GET"),
            ("PATCH", "/devices/d1", "serves no PATCH"),
            ("GET", "/twins//methods", "serves no GET"),
            ("POST", "/twins//methods", "is empty"),
            ("GET", "/devices/%2e%2e", "means a folder"),
            ("GET", "/devices/a%2Fb", "contains '/'"),
            ("GET", "/devices/%ff", "does not decode"),
            ("GET", "/devices/d1/modules/m/x", "serves no GET"),
            ("GET", "/twins/d1/x/m", "serves no GET"),
        ] {
            let refused = read(method, path).unwrap_err().to_string();
            assert!(refused.contains(told), "{method} {path}: {refused}");
        }
        assert!(read("GET", &format!("/devices/{}", "a".repeat(2_000))).is_err());
    }

    proptest! {
        /// Whatever the ID, the path that goes on is about this device and no other, and reads back as the same call.
        #[test]
        fn an_id_stays_the_same_on_its_way(device in "[a-zA-Z0-9.+%_#*?!(),=@$':;-]{1,128}", module in proptest::option::of("[a-zA-Z0-9.+%_#*?!(),=@$':;-]{1,40}")) {
            prop_assume!(DeviceId::new(&device).is_ok() && module.iter().all(|id| ModuleId::new(id).is_ok()));
            let encode = |id: &str| percent_encoding::utf8_percent_encode(id, percent_encoding::NON_ALPHANUMERIC).to_string();
            let module_path = module.as_ref().map(|id| format!("/modules/{}", encode(id))).unwrap_or_default();
            let path = format!("/twins/{}{module_path}/methods", encode(&device));
            let route = Route::read(&Method::POST, &path).unwrap();
            let mut expected = vec!["twins", device.as_str()];
            expected.extend(module.iter().flat_map(|id| ["modules", id.as_str()]));
            expected.push("methods");
            prop_assert_eq!(route.segments(), expected);
        }

        #[test]
        fn no_path_makes_it_panic_or_leaves_the_service_api(path in "[/a-z%0-9.]{0,60}", method in "GET|PUT|POST|PATCH|DELETE|HEAD") {
            if let Ok(route) = Route::read(&method.parse().unwrap(), &path) {
                prop_assert!(["devices", "twins", "statistics"].contains(&route.segments()[0]));
                prop_assert!(route.segments().iter().all(|segment| !segment.contains('/') && !segment.is_empty()));
                prop_assert!(!route.segments().contains(&".."));
            }
        }
    }
}
