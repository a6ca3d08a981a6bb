//! Single flight: of many who ask the same at the same time, one asks and all get the answer.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

/// Questions of callers that are on their way at once. Further ones are turned away.
pub const FLIGHTS_MAX: usize = 256;
/// The same for questions about members of migrations: some for each provisioning service. Where many of these do not answer,
/// callers still ask the others.
pub const MOVES_MAX: usize = 2_048;
/// Callers that may wait for one answer at once.
pub const WAITERS_MAX: usize = 1_024;

/// Questions on their way.
pub struct Flights<K, V> {
    open: Arc<Mutex<Open<K, V>>>,
}

struct Open<K, V> {
    flights: HashMap<K, (Kind, Flight<V>)>,
    /// Those of migrations among them.
    moves: usize,
}

/// Who begins a flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Somebody who waits for an answer of ours.
    Call,
    /// A migration that looks after its members.
    Move,
}

/// Whoever waits holds a receiver, so that those who gave up do not count.
type Flight<V> = Arc<watch::Sender<Option<V>>>;

/// A place on a flight.
pub enum Boarding<K: Hash + Eq, V> {
    /// Nobody asks this yet: ask, and tell the answer.
    Pilot(Pilot<K, V>, watch::Receiver<Option<V>>),
    /// Somebody does.
    Passenger(watch::Receiver<Option<V>>),
    /// There are too many.
    Full,
}

/// Has to tell the answer; dropped without, its passengers learn that there is none.
pub struct Pilot<K: Hash + Eq, V> {
    open: Arc<Mutex<Open<K, V>>>,
    key: K,
    answer: Flight<V>,
}

impl<K, V> Default for Flights<K, V> {
    fn default() -> Self {
        Self { open: Arc::new(Mutex::new(Open { flights: HashMap::new(), moves: 0 })) }
    }
}

impl<K: Hash + Eq + Clone, V> Flights<K, V> {
    /// Whether somebody asks this already.
    pub fn is_asked(&self, key: &K) -> bool {
        self.open.lock().flights.contains_key(key)
    }

    /// Joins the flight of `key`, or begins it.
    pub fn board(&self, key: K, kind: Kind) -> Boarding<K, V> {
        let mut open = self.open.lock();
        let Open { flights, moves } = &mut *open;
        let is_full = match kind {
            Kind::Call => flights.len() - *moves >= FLIGHTS_MAX,
            Kind::Move => *moves >= MOVES_MAX,
        };
        match flights.entry(key) {
            Entry::Occupied(found) if found.get().1.receiver_count() >= WAITERS_MAX => Boarding::Full,
            Entry::Occupied(found) => Boarding::Passenger(found.get().1.subscribe()),
            Entry::Vacant(_) if is_full => Boarding::Full,
            Entry::Vacant(place) => {
                let (flight, key) = (Arc::new(watch::Sender::new(None)), place.key().clone());
                let answer = flight.subscribe();
                place.insert((kind, Arc::clone(&flight)));
                *moves += usize::from(kind == Kind::Move);
                Boarding::Pilot(Pilot { open: Arc::clone(&self.open), key, answer: flight }, answer)
            }
        }
    }
}

impl<K: Hash + Eq, V> Pilot<K, V> {
    /// Tells the answer to everybody aboard.
    pub fn land(self, answer: V) {
        self.answer.send_replace(Some(answer));
    }
}

impl<K: Hash + Eq, V> Drop for Pilot<K, V> {
    fn drop(&mut self) {
        let mut open = self.open.lock();
        if let Some((Kind::Move, _)) = open.flights.remove(&self.key) {
            open.moves -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn many_share_one_answer_and_the_next_one_asks_anew() {
        let flights = Flights::<&str, u32>::default();
        assert!(!flights.is_asked(&"a"));
        let board = |key| flights.board(key, Kind::Call);
        let Boarding::Pilot(pilot, _) = board("a") else { panic!("nobody asks yet") };
        assert!(flights.is_asked(&"a") && !flights.is_asked(&"b"));
        let mut aboard = Vec::new();
        for _ in 0..9 {
            let Boarding::Passenger(answer) = board("a") else { panic!("somebody asks") };
            aboard.push(answer);
        }
        assert!(matches!(board("b"), Boarding::Pilot(..)));
        pilot.land(7);
        for mut answer in aboard {
            assert_eq!(*answer.wait_for(Option::is_some).await.unwrap(), Some(7));
        }
        assert!(matches!(board("a"), Boarding::Pilot(..)));
    }

    #[tokio::test]
    async fn a_pilot_that_is_lost_strands_nobody_and_numbers_are_bounded() {
        let flights = Flights::<usize, u32>::default();
        let call = |key| flights.board(key, Kind::Call);
        let Boarding::Pilot(pilot, mut answer) = call(0) else { panic!("nobody asks yet") };
        let board = |_| {
            let Boarding::Passenger(answer) = call(0) else { panic!("there is room") };
            answer
        };
        for _ in 0..WAITERS_MAX {
            board(0);
        }
        let mut aboard: Vec<_> = (1..WAITERS_MAX).map(board).collect();
        assert!(matches!(call(0), Boarding::Full));
        // Whoever gives up makes room.
        aboard.pop();
        board(0);
        drop(pilot);
        assert!(answer.wait_for(Option::is_some).await.is_err());
        let pilots: Vec<_> = (0..FLIGHTS_MAX).map(call).collect();
        assert!(matches!(call(FLIGHTS_MAX), Boarding::Full));
        // Migrations have room of their own, and leave callers theirs.
        let moves: Vec<_> = (0..MOVES_MAX).map(|key| flights.board(usize::MAX - key, Kind::Move)).collect();
        assert!(matches!(flights.board(FLIGHTS_MAX, Kind::Move), Boarding::Full));
        drop(pilots);
        assert!(matches!(call(FLIGHTS_MAX), Boarding::Pilot(..)));
        drop(moves);
        assert!(matches!(flights.board(FLIGHTS_MAX, Kind::Move), Boarding::Pilot(..)));
    }
}
