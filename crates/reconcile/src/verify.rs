//! Compares single devices with Azure, and repairs their mappings or lists their drift.

mod absence;
pub(crate) mod backlog;
mod copies;
pub(crate) mod destination;
pub mod device;
mod flights;
mod group_listing;
mod hub_loss;
mod hub_search;
mod identities;
mod operator;
mod placement;
pub mod priority;
pub mod read_through;
mod recheck;
mod repeat;
mod reported_hub;
mod scope_search;
pub mod scopes;
pub mod secondary;
mod singleflight;
#[cfg(test)]
mod tests;
mod without_dps;

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use berth_core::DeviceId;
use parking_lot::Mutex;

use self::flights::{FlightKey, FlightResult};
use self::singleflight::SingleFlight;
use crate::ids::RegistrationIds;
use crate::term::Term;
use crate::term::epoch_cache::EpochCache;

#[derive(Clone)]
pub struct Verifier {
    term: Arc<Term>,
    ids: RegistrationIds,
    flights: Arc<SingleFlight<FlightKey, FlightResult>>,
    /// The devices of the backlog whose records have shown no move.
    unmoved: Arc<Mutex<EpochCache<DeviceId, ()>>>,
    /// Counts the rounds of the backlog. Each begins with another lane.
    rounds: Arc<AtomicUsize>,
}

impl Verifier {
    pub(crate) fn new(term: Arc<Term>, ids: RegistrationIds) -> Self {
        Self { term, ids, flights: Arc::default(), unmoved: Arc::default(), rounds: Arc::default() }
    }
}
