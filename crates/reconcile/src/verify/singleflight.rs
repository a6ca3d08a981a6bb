//! Deduplicates concurrent queries: one caller runs the query, and all callers receive its result.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

/// Maximum queries in flight for API calls.
pub const FLIGHTS_MAX: usize = 256;
/// Maximum queries in flight for migrations. The separate limit keeps stalled migrations from blocking API
/// calls.
pub const MOVES_MAX: usize = 2_048;
/// Maximum callers that wait for one query.
pub const WAITERS_MAX: usize = 1_024;

pub struct SingleFlight<K, V> {
    table: Arc<Mutex<FlightTable<K, V>>>,
}

struct FlightTable<K, V> {
    flights: HashMap<K, (FlightKind, Flight<V>)>,
    /// The number of `flights` that migrations started.
    moves: usize,
}

/// Selects the limit that a new query counts against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlightKind {
    Call,
    Move,
}

/// Each waiter holds a receiver, so callers that have given up are not counted.
type Flight<V> = Arc<watch::Sender<Option<V>>>;

pub enum FlightRole<K: Hash + Eq, V> {
    /// The caller must run the query and publish its result.
    Started(FlightOwner<K, V>, watch::Receiver<Option<V>>),
    /// The query is already in flight.
    Joined(watch::Receiver<Option<V>>),
    /// A limit is reached.
    Full,
}

/// Publishes the result. If it is dropped first, the waiters see a closed channel.
pub struct FlightOwner<K: Hash + Eq, V> {
    table: Arc<Mutex<FlightTable<K, V>>>,
    key: K,
    result: Flight<V>,
}

impl<K, V> Default for SingleFlight<K, V> {
    fn default() -> Self {
        Self { table: Arc::new(Mutex::new(FlightTable { flights: HashMap::new(), moves: 0 })) }
    }
}

impl<K: Hash + Eq + Clone, V> SingleFlight<K, V> {
    pub fn contains(&self, key: &K) -> bool {
        self.table.lock().flights.contains_key(key)
    }

    /// Joins the query for `key`, or starts one.
    pub fn join(&self, key: K, kind: FlightKind) -> FlightRole<K, V> {
        let mut table = self.table.lock();
        let FlightTable { flights, moves } = &mut *table;
        let is_full = match kind {
            FlightKind::Call => flights.len() - *moves >= FLIGHTS_MAX,
            FlightKind::Move => *moves >= MOVES_MAX,
        };
        match flights.entry(key) {
            Entry::Occupied(entry) if entry.get().1.receiver_count() >= WAITERS_MAX => FlightRole::Full,
            Entry::Occupied(entry) => FlightRole::Joined(entry.get().1.subscribe()),
            Entry::Vacant(_) if is_full => FlightRole::Full,
            Entry::Vacant(entry) => {
                let (flight, key) = (Arc::new(watch::Sender::new(None)), entry.key().clone());
                let result = flight.subscribe();
                entry.insert((kind, Arc::clone(&flight)));
                *moves += usize::from(kind == FlightKind::Move);
                FlightRole::Started(
                    FlightOwner { table: Arc::clone(&self.table), key, result: flight },
                    result,
                )
            }
        }
    }
}

impl<K: Hash + Eq, V> FlightOwner<K, V> {
    pub fn publish(self, result: V) {
        // Remove the query first. Otherwise a woken caller's next call could join it and get the old result.
        let flight = Arc::clone(&self.result);
        drop(self);
        flight.send_replace(Some(result));
    }
}

impl<K: Hash + Eq, V> Drop for FlightOwner<K, V> {
    fn drop(&mut self) {
        let mut table = self.table.lock();
        if let Some((FlightKind::Move, _)) = table.flights.remove(&self.key) {
            table.moves -= 1;
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[tokio::test]
    async fn concurrent_callers_share_one_result() {
        let flights = SingleFlight::<&str, u32>::default();
        assert!(!flights.contains(&"a"));
        let join = |key| flights.join(key, FlightKind::Call);
        let FlightRole::Started(owner, _) = join("a") else { panic!("expected a new flight") };
        assert!(flights.contains(&"a") && !flights.contains(&"b"));
        let mut waiters = Vec::new();
        for _ in 0..9 {
            let FlightRole::Joined(result) = join("a") else { panic!("expected to join") };
            waiters.push(result);
        }
        assert!(matches!(join("b"), FlightRole::Started(..)));
        owner.publish(7);
        for mut result in waiters {
            assert_eq!(*result.wait_for(Option::is_some).await.unwrap(), Some(7));
        }
        assert!(matches!(join("a"), FlightRole::Started(..)));
    }

    #[tokio::test]
    async fn dropped_owner_wakes_waiters_and_limits_hold() {
        let flights = SingleFlight::<usize, u32>::default();
        let call = |key| flights.join(key, FlightKind::Call);
        let FlightRole::Started(owner, mut result) = call(0) else { panic!("expected a new flight") };
        let join = |_| {
            let FlightRole::Joined(result) = call(0) else { panic!("expected to join") };
            result
        };
        for _ in 0..WAITERS_MAX {
            join(0);
        }
        let mut waiters: Vec<_> = (1..WAITERS_MAX).map(join).collect();
        assert!(matches!(call(0), FlightRole::Full));
        // A waiter that gives up frees its slot.
        waiters.pop();
        join(0);
        drop(owner);
        assert!(result.wait_for(Option::is_some).await.is_err());
        let owners: Vec<_> = (0..FLIGHTS_MAX).map(call).collect();
        assert!(matches!(call(FLIGHTS_MAX), FlightRole::Full));
        // Migrations and API calls have separate limits.
        let moves: Vec<_> =
            (0..MOVES_MAX).map(|key| flights.join(usize::MAX - key, FlightKind::Move)).collect();
        assert!(matches!(flights.join(FLIGHTS_MAX, FlightKind::Move), FlightRole::Full));
        drop(owners);
        assert!(matches!(call(FLIGHTS_MAX), FlightRole::Started(..)));
        drop(moves);
        assert!(matches!(flights.join(FLIGHTS_MAX, FlightKind::Move), FlightRole::Started(..)));
    }
}
