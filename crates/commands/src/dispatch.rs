//! The commands that call a cluster, and their entry point.

use berth_client::v1;
use clap::Subcommand;
use futures_util::future::LocalBoxFuture;

use crate::failure::Failure;
use crate::options::GlobalArgs;
use crate::screen::Screen;
use crate::topology::{self, ObjectArgs};
use crate::{
    apply, cluster, cost, device, discover, doctor, drill, export, history, import, lookup, migrate,
    placement, reconcile, report, undo, watch, whoami,
};

#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    /// Look up the current hub of devices
    #[command(visible_alias = "get")]
    Lookup(lookup::LookupArgs),
    /// Show who changed a device, when and why
    History(history::HistoryArgs),
    /// Print the changes of devices and the topology as they happen
    Watch(watch::WatchArgs),
    /// Report a hub's response for a device, and verify the mapping if they conflict
    Report(report::ReportArgs),
    /// Compare the directory with Azure and resolve drift
    Reconcile(reconcile::ReconcileArgs),
    /// Migrate devices to another hub or stamp
    #[command(aliases = ["migration", "migrations"])]
    Migrate(Box<migrate::MigrateArgs>),
    /// Close a hub or stamp to new devices and cut over all its devices (for emergencies)
    Evacuate(migrate::EvacuateArgs),
    /// Plan moves that even out the hubs or empty one, and optionally create their migrations
    Balance(Box<migrate::balance::BalanceArgs>),
    /// Assign, move, show, list and remove devices
    #[command(alias = "devices")]
    Device(device::DeviceArgs),
    /// Import devices from a file
    Import(import::ImportArgs),
    /// Return the devices that one actor changed to their earlier states
    Undo(Box<undo::UndoArgs>),
    /// Export a consistent snapshot of the devices
    Export(export::ExportArgs),
    /// Print the hubs and DPS instances of Azure subscriptions as a topology file
    Discover(discover::DiscoverArgs),
    /// Apply a topology file, atomically up to 10,000 objects
    Apply(apply::ApplyArgs),
    /// Manage stamps
    #[command(alias = "stamps")]
    Stamp(ObjectArgs<v1::Stamp>),
    /// Manage hubs
    #[command(alias = "hubs")]
    Hub(ObjectArgs<v1::Hub>),
    /// Manage provisioning scopes (DPS instances)
    #[command(alias = "scopes")]
    Scope(ObjectArgs<v1::Scope>),
    /// Manage routes from a host or tenant to a stamp
    #[command(alias = "routes")]
    Route(ObjectArgs<v1::Route>),
    /// Show the usage, capacity and cost of stamps and hubs
    Capacity(placement::CapacityArgs),
    /// Show the monthly cost by stamp, hub or device label
    Cost(cost::CostArgs),
    /// Suggest a hub for new devices
    Suggest(placement::SuggestArgs),
    /// Inspect the cluster and manage its nodes
    Cluster(cluster::ClusterArgs),
    /// Show the nodes and their health; short for `cluster status`
    Status,
    /// Check the cluster, the Azure credentials and the linked hubs, without changing anything
    Doctor(doctor::DoctorArgs),
    /// Check Berth's assumptions about Azure by moving one temporary device
    Drill(Box<drill::DrillArgs>),
    /// Show the name and roles that a node gives to your credentials
    Whoami,
}

impl ClientCommand {
    /// Runs the command and returns its exit code.
    ///
    /// The future is boxed, because an `async fn` is compiled in the crate that awaits it.
    pub fn run<'a>(
        self,
        common: &'a GlobalArgs,
        screen: &'a mut Screen,
    ) -> LocalBoxFuture<'a, Result<u8, Failure>> {
        Box::pin(async move {
            match self {
                Self::Lookup(args) => lookup::run(common, args, screen).await,
                Self::History(args) => history::run(common, args, screen).await,
                Self::Watch(args) => watch::run(common, args, screen).await,
                Self::Report(args) => report::run(common, args, screen).await,
                Self::Reconcile(args) => reconcile::run(common, args, screen).await,
                Self::Migrate(args) => migrate::run(common, *args, screen).await,
                Self::Evacuate(args) => migrate::evacuate(common, args, screen).await,
                Self::Balance(args) => migrate::balance::run(common, *args, screen).await,
                Self::Device(args) => device::run(common, args, screen).await,
                Self::Import(args) => import::run(common, args, screen).await,
                Self::Undo(args) => undo::run(common, *args, screen).await,
                Self::Export(args) => export::run(common, args, screen).await,
                Self::Discover(args) => discover::run(args, screen).await,
                Self::Apply(args) => apply::run(common, args, screen).await,
                Self::Stamp(args) => topology::run(common, args, screen).await,
                Self::Hub(args) => topology::run(common, args, screen).await,
                Self::Scope(args) => topology::run(common, args, screen).await,
                Self::Route(args) => topology::run(common, args, screen).await,
                Self::Capacity(args) => placement::capacity(common, args, screen).await,
                Self::Cost(args) => cost::run(common, args, screen).await,
                Self::Suggest(args) => placement::suggest(common, args, screen).await,
                Self::Cluster(args) => cluster::run(common, args, screen).await,
                Self::Doctor(args) => doctor::run(common, args, screen).await,
                Self::Drill(args) => drill::run(common, *args, screen).await,
                Self::Whoami => whoami::run(common, screen).await,
                Self::Status => cluster::run(common, cluster::ClusterArgs::STATUS, screen).await,
            }
        })
    }
}
