//! Tests the grouper with a mock replicator.

use berth_core::Rejection;
use berth_store::payload::Frame;
use berth_store::raft::log_id;
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::*;
use crate::metrics::WorkMetrics;
use crate::raft::tests::until;

/// The timestamp and commands of each entry.
type RecordedEntries = Arc<Mutex<Vec<(u64, Vec<Vec<u8>>)>>>;

/// Records entries and completes one per permit.
#[derive(Clone)]
struct MockReplicator {
    entries: RecordedEntries,
    permits: Arc<Semaphore>,
}

impl Replicate for MockReplicator {
    fn replicate(&self, payload: Payload) -> BoxFuture<'static, Result<(LogId, EntryResults), WriteError>> {
        let Ok(Frame::Commands { stamp_ms, commands }) = payload.frame() else { panic!("not commands") };
        let results = commands.iter().map(|command| result_for(command)).collect();
        let index = {
            let mut entries = self.entries.lock();
            entries.push((stamp_ms, commands.iter().map(|command| command.to_vec()).collect()));
            entries.len() as u64
        };
        let permits = Arc::clone(&self.permits);
        Box::pin(async move {
            permits.acquire().await.unwrap().forget();
            Ok((log_id(1, index), EntryResults { results, ..EntryResults::default() }))
        })
    }
}

struct FixedClock(u64);

impl Clock for FixedClock {
    fn now_ms(&self) -> u64 {
        self.0
    }
}

/// Returns a result that identifies its command.
fn result_for(command: &[u8]) -> CommandResult {
    Err(Rejection::DeviceUnknown { device: String::from_utf8_lossy(command).into_owned() })
}

fn start(permits: usize) -> (Grouper, MockReplicator) {
    let replicator = MockReplicator { entries: Arc::default(), permits: Arc::new(Semaphore::new(permits)) };
    let work = Arc::new(WorkMetrics::register(&mut Default::default()));
    let mut tasks = Tasks::default();
    let grouper =
        Grouper::start(replicator.clone(), Arc::new(FixedClock(5)), work, Default::default(), &mut tasks);
    tasks.detach_all();
    (grouper, replicator)
}

fn propose(
    grouper: &Grouper,
    command: Vec<u8>,
) -> tokio::task::JoinHandle<Result<CommittedCommand, WriteError>> {
    let grouper = grouper.clone();
    tokio::spawn(async move { grouper.propose(command.into()).await })
}

#[tokio::test]
async fn queued_commands_share_entry_and_get_own_results() {
    let (grouper, replicator) = start(0);
    let first = propose(&grouper, b"first".to_vec());
    until("the entries are proposed", || replicator.entries.lock().len() == 1).await;
    let rest: Vec<_> = (0..600).map(|n| propose(&grouper, format!("c{n}").into_bytes())).collect();
    until("the entries are proposed", || replicator.entries.lock().len() >= 2).await;
    replicator.permits.add_permits(100);
    assert_eq!(first.await.unwrap().unwrap().result, result_for(b"first"));
    for (n, proposal) in rest.into_iter().enumerate() {
        assert_eq!(proposal.await.unwrap().unwrap().result, result_for(format!("c{n}").as_bytes()));
    }
    let entries = replicator.entries.lock().clone();
    assert!(entries.len() <= 5, "601 commands took {} entries", entries.len());
    assert!(entries.iter().all(|(stamp_ms, _)| *stamp_ms == 5), "entries carry the leader's clock");
    until("the queue is empty", || grouper.in_flight() == (0, 0)).await;
}

#[tokio::test]
async fn entries_respect_size_limits() {
    let (grouper, replicator) = start(1_000);
    let large = vec![1; COMMAND_BYTES_MAX];
    let half = vec![2; FRAME_BYTES_MAX / 2 + 1];
    let all: Vec<_> =
        [large, half.clone(), half.clone(), half].map(|command| propose(&grouper, command)).into();
    let small: Vec<_> = (0..2_500).map(|_| propose(&grouper, b"s".to_vec())).collect();
    for proposal in all.into_iter().chain(small) {
        proposal.await.unwrap().unwrap();
    }
    for (_, commands) in replicator.entries.lock().iter() {
        let bytes: usize = commands.iter().map(Vec::len).sum();
        assert!(commands.len() <= FRAME_COMMANDS_MAX && (commands.len() == 1 || bytes <= FRAME_BYTES_MAX));
    }
    let too_large = grouper.propose(vec![0; COMMAND_BYTES_MAX + 1].into()).await.unwrap_err();
    assert_eq!(too_large, WriteError::TooLarge(COMMAND_BYTES_MAX + 1));
}

/// Submits `count` copies of `command`, and returns the error of one more.
///
/// The grouping task cannot run meanwhile, so no command leaves the queue, even on a slow machine.
fn error_after(count: usize, command: Bytes) -> Option<WriteError> {
    let (grouper, _replicator) = start(0);
    for _ in 0..count {
        assert!(grouper.propose(command.clone()).now_or_never().is_none(), "rejected below the limit");
    }
    grouper.propose(command).now_or_never()?.err()
}

#[tokio::test]
async fn excess_commands_are_rejected_immediately() {
    assert_eq!(error_after(IN_FLIGHT_COMMANDS_MAX, Bytes::from_static(b"w")), Some(WriteError::Overloaded));
}

#[tokio::test]
async fn excess_bytes_are_rejected_immediately() {
    let heavy = Bytes::from(vec![0; COMMAND_BYTES_MAX]);
    assert_eq!(error_after(IN_FLIGHT_BYTES_MAX / COMMAND_BYTES_MAX, heavy), Some(WriteError::Overloaded));
}

#[tokio::test]
async fn command_behind_stuck_entries_is_rejected_unsent() {
    let (grouper, replicator) = start(0);
    let mut stuck = Vec::new();
    for entries in 1..=IN_FLIGHT_ENTRIES_MAX {
        stuck.push(propose(&grouper, vec![0; PIPELINE_BYTES]));
        until("the entries are proposed", || replicator.entries.lock().len() == entries).await;
    }
    assert_eq!(grouper.propose(Bytes::from_static(b"late")).await.unwrap_err(), WriteError::NoQuorum);
    assert_eq!(replicator.entries.lock().len(), IN_FLIGHT_ENTRIES_MAX, "the command was not sent");
    replicator.permits.add_permits(10);
    for proposal in stuck {
        proposal.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn cancelled_command_is_not_sent() {
    let (grouper, replicator) = start(0);
    let mut stuck = Vec::new();
    for entries in 1..=IN_FLIGHT_ENTRIES_MAX {
        stuck.push(propose(&grouper, vec![0; PIPELINE_BYTES]));
        until("the entries are proposed", || replicator.entries.lock().len() == entries).await;
    }
    let cancelled = propose(&grouper, b"cancelled".to_vec());
    until("the commands are queued", || grouper.in_flight().0 == IN_FLIGHT_ENTRIES_MAX + 1).await;
    cancelled.abort();
    let _ = cancelled.await;
    replicator.permits.add_permits(10);
    for proposal in stuck {
        proposal.await.unwrap().unwrap();
    }
    until("the queue is empty", || grouper.in_flight().0 == 0).await;
    assert_eq!(replicator.entries.lock().len(), IN_FLIGHT_ENTRIES_MAX);
}
