//! The check that ends every test with a node: no task has panicked, each logged error was expected, and the counters
//! equal a recount. Unit tests with a node include this file.
//!
//! The tests of one program share a log. An error counts for the test on whose thread or runtimes it occurred. An error on
//! the shared scan pool, or outside a runtime, counts for each test whose node was running. A declaration holds for all tests.

use std::fmt::{Debug, Write as _};
use std::sync::{Mutex, Once};
use std::thread::ThreadId;

use berth_consensus::raft::RaftNode;
use berth_edge::tasks::Task;
use berth_store::machine::Snapshot;
use tokio::runtime::{self, Handle};
use tracing::field::Field;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

/// A node logs these whenever its peers stop or start, or the machine is busy. Every test expects them.
const TRANSIENT: [&str; 7] = [
    "NO_QUORUM",
    "NODE_NOT_READY",
    "ELECTION_BLOCKED",
    "NODE_STALLED",
    "COMMITS_STALLED",
    "no sync of the log has finished",
    "the threads that serve clients have made no progress",
];

/// The unexpected errors and the panics of this process.
static PROBLEMS: Mutex<Vec<Problem>> = Mutex::new(Vec::new());
static EXPECTED: Mutex<Vec<(ThreadId, &str)>> = Mutex::new(Vec::new());

struct Problem {
    text: String,
    thread: ThreadId,
    runtime: Option<runtime::Id>,
    /// The thread can belong to any node.
    is_shared: bool,
}

/// Declares the errors that this test causes: the kind of a condition, or a part of a line. Drop the result after the nodes.
pub fn expect_errors(parts: &[&'static str]) -> ExpectedErrors {
    let test = std::thread::current().id();
    EXPECTED.lock().unwrap().extend(parts.iter().map(|part| (test, *part)));
    ExpectedErrors(test)
}

#[must_use]
pub struct ExpectedErrors(ThreadId);

impl Drop for ExpectedErrors {
    fn drop(&mut self) {
        EXPECTED.lock().unwrap().retain(|(test, _)| *test != self.0);
    }
}

/// The check of a node in this process.
pub struct FinalCheck {
    earlier_problems: usize,
    thread: ThreadId,
    runtimes: Vec<runtime::Id>,
}

impl FinalCheck {
    /// Call this before the node starts.
    pub fn begin() -> Self {
        static INSTALL: Once = Once::new();
        INSTALL.call_once(collect_problems);
        Self {
            earlier_problems: PROBLEMS.lock().unwrap().len(),
            thread: std::thread::current().id(),
            runtimes: Vec::from_iter(current_runtime()),
        }
    }

    /// Adds Raft's runtime. A simulated node has none.
    pub async fn include(&mut self, raft: &RaftNode) {
        let (send, runtime) = tokio::sync::oneshot::channel();
        raft.spawn("final-check", Task::essential(async move { send.send(Handle::current().id()).unwrap() }));
        self.runtimes.push(runtime.await.unwrap());
    }

    pub fn end(&self, state: &Snapshot) {
        if !std::thread::panicking() {
            assert_none(&self.problems());
            state.recount().unwrap();
        }
    }

    fn problems(&self) -> Vec<String> {
        let is_on_own_runtime =
            |problem: &Problem| problem.runtime.is_some_and(|id| self.runtimes.contains(&id));
        PROBLEMS.lock().unwrap()[self.earlier_problems..]
            .iter()
            .filter(|problem| {
                problem.is_shared || problem.thread == self.thread || is_on_own_runtime(problem)
            })
            .map(|problem| problem.text.clone())
            .collect()
    }
}

/// Checks the JSON log of a node in another process, against the declarations of this thread.
pub fn check_log(log: &str) {
    let test = std::thread::current().id();
    let is_error = |line: &str| line.contains(r#""level":"ERROR""#) && line.contains(r#""target":"berth"#);
    let problems = log.lines().filter(|line| is_error(line) || line.contains("panicked at"));
    assert_none(&Vec::from_iter(
        problems.filter(|line| !is_expected(line, |owner| owner == test)).map(str::to_owned),
    ));
}

fn assert_none(problems: &[String]) {
    assert!(problems.is_empty(), "fix these, or declare them with `expect_errors`:\n{}", problems.join("\n"));
}

fn collect_problems() {
    let errors = Targets::new().with_target("berth", tracing::Level::ERROR);
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(ErrorLog).with(errors))
        .unwrap();
    // Not every task is supervised, so the log can miss a panic.
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let file = panic.location().map_or("", |location| location.file());
        if file.starts_with("crates/") && !file.contains("test") {
            note(panic.to_string());
        }
        print(panic);
    }));
}

fn note(text: String) {
    if is_expected(&text, |_| true) || misses_its_directory(&text) {
        return;
    }
    let thread = std::thread::current();
    let name = thread.name().unwrap_or_default();
    let runtime = current_runtime();
    // The thread of a test has the test's path as its name.
    let is_shared = name == "berth-scan" || (runtime.is_none() && !name.contains("::"));
    PROBLEMS.lock().unwrap().push(Problem { text, thread: thread.id(), runtime, is_shared });
}

/// These two threads of a dropped node can outlive its temporary directory. A running node that loses its files also logs
/// `FILES_LOST`.
fn misses_its_directory(text: &str) -> bool {
    text.starts_with("berth_store::disk::presence")
        || (text.starts_with("berth_edge::audit::queue") && text.contains("(os error 2)"))
}

fn current_runtime() -> Option<runtime::Id> {
    Handle::try_current().ok().map(|handle| handle.id())
}

/// `counts` selects the tests whose declarations apply.
fn is_expected(problem: &str, counts: impl Fn(ThreadId) -> bool) -> bool {
    let declarations = EXPECTED.lock().unwrap();
    let declared = declarations.iter().filter(|(test, _)| counts(*test)).map(|(_, part)| *part);
    declared.chain(TRANSIENT).any(|part| problem.contains(part))
}

struct ErrorLog;

impl<S: tracing::Subscriber> Layer<S> for ErrorLog {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        let mut line = event.metadata().target().to_owned();
        event.record(&mut |field: &Field, value: &dyn Debug| write!(line, " {field}={value:?}").unwrap());
        note(line);
    }
}
