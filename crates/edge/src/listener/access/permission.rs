//! The permission of each RPC. There is no default: a new RPC needs an entry in [`TABLE`].

use std::fmt;

use self::Permission::{AnyCaller, Needs, NeedsEither, Public};
use crate::access::Role::{Admin, Lookup, Operator, Report, Topology, Viewer};
use crate::access::{Role, Roles};

/// Who may call a method.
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

/// Rows of service, permission and methods.
#[rustfmt::skip]
const TABLE: &[(&str, Permission, &[&str])] = &[
    ("grpc.health.v1.Health", Public, &["Check", "Watch"]),
    ("grpc.reflection.v1.ServerReflection", Public, &["ServerReflectionInfo"]),
    ("grpc.reflection.v1alpha.ServerReflection", Public, &["ServerReflectionInfo"]),
    ("AccessService", AnyCaller, &["WhoAmI"]),

    ("LookupService", Needs(Lookup), &["Lookup", "BatchLookup", "LookupStream", "LookupRoute"]),
    ("LookupService", Needs(Report), &["Report"]),

    ("DeviceService", NeedsEither(Report, Viewer), &["Get"]),
    ("DeviceService", Needs(Viewer), &["List", "Export"]),
    ("DeviceService", Needs(Operator), &["Assign", "BatchAssign", "Remove", "Import"]),
    ("RemovalService", Needs(Operator), &["BatchRemove"]),

    ("TopologyService", NeedsEither(Report, Viewer), &["GetCapacity"]),
    ("TopologyService", Needs(Viewer), &[
        "GetStamp", "ListStamps", "GetHub", "ListHubs", "GetScope", "ListScopes", "GetRoute", "ListRoutes",
        "SuggestPlacement",
    ]),
    ("TopologyService", Needs(Operator), &["SetState"]),
    ("TopologyService", Needs(Topology), &[
        "CreateStamp", "UpdateStamp", "DeleteStamp", "CreateHub", "UpdateHub", "DeleteHub",
        "CreateScope", "UpdateScope", "DeleteScope", "CreateRoute", "UpdateRoute", "DeleteRoute", "Apply",
    ]),

    ("RoutingService", Needs(Lookup), &["LookupWithRouting", "BatchLookupWithRouting"]),
    ("RoutingService", Needs(Topology), &["ApplyWithRouting"]),

    ("MigrationService", Needs(Viewer), &[
        "PlanMigration", "GetMigration", "ListMigrations", "WatchMigration", "ListMembers",
    ]),
    ("MigrationService", Needs(Operator), &[
        "CreateMigration", "StageMigration", "SealMigration", "StartMigration", "ReleaseWave", "PauseMigration",
        "ResumeMigration", "CancelMigration", "RollBackMigration", "CompleteMigration", "ForgetMigration", "Evacuate",
    ]),

    ("MoveService", Needs(Viewer), &["PlanRollback", "PlanWithNudge"]),
    ("MoveService", Needs(Operator), &["SetNudge", "StartRollback"]),

    // The gateway calls ReconcileDevice after it enables a device. As with a report, Azure decides the result.
    ("ReconcileService", Needs(Report), &["GrantOperations", "ReconcileDevice"]),
    ("ReconcileService", Needs(Viewer), &["ListDrift", "GetSweep", "GetBudget"]),
    ("ReconcileService", Needs(Operator), &["ResolveDrift", "StartSweep", "CancelSweep", "ResumeAzureWrites"]),

    ("WatchService", Needs(Viewer), &["Watch"]),
    ("DriftService", Needs(Viewer), &["GetDriftSummary"]),
    ("DoctorService", Needs(Viewer), &["Diagnose"]),

    ("FleetService", Needs(Viewer), &["PlanBalance", "GetCost"]),
    ("FleetService", Needs(Operator), &["CreateBalance"]),

    // Clients discover the nodes through Status.
    ("ClusterService", Needs(Lookup), &["Status"]),
    ("ClusterService", Needs(Viewer), &["Digest", "Backup"]),
    ("ClusterService", Needs(Admin), &["AddLearner", "Promote", "RemoveNode", "TransferLeader"]),
];

impl Permission {
    pub fn of(service: &str, method: &str) -> Option<Self> {
        let row = TABLE.iter().find(|(name, _, methods)| *name == service && methods.contains(&method));
        row.map(|(_, permission, _)| *permission)
    }

    pub fn allows(self, roles: Roles) -> bool {
        match self {
            Public | AnyCaller => true,
            Needs(role) => roles.allows(role),
            NeedsEither(first, second) => roles.allows(first) || roles.allows(second),
        }
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Public | AnyCaller => f.write_str("no role"),
            Needs(role) => write!(f, "the role `{role}`"),
            NeedsEither(first, second) => write!(f, "the role `{first}` or `{second}`"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::listener::MethodTable;

    #[test]
    fn table_matches_the_descriptors() {
        let names = MethodTable::global().names().skip(1);
        let mut unlisted: BTreeSet<_> = names.map(|name| name.trim_start_matches("berth.v1.")).collect();
        for (service, _, methods) in TABLE {
            for method in *methods {
                let name = format!("{service}/{method}");
                assert!(unlisted.remove(name.as_str()), "{name} does not exist or is listed twice");
            }
        }
        assert!(unlisted.is_empty(), "add a permission for {unlisted:?}");
    }

    #[test]
    fn read_roles_cannot_write() {
        let methods = MethodTable::global();
        for method in
            methods.names().map(|name| methods.find(&format!("/{name}"))).filter(|method| method.mutates)
        {
            let roles = Roles::from_iter([Lookup, Report, Viewer]);
            assert!(!method.permission.unwrap().allows(roles), "{}", method.name());
        }
    }
}
