//! Builds the `berth undo` command that selects the writes of one command, and no others.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use berth_client::{Client, Error, v1};
use berth_core::counted;
use berth_io::shell;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::plan::Planner;
use super::select::DEVICES_MAX;
use crate::screen::Screen;
use crate::{position, present};

/// The command has already waited its full timeout if the cluster is down.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
const TRIM_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The revisions that a command has written.
#[derive(Default)]
pub(crate) struct OwnWrites {
    revisions: BTreeSet<u64>,
    devices: u64,
    /// Reads the stored actor right after the first write, because an outage may end the command.
    first: Option<(Client, PendingAuthorship)>,
}

/// The recorded authors and size of some revisions.
#[derive(Default)]
struct Authorship {
    /// As the server stored them. Empty if an undo would skip every device.
    actors: BTreeSet<String>,
    /// The actors' other changes between the revisions.
    others: BTreeSet<u64>,
    devices: u64,
}
type PendingAuthorship = JoinHandle<Result<Authorship, Error>>;

impl OwnWrites {
    pub(crate) fn record(&mut self, client: &Client, revision: u64, devices: u64) {
        self.devices += devices;
        self.revisions.insert(revision);
        self.first.get_or_insert_with(|| {
            let client = client.with_deadline(READ_TIMEOUT);
            (client.clone(), tokio::spawn(read_authorship(client, BTreeSet::from([revision]))))
        });
    }

    /// Lists the revisions, such as `3-5,8`, or returns `0`.
    pub(crate) fn list(&self) -> String {
        let revisions = Vec::from_iter(self.revisions.iter().copied());
        let runs = revisions.chunk_by(|a, b| a + 1 == *b).map(|run| run[0]..=run[run.len() - 1]);
        if revisions.is_empty() { "0".to_owned() } else { list(runs) }
    }

    /// Returns the command. If there are writes that it could not undo, prints a warning instead.
    pub(crate) async fn undo_command(self, screen: &mut Screen) -> Option<String> {
        let ((client, first), revisions) = (self.first?, self.revisions);
        let (from, to) = (*revisions.first()?, *revisions.last()?);
        let pairs = revisions.iter().zip(revisions.iter().skip(1));
        let mut gaps: Vec<_> = pairs.map(|(a, b)| a + 1..=b - 1).filter(|gap| !gap.is_empty()).collect();
        let found = match (read_authorship(client, revisions).await, first.await) {
            // Excluding every gap is longer, but equally correct.
            (Err(error), Ok(Ok(first))) if error.is_unavailable() => Ok(first),
            (read, _) => {
                read.inspect(|all| gaps.retain(|gap| all.others.range(gap.clone()).next().is_some()))
            }
        };
        let problem = match found.map(|found| (Vec::from_iter(found.actors), found.devices.max(self.devices)))
        {
            Err(Error::Refused { code: tonic::Code::OutOfRange, .. }) => {
                "the history no longer holds them all; raise `store.history_mib` to keep more".to_owned()
            }
            Err(error) => position::failure(error).message,
            Ok((actors, _)) if actors.is_empty() => {
                "no recorded change is reversible; a first hub, scope or registration ID stays".to_owned()
            }
            Ok((actors, devices)) if actors.len() > 1 || devices > DEVICES_MAX as u64 => format!(
                "`{}` changed {devices}, but one undo takes one actor and at most {DEVICES_MAX} devices; \
                 undo the range in parts, the newest first",
                actors.join("` and `"),
                devices = counted(devices, "device")
            ),
            Ok((actors, _)) => {
                let (by, except) = (shell::option("--by", &actors[0]), list(gaps.into_iter()));
                let flag = if except.is_empty() { "" } else { " --except " };
                return Some(format!("berth undo --from {from} --to {to} {by}{flag}{except}"));
            }
        };
        screen.print_diagnostic(&format!("warning: no command can undo revisions {from} to {to}: {problem}"));
        None
    }
}

fn list(ranges: impl Iterator<Item = RangeInclusive<u64>>) -> String {
    let texts = ranges.map(|range| match range.into_inner() {
        (start, end) if start == end => start.to_string(),
        (start, end) => format!("{start}-{end}"),
    });
    Vec::from_iter(texts).join(",")
}

fn any_can_return(change: &v1::Change, events: &[v1::DeviceEvent]) -> bool {
    let mut planner = Planner::default();
    planner.add(0, change, true, events.to_vec());
    !planner.finish().steps.is_empty()
}

async fn read_authorship(client: Client, own: BTreeSet<u64>) -> Result<Authorship, Error> {
    let start = own.first().map(|first| v1::watch_request::Start::AfterRevision(first.saturating_sub(1)));
    let mut request = v1::WatchRequest { start, stop_at_head: true, ..Default::default() };
    let (mut found, started) = (Authorship::default(), Instant::now());
    let mut watch = client.watch(request.clone()).await?;
    while let Some(message) = watch.next().await? {
        // The leader is about to trim the history, perhaps past the first revision.
        if message.history.is_some_and(|size| size.bytes > size.bytes_max) && started.elapsed() < READ_TIMEOUT
        {
            tokio::time::sleep(TRIM_POLL_INTERVAL).await;
            watch = client.watch(request.clone()).await?;
        }
        let revision = present::revision(message.header.as_ref());
        match (message.change, message.summary) {
            (Some(change), Some(count)) if own.contains(&revision) => {
                found.actors.insert(change.actor);
                found.devices += count.created + count.moved + count.updated + count.removed;
            }
            // After the first device that can return, summaries suffice.
            (Some(change), None) if own.contains(&revision) && any_can_return(&change, &message.devices) => {
                request.summarize = true;
                watch = client.watch(request.clone()).await?;
            }
            (Some(change), _) if found.actors.contains(&change.actor) => _ = found.others.insert(revision),
            _ => {}
        }
        if Some(&revision) > own.last() {
            break;
        }
    }
    Ok(found)
}
