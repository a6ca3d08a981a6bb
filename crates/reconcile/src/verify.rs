//! Compares single devices with Azure, and repairs their mappings or lists their drift.
//!
//! An app reports that `west` has not found a device that the directory maps there. The answer passes through seven types:
//!
//! | Type | It says | DPS names `east` | The identity is deleted | `west` cannot be read |
//! |---|---|---|---|---|
//! | `Verdict` (`core/reconcile/judge`) | What to store | `Write` | `Negative`, of the kind `Missing` | `QueryIdentity`, and that read fails |
//! | `Finding` (`outcome`) | What the check has found | `Changed` | `Negative` | `NotVerified` |
//! | `Conclusion` (`core/reconcile/conclude`) | Whether an absent device is gone | None | `TooEarly`, and after DPS's lag `Gone` | None |
//! | `Answer` (`server/rpc/report/answer`) | What the app may be told | `for_finding` | `unverified`, then `gone` | `unverified` |
//! | `ReportResponse` | The same, in the public API | `CHANGED`, with `east` | `NOT_VERIFIED`, then `NEGATIVE` | `NOT_VERIFIED`, with a delay |
//! | `Decision` (`proto/follow`) | What the caller does next | `CallNow` | `ReportAfter`, then `Final` | `ReportAfter` |
//! | `Next` (`server/rpc/follow`) | The same, for a caller of `Follow` | `call` | `wait_ms`, then a final `stop` | `wait_ms`, never a final `stop` |
//!
//! A report retires no device. For an event or a sweep, the deleted device gets the verdict `Absent` instead, and `hub_loss`
//! commits that write once the conclusion is `Gone`, and `clearance` has found the device at no other hub.

mod absence;
pub(crate) mod backlog;
mod check;
mod clearance;
mod copies;
mod destination;
pub mod device;
mod flights;
mod group_listing;
mod hub_loss;
mod hub_search;
mod identities;
mod marks;
mod open_identity;
mod operator;
mod placement;
pub mod priority;
pub mod read_through;
mod recheck;
mod repeat;
mod reported_hub;
mod returns;
mod revoked;
mod scope_search;
pub mod scopes;
pub mod secondary;
mod singleflight;
mod status;
#[cfg(test)]
mod tests;
mod without_dps;
mod writes;

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use berth_core::doubt::Doubt;
use berth_core::{DeviceId, Epoch};
use parking_lot::Mutex;

use self::flights::{FlightKey, FlightResult};
use self::singleflight::SingleFlight;
use crate::ids::RegistrationIds;
use crate::probes::hub_health::HubHealth;
use crate::term::Term;
use crate::term::epoch_cache::EpochCache;
use crate::term::held_writes::WriteCheck;

#[derive(Clone)]
pub struct Verifier {
    term: Arc<Term>,
    ids: RegistrationIds,
    health: HubHealth,
    flights: Arc<SingleFlight<FlightKey, FlightResult>>,
    write_flights: Arc<SingleFlight<(DeviceId, Epoch, Doubt), WriteCheck>>,
    /// The devices of the backlog whose records have shown no move.
    unmoved: Arc<Mutex<EpochCache<DeviceId, ()>>>,
    /// Counts the rounds of the backlog. Each begins with another lane.
    rounds: Arc<AtomicUsize>,
}

impl Verifier {
    pub(crate) fn new(term: Arc<Term>, ids: RegistrationIds, health: HubHealth) -> Self {
        Self {
            term,
            ids,
            health,
            flights: Arc::default(),
            write_flights: Arc::default(),
            unmoved: Arc::default(),
            rounds: Arc::default(),
        }
    }
}
