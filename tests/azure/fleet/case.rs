//! Generates cases, and writes each as one line.

use std::fmt;

use clap::ValueEnum;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::strategy::ValueTree;
use proptest::test_runner::{Config, RngSeed, TestRunner};

pub const DEVICES: usize = 4;
pub const HUB_COUNT: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Kind {
    // The operator
    SetState,
    Limit,
    Assign,
    Remove,
    Import,
    Undo,
    Move,
    Balance,
    Evacuate,
    Proceed,
    Pause,
    Nudge,
    RollBack,
    Complete,
    Forget,
    Sweep,
    Compare,
    Resolve,
    // The world
    Register,
    EditEnrollment,
    Disable,
    Enable,
    Delete,
    Retire,
    Unbox,
    EnrollLate,
    ChangeScope,
    CopyIdentity,
    Call,
    WriteTwin,
    HubFails,
    HubReturns,
    DpsFails,
    Restart,
    TimePasses,
    // See `LOCKOUTS`.
    Revoke,
    AppDisables,
    AppDeletes,
}

/// Each case gets up to two further steps of these kinds. [`Trait::ComesHome`] repeats the first around its outage.
pub const LOCKOUTS: [Kind; 3] = [Kind::Revoke, Kind::AppDisables, Kind::AppDeletes];

/// Every case can have these kinds, because most other steps need their effects.
const COMMON: [Kind; 6] =
    [Kind::Move, Kind::Move, Kind::Register, Kind::Register, Kind::Register, Kind::TimePasses];

/// A way in which a case differs from the default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, ValueEnum)]
pub enum Trait {
    /// The devices belong to a group, instead of having individual enrollments.
    Group,
    /// A group does not use the hook. The operator points it with the commands that Berth prints.
    NoHook,
    /// The scope's repair rule is `enforce`.
    Enforces,
    ReadsThrough,
    /// The reprovisioning policy resets the twin.
    Resets,
    /// The reprovisioning policy forbids moves.
    NeverMoves,
    /// The directory starts empty.
    Unloaded,
    /// Cordons and limits stay until the end.
    StaysClosed,
    /// No device restarts while the migrations end.
    Sleeps,
    /// The operator tries `--enforce` before `--adopt`.
    PrefersEnforce,
    /// The topology has a second DPS instance.
    SecondScope,
    /// Each page of a listing has two rows.
    SmallPages,
    /// Members register again after a nudge.
    FollowsNudges,
    /// After the steps, a move starts, all devices restart, and the operator rolls back.
    Regrets,
    /// DPS's reads lag by one second. With [`Self::LagsLonger`], the lags add up.
    Lags,
    /// DPS's reads lag by three seconds.
    LagsLonger,
    /// A hub that is down answers 404012.
    FailsOver,
    /// A hub that is down answers 401001. With [`Self::FailsOver`], it answers 403001.
    Vanishes,
    /// A registration takes a second, and an app calls the device meanwhile.
    CallsEarly,
    /// The last device is imported to the first hub, and stays in its box.
    Boxed,
    /// The first device has an old registration in the second scope, and an identity at the third hub.
    Tested,
    /// The first hub has a further device, which does not use DPS.
    WithoutDps,
    /// The directory starts with an import of `device_id,hub`, and no sweep.
    Imported,
    /// That import names the scope.
    NamesScope,
    /// Before the steps, the first device moves unannounced, and an app calls it.
    Wanders,
    /// Other calls have spent Berth's budgets whenever an app calls a live device.
    SpendsBudgets,
    /// The app whose answers are checked uses the gateway instead of `Follow`.
    UsesGateway,
    /// After each step, apps write to all devices through each way in.
    Writes,
    /// The hubs show connections and activity five minutes late.
    LateHubs,
    /// The second device shows no connection.
    UsesHttps,
    /// The second device disconnects before those writes, until it registers.
    Dozes,
    /// The operator does not repeat a refused command with `--accept`.
    Cautious,
    /// At the end, the first device's hub is lost and returns. With [`Self::Regrets`], the way home is a rollback.
    ComesHome,
}

