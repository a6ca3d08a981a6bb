//! Binds each public method to its handler. Its properties are in [`berth_proto::method`].

use std::sync::Arc;

use berth_edge::listener::Services;

use super::{Api, ClusterApi, dispatch};

/// Routes each method of a service to the method of `$state` with the same name.
///
/// The handlers do not implement the generated traits, because the bounds of `async_trait` are slow to compile.
macro_rules! service {
    ($state:ident, $service:ident { $($shape:ident: $($method:ident),+;)+ }) => {
        vec![$($({
            let method = dispatch::find(stringify!($service), stringify!($method));
            let route = dispatch::$shape(method.server_limits, $state, |state, request| Box::pin(state.$method(request)));
            (method.path.to_owned(), route)
        },)+)+]
    };
}

/// Returns the services. The test `each_rpc_admits_exactly_its_roles` fails if the list lacks a method of the protos.
pub fn services(api: &Arc<Api>, cluster: &Arc<ClusterApi>) -> Services {
    let services = [
        service!(api, LookupService {
            unary: lookup, lookup_route, report;
            batch: batch_lookup;
            streaming: lookup_stream;
        }),
        service!(api, FollowService {
            unary: follow;
        }),
        service!(api, AccessService {
            unary: who_am_i;
        }),
        service!(cluster, ClusterService {
            unary: status, add_learner, promote, remove_node, transfer_leader, digest;
            server_streaming: backup;
        }),
        service!(api, DeviceService {
            unary: assign, batch_assign, get, list, remove;
            server_streaming: export;
            streaming: import;
        }),
        service!(api, ImportService {
            streaming: import_and_compare;
        }),
        service!(api, DoctorService {
            unary: diagnose;
        }),
        service!(api, DriftService {
            unary: get_drift_summary;
        }),
        service!(api, ObservationService {
            unary: get_observations, explain_device, get_links;
        }),
        service!(api, FleetService {
            unary: plan_balance, create_balance, get_cost;
        }),
        service!(api, MigrationService {
            unary: create_migration, get_migration, list_migrations, seal_migration, start_migration,
                release_wave, pause_migration, resume_migration, cancel_migration, roll_back_migration,
                complete_migration, forget_migration, evacuate, list_members;
            server_streaming: watch_migration;
            client_streaming: plan_migration;
            streaming: stage_migration;
        }),
        service!(api, MoveService {
            unary: set_nudge, start_rollback, plan_rollback, plan_balance_cut_over;
            client_streaming: plan_with_nudge;
        }),
        service!(api, ReconcileService {
            unary: reconcile_device, revoke_device, list_drift, resolve_drift, start_sweep, get_sweep, cancel_sweep,
                resume_azure_writes, get_budget, grant_operations;
        }),
        service!(api, RemovalService {
            unary: batch_remove;
        }),
        service!(api, RoutingService {
            unary: lookup_with_routing, apply_with_routing;
            batch: batch_lookup_with_routing;
        }),
        service!(api, TopologyService {
            unary: create_stamp, get_stamp, list_stamps, update_stamp, delete_stamp, create_hub, get_hub,
                list_hubs, update_hub, delete_hub, create_scope, get_scope, list_scopes, update_scope,
                delete_scope, create_route, get_route, list_routes, update_route, delete_route, apply,
                set_state, get_capacity, suggest_placement;
        }),
        service!(api, WatchService {
            encoded_streaming: watch;
        }),
    ];
    services.into_iter().flatten().collect()
}
