//! What the processes of a case observe, and the invariants that they can find violated.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use berth_tests::history::{self, Op, OpKind};
use parking_lot::{Mutex, MutexGuard};
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::layer::SubscriberExt as _;
use xxhash_rust::xxh3::xxh3_64;

use super::case::Kind;
use super::coverage::State;
use super::mappings::Mappings;
use super::watcher::Mirror;
use crate::ledger::Tally;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Invariant {
    /// The writes and lookups at all nodes are linearizable, and a local lookup is right for its revision.
    Linearizable,
    /// A mapping follows its device from hub to hub. Each accepted command can switch it once more.
    LookupsDoNotRunAhead,
    /// A cut-over switches all members of a wave at one revision.
    WavesSwitchAtOnce,
    /// A watcher sees every change of a mapping, in order.
    WatchersMissNothing,
    /// No node sends a write to Azure within `WRITE_TIMEOUT` of an earlier term's write.
    TermsDoNotOverlap,
    /// While one node stays broken, writes, lookups and calls succeed.
    MajorityServes,
    /// A `Resolver` never returns a lower epoch for a device than before.
    EpochsNeverFall,
    /// A device that exists gets no final "not found".
    LiveDevicesAreNotDenied,
    /// Without faults, a deleted or sleeping device gets its final answer within ten seconds.
    FinalAnswersArePrompt,
    /// Without faults, or with one broken node, every migration ends. Only a member at a third hub restarts to help it.
    MigrationsEnd,
    /// A member that ends as settled is at its target, and one that ends as rolled back is at its source.
    OutcomesAreTrue,
    /// In the end, each node looks up each device at its hub.
    LookupsAreRight,
    /// In the end, each enrollment names the hub that lookups return, or Berth lists the device.
    EnrollmentsAgree,
    /// In the end, a device that registers again gets the hub that lookups return, or Berth has listed it.
    RegistrationsAgree,
    /// In the end, no identity is disabled.
    DisconnectsEnd,
    /// In the end, each endpoint has the setting that its migration reports.
    EndpointsAgree,
    /// In the end, each app reaches each device.
    CallsSucceed,
    /// In the end, each acknowledged twin write and message has reached its device, or is at its hub.
    WritesArrive,
    /// In the end, the replicas have one digest, and their counters equal a recount.
    ReplicasAreEqual,
    /// No node stops, no task panics, and no call ends with an unexpected error.
    NothingFails,
}

/// Clones share the record.
#[derive(Clone, Default)]
pub struct Record(Arc<Mutex<Observations>>);

#[derive(Default)]
pub struct Observations {
    /// The world's time at the start of the current turn.
    pub now: Duration,
    last_stamp_ns: u64,
    ops: Vec<Op>,
    events: Vec<String>,
    /// The end of each call of an app. They count only for the hash.
    pub answers: Vec<String>,
    /// The steps and the outcome, in a few words each.
    pub headlines: Vec<String>,
    /// The kinds of the steps that had their effect.
    pub effective: BTreeSet<Kind>,
    pub reached: BTreeSet<State>,
    pub mappings: Mappings,
    pub mirror: Mirror,
    pub writes: Tally,
    /// The node that led last.
    pub leader: usize,
    /// The first one.
    pub violation: Option<Invariant>,
}

/// The result of a case.
#[derive(Debug, Clone)]
pub struct Report {
    /// One line with the faults, the outcome and the hash.
    pub summary: String,
    /// A hash of all events, operations and answers, with their times.
    pub history: u64,
    pub effective: BTreeSet<Kind>,
    pub reached: BTreeSet<State>,
    pub writes: Tally,
    pub violation: Option<Invariant>,
    events: Vec<String>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.events.iter().try_for_each(|event| writeln!(f, "  {event}"))
    }
}

impl Record {
    pub fn lock(&self) -> MutexGuard<'_, Observations> {
        self.0.lock()
    }

    pub fn log(&self, event: impl fmt::Display) {
        let mut seen = self.lock();
        tracing::info!(target: "berth_sim::steps", "at {:.3} s: {event}", seen.now.as_secs_f64());
        if seen.violation.is_none() {
            let line = format!("{:7.3} s  {event}", seen.now.as_secs_f64());
            seen.events.push(line);
        }
    }

    pub fn violate(&self, invariant: Invariant, problem: impl fmt::Display) {
        self.log(format!("VIOLATED {invariant:?}: {problem}"));
        self.lock().violation.get_or_insert(invariant);
    }

    /// Returns the time in nanoseconds. Each call returns a later one, so the stamps keep the order within a turn.
    pub fn stamp(&self) -> u64 {
        let mut seen = self.lock();
        seen.last_stamp_ns = (seen.last_stamp_ns + 1).max(seen.now.as_nanos() as u64);
        seen.last_stamp_ns
    }

    pub fn add(&self, invoked_ns: u64, returned_ns: u64, kind: OpKind) {
        self.lock().ops.push(Op { invoked_ns, returned_ns, kind });
    }

    /// Checks the history of writes and lookups.
    pub fn into_report(self) -> Report {
        let unexplained = self.lock().mappings.find_unexplained_change();
        if let Some(problem) = unexplained {
            self.violate(Invariant::LookupsDoNotRunAhead, problem);
        }
        let checked = history::check(&self.lock().ops);
        let counts = checked.unwrap_or_else(|violations| {
            let part = history::smallest_part(&self.lock().ops, &violations[0]);
            let part = String::from_iter(part.iter().map(|op| format!("\n    {op:?}")));
            self.violate(
                Invariant::Linearizable,
                format!("{}. These operations show it:{part}", violations[0]),
            );
            history::HistorySummary::default()
        });
        let seen = std::mem::take(&mut *self.lock());
        let Observations {
            now, ops, events, answers, headlines, effective, reached, writes, violation, ..
        } = seen;
        let history = xxh3_64(format!("{events:?} {ops:?} {answers:?}").as_bytes());
        let outcome = match violation {
            Some(invariant) => format!("VIOLATED {invariant:?}"),
            None => format!(
                "passed with {} writes, {} lookups and {} calls",
                counts.accepted,
                counts.lookups,
                answers.len()
            ),
        };
        let summary =
            format!("{}; {outcome} in {} s; history {history:016x}", headlines.join(", "), now.as_secs());
        Report { summary, history, effective, reached, writes, violation, events }
    }
}

/// Prints this thread's logs until the guard is dropped. `filter` is a level, or a list such as `berth_migrate=debug`.
pub fn print_logs(filter: &str) -> DefaultGuard {
    // The steps run outside the processes, where the host's clock is real.
    let timer: fn(&mut Writer<'_>) -> fmt::Result = |out| match berth_host::is_simulated() {
        true => write!(out, "{:7.3} s", berth_host::since_epoch().as_secs_f64() % 1_000.0),
        false => Ok(()),
    };
    let filter = filter.parse::<Targets>().unwrap().with_target("berth_sim", tracing::Level::INFO);
    let lines = tracing_subscriber::fmt::layer().with_test_writer().with_ansi(false).with_timer(timer);
    tracing::subscriber::set_default(tracing_subscriber::registry().with(lines).with(filter))
}