impl Trait {
    fn probability(self) -> f64 {
        match self {
            Self::StaysClosed | Self::Sleeps | Self::NoHook | Self::SecondScope | Self::SmallPages => 0.5,
            Self::Group | Self::CallsEarly | Self::WithoutDps => 0.45,
            Self::Writes => 0.75,
            Self::Dozes | Self::Cautious | Self::ComesHome => 0.5,
            Self::NeverMoves => 0.08,
            _ => 0.25,
        }
    }
}

/// A step picks its object when it runs, so any step can be dropped from a case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Step {
    pub kind: Kind,
    pub device: usize,
    pub hub: usize,
    /// Selects the options of the step.
    pub variant: usize,
}

impl Step {
    /// Makes a choice. Consecutive choices use different parts of the variant.
    pub fn pick<T: Clone>(&mut self, options: &[T]) -> Option<T> {
        let index = self.variant.checked_rem(options.len())?;
        self.variant /= options.len();
        Some(options[index].clone())
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Case {
    pub traits: Vec<Trait>,
    pub steps: Vec<Step>,
}

/// Each case uses a random half of the kinds, so that rare kinds meet. It shrinks only by dropping parts.
pub fn generate(seed: u64) -> impl ValueTree<Value = Case> {
    let kinds = &Kind::value_variants()[..Kind::Revoke as usize];
    let half = proptest::sample::subsequence(kinds, kinds.len() / 2).no_shrink();
    let fields = (any::<Index>(), 0..DEVICES, 0..HUB_COUNT, 0..1_000_usize).no_shrink();
    let lockout = ((any::<Index>(), fields.clone()).no_shrink(), proptest::bool::weighted(0.6));
    let steps = proptest::collection::vec((fields, proptest::bool::weighted(1.0)), 8..=15);
    let traits = Trait::value_variants()
        .iter()
        .map(|name| (Just(*name), proptest::bool::weighted(name.probability())));
    // The traits of writes and the lockouts are drawn last, because `.ci/break-it` relies on the other parts of its seeds.
    let (traits, last): (Vec<_>, Vec<_>) = traits.partition(|(name, _)| name.0 < Trait::Writes);
    let parts = (steps, traits, half, last, vec![lockout; 2]);
    let case = parts.prop_map(|(steps, mut traits, mut kinds, last, lockouts)| {
        traits.extend(last);
        kinds.extend(COMMON);
        let step = |kinds: &[Kind], (kind, device, hub, variant): (Index, _, _, _)| Step {
            kind: *kind.get(kinds),
            device,
            hub,
            variant,
        };
        let mut steps = Vec::from_iter(kept(steps).map(|fields| step(&kinds, fields)));
        for (position, fields) in kept(lockouts) {
            steps.insert(position.index(steps.len() + 1), step(&LOCKOUTS, fields));
        }
        Case { traits: kept(traits).collect(), steps }
    });
    let mut runner = TestRunner::new(Config { rng_seed: RngSeed::Fixed(seed), ..Config::default() });
    case.new_tree(&mut runner).unwrap()
}

fn kept<T>(items: Vec<(T, bool)>) -> impl Iterator<Item = T> {
    items.into_iter().filter(|(_, is_kept)| *is_kept).map(|(item, _)| item)
}

impl Case {
    /// Reads a line such as `[group sleeps] move 0 1 35, register 0 2 7`.
    pub fn parse(line: &str) -> Self {
        let (traits, steps) = line.strip_prefix('[').and_then(|line| line.split_once(']')).unwrap();
        let step = |text: &str| {
            let words = Vec::from_iter(text.split_whitespace());
            let [device, hub, variant] = [1, 2, 3].map(|index| words[index].parse().unwrap());
            Step { kind: Kind::from_str(words[0], false).unwrap(), device, hub, variant }
        };
        Self {
            traits: traits.split_whitespace().map(|word| Trait::from_str(word, false).unwrap()).collect(),
            steps: steps.split_terminator(',').map(step).collect(),
        }
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let traits = Vec::from_iter(self.traits.iter().map(name));
        let step =
            |step: &Step| format!("{} {} {} {}", name(&step.kind), step.device, step.hub, step.variant);
        write!(f, "[{}] {}", traits.join(" "), Vec::from_iter(self.steps.iter().map(step)).join(", "))
    }
}

fn name(value: &impl ValueEnum) -> String {
    value.to_possible_value().unwrap().get_name().to_owned()
}
