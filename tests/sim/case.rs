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
    /// Blocks what the node sends to Azure. It arrives when the fault ends.
    BlockRequests,
    /// Blocks what Azure sends to the node.
    BlockResponses,
    /// Delays what the node sends to Azure, by half of the fault's length.
    SlowRequests,
    /// Delays what Azure sends to the node, by half of the fault's length.
    SlowResponses,
    // Faults of Azure. They have no object.
    /// Each write takes effect after the fault's length, even if its caller has given up.
    WriteLate,
    DpsDown,
    /// DPS and the hubs allow almost no calls.
    Throttle,
}

const FIRST_MOVES: [Kind; 5] = [Kind::HandOver, Kind::HandOver, Kind::CutOver, Kind::Evacuate, Kind::LoseHub];
/// The faults of a case delay a write by at most this time. Berth assumes ten seconds for Traffic Manager.
const WRITE_DELAY_MAX: Duration = Duration::from_secs(9);

impl Kind {
    pub fn all() -> impl Iterator<Item = Self> {
        Self::value_variants().iter().copied()
    }

    pub fn is_move(self) -> bool {
        self <= Self::RollBack
    }

    /// Returns true if two nodes can still reach each other and Azure.
    pub fn breaks_one_node(self) -> bool {
        matches!(self, Self::Kill | Self::Pause | Self::Isolate | Self::Mute | Self::Cut)
    }

    fn delays_writes(self) -> bool {
        matches!(self, Self::BlockRequests | Self::SlowRequests | Self::WriteLate)
    }

    fn weight(self) -> u32 {
        match self {
            Self::RollBack | Self::Kill | Self::Pause | Self::Isolate | Self::WriteLate => 5,
            Self::Mute | Self::Cut | Self::Slow | Self::SyncLate => 2,
            Self::BlockRequests | Self::BlockResponses | Self::DpsDown | Self::Throttle => 2,
            Self::SlowRequests | Self::SlowResponses => 1,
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
    /// DPS's reads lag by almost five seconds, which is the most that Berth allows for.
    LagsLonger,
    /// The awake devices enroll through one group.
    Group,
    /// The enrollments of the awake devices use the allocation hook.
    Hook,
    /// The operator nudges with disconnects, and not with a method.
    Disconnects,
    /// The first move also switches two endpoints in Traffic Manager.
    Traffic,
    /// The operator starts a sweep every few seconds.
    Sweeps,
    /// Another tool moves one device, and tells nobody.
    Wanders,
    /// The last fault that breaks one node lasts until all migrations have ended.
    Lasting,
    /// A third app writes twins and sends messages.
    Writes,
    /// The hubs show connections and activity five minutes late.
    LateHubs,
}

const TRAIT_CHANCES: [(Trait, f64); 10] = [
    (Trait::SlowDps, 0.3),
    (Trait::Lags, 0.3),
    (Trait::LagsLonger, 0.2),
    (Trait::Group, 0.2),
    (Trait::Hook, 0.2),
    (Trait::Disconnects, 0.15),
    (Trait::Traffic, 0.3),
    (Trait::Sweeps, 0.3),
    (Trait::Wanders, 0.25),
    (Trait::Lasting, 0.25),
];

/// A kind of call from a node to Azure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Call {
    ReadEnrollment,
    Method,
    // Writes.
    WriteEnrollment,
    DeleteRegistration,
    WriteIdentity,
    WriteEndpoint,
    WriteTwin,
}

impl Call {
    pub fn is_write(self) -> bool {
        !matches!(self, Self::ReadEnrollment | Self::Method)
    }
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
    /// The step starts when the nodes have sent this many more calls of this kind.
    pub at: Option<(Call, usize)>,
}

impl Step {
    fn generate(kind: Kind, random: &mut StdRng) -> Self {
        let object = if kind.is_move() || random.random_bool(0.4) { random.random_range(0..3) } else { 0 };
        let lasts = match kind {
            Kind::LoseHub => random.random_range(2_000..12_000),
            Kind::WriteLate => random.random_range(2_000..6_000),
            _ if kind.is_move() || kind == Kind::FallBehind => 0,
            _ => random.random_range(200..4_000),
        };
        let [lasts, gap] = [lasts, random.random_range(0..2_500)].map(Duration::from_millis);
        Self { kind, object, lasts, gap, at: None }
    }

    fn parse(text: &str) -> Self {
        let words = Vec::from_iter(text.split_whitespace());
        let at = match words[..] {
            [_, _, _, _] => None,
            [_, _, _, _, "at", call, count] => Some((parse_name(call), count.parse().unwrap())),
            _ => panic!("`{text}` is not `KIND OBJECT LENGTH GAP [at CALL COUNT]`"),
        };
        let [lasts, gap] = [2, 3].map(|index| Duration::from_millis(words[index].parse().unwrap()));
        Self { kind: parse_name(words[0]), object: words[1].parse().unwrap(), lasts, gap, at }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, object, lasts, gap, at } = self;
        write!(f, "{} {object} {} {}", name(kind), lasts.as_millis(), gap.as_millis())?;
        at.iter().try_for_each(|(call, count)| write!(f, " at {} {count}", name(call)))
    }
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
        let chosen = TRAIT_CHANCES.into_iter().filter(|(_, chance)| random.random_bool(*chance));
        traits.extend(chosen.map(|(name, _)| name));

