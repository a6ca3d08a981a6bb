//! Makes every new command and RPC join the fleet model, or state why it need not.

use std::collections::BTreeSet;

use prost::Message;
use prost_types::FileDescriptorSet;

use self::Coverage::{Exempt, ReadOnly, Step};
use super::case::Kind;

#[allow(dead_code, reason = "the fields are for the reader")]
enum Coverage {
    Step(Kind),
    /// It changes neither the directory nor Azure.
    ReadOnly,
    Exempt(&'static str),
}

/// Commands are in lower case, and RPCs are capitalized. `*` stands for all subcommands.
const TABLE: &[(Coverage, &str)] = &[
    (
        Step(Kind::SetState),
        "hub cordon, hub uncordon, hub drain, hub offline, stamp cordon, stamp uncordon, stamp drain, stamp offline, SetState",
    ),
    (Step(Kind::Limit), "hub update, stamp update, UpdateHub, UpdateStamp"),
    (Step(Kind::Assign), "device assign, device move, Assign"),
    (Step(Kind::Remove), "device remove, Remove"),
    (Step(Kind::Revoke), "device revoke, RevokeDevice"),
    (Step(Kind::Import), "import, Import, ImportAndCompare"),
    (Step(Kind::Undo), "undo, BatchAssign, BatchRemove"),
    (Step(Kind::Move), "migrate create, CreateMigration"),
    (Step(Kind::Balance), "balance, CreateBalance"),
    (Step(Kind::Evacuate), "evacuate, Evacuate"),
    (
        Step(Kind::Proceed),
        "migrate stage, migrate seal, migrate start, migrate release, migrate resume,
        StageMigration, SealMigration, StartMigration, ReleaseWave, ResumeMigration",
    ),
    (Step(Kind::Pause), "migrate pause, PauseMigration"),
    (Step(Kind::Nudge), "migrate nudge, SetNudge"),
    (Step(Kind::RollBack), "migrate rollback, migrate cancel, RollBackMigration, StartRollback, CancelMigration"),
    (Step(Kind::Complete), "migrate complete, CompleteMigration"),
    (Step(Kind::Forget), "migrate forget, ForgetMigration"),
    (Step(Kind::Sweep), "reconcile sweep, StartSweep, CancelSweep"),
    (Step(Kind::Compare), "reconcile device, ReconcileDevice"),
    (Step(Kind::Resolve), "reconcile resolve, ResolveDrift"),
    // A lookup can read through to DPS.
    (
        Step(Kind::Call),
        "lookup, report, Lookup, BatchLookup, LookupStream, LookupWithRouting, BatchLookupWithRouting, Report",
    ),
    (Step(Kind::Restart), "server"),
    (
        ReadOnly,
        "history, watch, export, discover, capacity, cost, suggest, status, doctor, whoami, completions, man, version,
        reconcile drift, reconcile budget, migrate plan, migrate list, migrate status, migrate members, migrate watch,
        device get, device list, stamp list, stamp get, hub list, hub get, scope list, scope get,
        route list, route get, route lookup, cluster status, cluster digest, backup *,
        WhoAmI, Status, Digest, Backup, Get, List, Export, Diagnose, GetDriftSummary, PlanBalance, GetCost, LookupRoute,
        PlanMigration, GetMigration, ListMigrations, WatchMigration, ListMembers, PlanRollback, PlanWithNudge,
        PlanBalanceCutOver, GetObservations, ExplainDevice, GetLinks,
        ListDrift, GetSweep, GetBudget, GetStamp, ListStamps, GetHub, ListHubs, GetScope, ListScopes, GetRoute,
        ListRoutes, GetCapacity, SuggestPlacement, Watch",
    ),
    (Exempt("it is `Lookup` and `Report`, and then chooses a wait"), "Follow"),
    (Exempt("it is `migrate create` and `start`, and then waits for the devices"), "migrate run"),
    (
        Exempt("the topology is fixed; Berth refuses to delete an object that is in use"),
        "apply, stamp create, stamp delete, hub create, hub delete, scope create, scope update, scope delete,
        Apply, ApplyWithRouting, CreateStamp, DeleteStamp, CreateHub, DeleteHub, CreateScope, UpdateScope, DeleteScope",
    ),
    (
        Exempt("routes do not affect devices"),
        "route create, route update, route delete, CreateRoute, UpdateRoute, DeleteRoute",
    ),
    (
        Exempt("it needs several nodes; the process tests cover it"),
        "cluster add, cluster promote, cluster remove, cluster transfer, recover,
        AddLearner, Promote, RemoveNode, TransferLeader",
    ),
    (
        Exempt("it starts or releases a restored cluster; `process/hold` covers it"),
        "restore, reconcile resume, ResumeAzureWrites",
    ),
    (Exempt("it only lends Azure's budget to a client"), "GrantOperations"),
    (Exempt("it serves apps or operators through the RPCs above"), "gateway *, agent, console"),
    (Exempt("it uses only devices of its own"), "drill, demo, dev, bench *, bench-echo, emulator *"),
    (Exempt("it works on local files"), "certs *, access *"),
];

#[test]
fn every_command_and_rpc_has_a_step_or_an_exemption() {
    let mut names = Vec::new();
    add_leaves(&berth::full_command(), "", &mut names);
    let files = FileDescriptorSet::decode(berth_proto::FILE_DESCRIPTOR_SET).unwrap().file;
    let services = files.iter().filter(|file| file.package() == "berth.v1").flat_map(|file| &file.service);
    names.extend(services.flat_map(|service| &service.method).map(|method| method.name().to_owned()));

    let rows = BTreeSet::from_iter(TABLE.iter().flat_map(|(_, row)| row.split(',')).map(str::trim));
    let covers = |row: &str, name: &str| {
        row == name || row.strip_suffix('*').is_some_and(|parent| name.starts_with(parent))
    };
    let missing = Vec::from_iter(names.iter().filter(|name| !rows.iter().any(|row| covers(row, name))));
    assert!(missing.is_empty(), "give these a kind of step, or an exemption: {missing:?}");
    let stale = Vec::from_iter(rows.iter().filter(|row| !names.iter().any(|name| covers(row, name))));
    assert!(stale.is_empty(), "these no longer exist: {stale:?}");
}

fn add_leaves(parent: &clap::Command, prefix: &str, names: &mut Vec<String>) {
    for command in parent.get_subcommands().filter(|command| command.get_name() != "help") {
        let name = format!("{prefix}{}", command.get_name());
        if command.has_subcommands() {
            add_leaves(command, &format!("{name} "), names);
        } else {
            names.push(name);
        }
    }
}
