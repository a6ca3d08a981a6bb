//! Generates cases, and writes each as one line.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Kind {
    // Moves. The object selects the target.
    HandOver,
    CutOver,
    Evacuate,
    /// The source goes down, and is evacuated as lost.
    LoseHub,
    /// Rolls the latest migration back. The object selects how lookups return.
    RollBack,
    // Faults. The object is 0 for the leader, and 1 or 2 for a follower.
    Kill,
    Pause,
    /// Blocks the links between the node's region and the others.
    Isolate,
    /// Blocks what the node sends to its peers.
    Mute,
    /// Blocks the links between the node and one peer.
    Cut,
    /// Delays what the peers send to the node, by a quarter of the fault's length.
    Slow,
    /// Delays the node's syncs, by a quarter of the fault's length.
    SyncLate,
    /// Stops the node until the leader has purged the entries that it lacks.
    FallBehind,
}

const FIRST_MOVES: [Kind; 5] = [Kind::HandOver, Kind::HandOver, Kind::CutOver, Kind::Evacuate, Kind::LoseHub];

impl Kind {
    pub fn all() -> impl Iterator<Item = Self> {
        Self::value_variants().iter().copied()
    }

    pub fn is_move(self) -> bool {
        self <= Self::RollBack
    }

    fn weight(self) -> u32 {
        match self {
            Self::RollBack | Self::Kill | Self::Pause | Self::Isolate => 5,
            Self::Mute | Self::Cut | Self::Slow | Self::SyncLate => 2,
            Self::HandOver | Self::CutOver | Self::Evacuate | Self::LoseHub | Self::FallBehind => 1,
        }
    }
}

/// A way in which a case differs from the default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Trait {
    /// Each node is in its own region. Each app is beside a node, and prefers it.
    Regions,
    /// The apps take their first hub from a replica of any age.
    Local,
    /// The apps take their first hub from a replica that is at most five seconds old.
    Bounded,
    /// Each call of DPS takes 300 ms.
    SlowDps,
    /// DPS's reads lag by one second.
    Lags,
}

/// A step picks its node or hub when it runs, so any step can be dropped from a case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Step {
    pub kind: Kind,
    pub object: usize,
    /// The length of a fault or of a hub's outage.
    pub lasts: Duration,
    /// The time until the next step. Faults can overlap.
    pub gap: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Case {
    /// Decides the delays, the calls of the apps and all other random numbers.
    pub seed: u64,
    pub traits: Vec<Trait>,
    pub steps: Vec<Step>,
}

impl Case {
    /// Starts with a move, so that the faults meet an open migration.
    pub fn generate(seed: u64) -> Self {
        let random = &mut StdRng::seed_from_u64(seed);
        let regions: [&[Trait]; 6] = [
            &[],
            &[],
            &[],
            &[Trait::Regions],
            &[Trait::Regions, Trait::Local],
            &[Trait::Regions, Trait::Bounded],
        ];
        let mut traits = regions.choose(random).unwrap().to_vec();
        traits.extend([Trait::SlowDps, Trait::Lags].into_iter().filter(|_| random.random_bool(0.3)));
        let mut kinds = vec![*FIRST_MOVES.choose(random).unwrap()];
        for _ in 0..random.random_range(3..=6) {
            kinds.push(*Kind::value_variants().choose_weighted(random, |kind| kind.weight()).unwrap());
        }
        let step = |kind: Kind| {
            let object =
                if kind.is_move() || random.random_bool(0.5) { random.random_range(0..3) } else { 0 };
            let lasts = match kind {
                Kind::LoseHub => random.random_range(2_000..12_000),
                _ if kind.is_move() || kind == Kind::FallBehind => 0,
                _ => random.random_range(200..4_000),
            };
            let [lasts, gap] = [lasts, random.random_range(0..2_500)].map(Duration::from_millis);
            Step { kind, object, lasts, gap }
        };
        Self { seed, traits, steps: kinds.into_iter().map(step).collect() }
    }

    /// Reads a line such as `7 [regions] hand-over 1 0 300, kill 0 1500 800`. Each step has its object, its length and
    /// its gap, in milliseconds.
    pub fn parse(line: &str) -> Self {
        let (seed, rest) = line.split_once('[').expect("a case starts with a seed and `[`");
        let (traits, steps) = rest.split_once(']').expect("`]` ends the traits");
        let step = |text: &str| {
            let words = Vec::from_iter(text.split_whitespace());
            assert_eq!(words.len(), 4, "`{text}` is not `KIND OBJECT LENGTH GAP`");
            let [lasts, gap] = [2, 3].map(|index| Duration::from_millis(words[index].parse().unwrap()));
            Step { kind: parse_name(words[0]), object: words[1].parse().unwrap(), lasts, gap }
        };
        Self {
            seed: seed.trim().parse().unwrap(),
            traits: traits.split_whitespace().map(parse_name).collect(),
            steps: steps.split_terminator(',').map(step).collect(),
        }
    }

    /// Returns each case that lacks one step or one trait of this one.
    pub fn without_one_part(&self) -> Vec<Self> {
        let without = |index: usize| {
            let mut smaller = self.clone();
            match index.checked_sub(self.steps.len()) {
                None => drop(smaller.steps.remove(self.steps.len() - 1 - index)),
                Some(index) => drop(smaller.traits.remove(index)),
            }
            smaller
        };
        (0..self.steps.len() + self.traits.len()).map(without).collect()
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let traits = Vec::from_iter(self.traits.iter().map(name)).join(" ");
        let step = |Step { kind, object, lasts, gap }: &Step| {
            format!("{} {object} {} {}", name(kind), lasts.as_millis(), gap.as_millis())
        };
        write!(f, "{} [{traits}] {}", self.seed, Vec::from_iter(self.steps.iter().map(step)).join(", "))
    }
}

pub fn name(value: &impl ValueEnum) -> String {
    value.to_possible_value().unwrap().get_name().to_owned()
}

fn parse_name<T: ValueEnum>(word: &str) -> T {
    let names = || Vec::from_iter(T::value_variants().iter().map(name)).join(", ");
    T::from_str(word, false).unwrap_or_else(|_| panic!("`{word}` is unknown; use one of {}", names()))
}