        let mut kinds = vec![*FIRST_MOVES.choose(random).unwrap()];
        for _ in 0..random.random_range(3..=6) {
            kinds.push(*Kind::value_variants().choose_weighted(random, |kind| kind.weight()).unwrap());
        }
        // An operator rolls back when a move has trouble, and slow writes are a likely one.
        if random.random_bool(0.4) {
            kinds.insert(2, Kind::RollBack);
            if random.random_bool(0.5) {
                kinds[1] = Kind::WriteLate;
            }
        }
        // An enrollment that names a third hub blocks a rollback. Berth notices its repair only after five minutes,
        // which would cost as much as eight other cases.
        if kinds.contains(&Kind::RollBack) {
            traits.retain(|name| *name != Trait::Wanders);
        }
        let mut steps = Vec::from_iter(kinds.into_iter().map(|kind| Step::generate(kind, random)));
        let mut delay_left = WRITE_DELAY_MAX;
        for step in steps.iter_mut().filter(|step| step.kind.delays_writes()) {
            step.lasts = step.lasts.min(delay_left);
            delay_left -= step.lasts;
        }
        let mut case = Self { seed, traits, steps };
        case.aim(random);
        case.interrupt_disconnect(random);
        case.traits.push(Trait::Writes);
        case.traits.extend(random.random_bool(0.3).then_some(Trait::LateHubs));
        case
    }

    /// Replaces the leader as it disables a device. Only the fence delays its successor's next write to that device,
    /// whereas a new leader's empty budgets also delay the writes to DPS.
    fn interrupt_disconnect(&mut self, random: &mut StdRng) {
        if !self.traits.contains(&Trait::Disconnects) || random.random_bool(0.25) {
            return;
        }
        let kind = *[Kind::Kill, Kind::Isolate].choose(random).unwrap();
        let step = Step::generate(kind, random);
        let lasts = step.lasts.max(Duration::from_secs(1));
        self.steps[0].gap = Duration::ZERO;
        self.steps.insert(1, Step { object: 0, lasts, at: Some((Call::WriteIdentity, 1)), ..step });
    }

    /// Lets most second steps, and some later ones, start at a call that the first move is likely to make.
    fn aim(&mut self, random: &mut StdRng) {
        let has = |name| self.traits.contains(&name);
        let first = self.steps[0].kind;
        let weights = [
            (Call::ReadEnrollment, 1),
            (Call::WriteEnrollment, if has(Trait::Group) || has(Trait::Hook) { 4 } else { 8 }),
            (Call::DeleteRegistration, if first == Kind::LoseHub { 4 } else { 0 }),
            (Call::Method, if has(Trait::Disconnects) { 0 } else { 1 }),
            (Call::WriteIdentity, if has(Trait::Disconnects) { 8 } else { 0 }),
            (Call::WriteEndpoint, if has(Trait::Traffic) && first != Kind::HandOver { 12 } else { 0 }),
        ];
        for index in 1..self.steps.len() {
            if random.random_bool(if index == 1 { 0.9 } else { 0.15 }) {
                let (call, _) = weights.choose_weighted(random, |(_, weight)| *weight).unwrap();
                self.steps[index].at = Some((*call, random.random_range(1..=2)));
                self.steps[index - 1].gap = Duration::ZERO;
            }
        }
    }

    /// Reads a line such as `7 [regions] hand-over 1 0 300, kill 0 1500 800`. Each step has its object, its length and
    /// its gap, in milliseconds. `kill 0 1500 800 at write-enrollment 2` waits for the second such call.
    pub fn parse(line: &str) -> Self {
        let (seed, rest) = line.split_once('[').expect("a case starts with a seed and `[`");
        let (traits, steps) = rest.split_once(']').expect("`]` ends the traits");
        Self {
            seed: seed.trim().parse().unwrap(),
            traits: traits.split_whitespace().map(parse_name).collect(),
            steps: steps.split_terminator(',').map(Step::parse).collect(),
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
        write!(
            f,
            "{} [{traits}] {}",
            self.seed,
            Vec::from_iter(self.steps.iter().map(Step::to_string)).join(", ")
        )
    }
}

pub fn name(value: &impl ValueEnum) -> String {
    value.to_possible_value().unwrap().get_name().to_owned()
}

fn parse_name<T: ValueEnum>(word: &str) -> T {
    let names = || Vec::from_iter(T::value_variants().iter().map(name)).join(", ");
    T::from_str(word, false).unwrap_or_else(|_| panic!("`{word}` is unknown; use one of {}", names()))
}
