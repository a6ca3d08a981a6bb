//! Builds the `berth undo` command that selects the writes of one run of a command, and no others.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_client::{Client, Error, v1};
use berth_text::shell;
use tokio::task::JoinHandle;

use super::select::DEVICES_MAX;
use crate::failure::Failure;
use crate::present;
use crate::screen::Screen;

/// The command has already waited its full timeout if the cluster is down.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// The revisions that a command has written.
#[derive(Default)]
pub(crate) struct OwnWrites {
    revisions: BTreeSet<u64>,
    devices: u64,
    /// Reads the stored actor right after the first write, because an outage may end the command.
    first: Option<(Client, PendingAuthorship)>,
}

/// The actor of some revisions, as the server stored it, and the actor's other changes between them.
type Authorship = (String, BTreeSet<u64>);
type PendingAuthorship = JoinHandle<Result<Option<Authorship>, Error>>;

impl OwnWrites {
    pub(crate) fn record(&mut self, client: &Client, revision: u64, devices: u64) {
        self.devices += devices;
        self.revisions.insert(revision);
        self.first.get_or_insert_with(|| {
            let client = client.with_deadline(READ_TIMEOUT);
            (client.clone(), tokio::spawn(read_authorship(client, BTreeSet::from([revision]))))
        });
    }

    /// Returns the command, or `None` if the history holds none of the writes or one undo cannot take them all.
    pub(crate) async fn undo_command(self, screen: &mut Screen) -> Option<String> {
        let ((client, first), revisions) = (self.first?, self.revisions);
        let (from, to) = (*revisions.first()?, *revisions.last()?);
        let pairs = revisions.iter().zip(revisions.iter().skip(1));
        let mut gaps: Vec<_> = pairs.map(|(a, b)| a + 1..=b - 1).filter(|gap| !gap.is_empty()).collect();
        let known_actor = first.await.ok().and_then(Result::ok).flatten().map(|(actor, _)| actor);
        let actor = match known_actor {
            Some(actor) if gaps.is_empty() => actor,
            known_actor => match (read_authorship(client, revisions).await, known_actor) {
                (Ok(authorship), _) => {
                    let (actor, others) = authorship?;
                    gaps.retain(|gap| others.range(gap.clone()).next().is_some());
                    actor
                }
                // Excluding every gap is longer, but equally correct.
                (Err(error), Some(actor)) if error.is_unavailable() => actor,
                (Err(error), _) => {
                    screen.print_diagnostic(&format!(
                        "warning: cannot build the command that undoes revisions {from} to {to}: {}",
                        Failure::from(error).message
                    ));
                    return None;
                }
            },
        };
        let gaps = gaps.into_iter().map(|gap| match gap.into_inner() {
            (start, end) if start == end => start.to_string(),
            (start, end) => format!("{start}-{end}"),
        });
        let except = Vec::from_iter(gaps).join(",");
        let flag = if except.is_empty() { "" } else { " --except " };
        let command =
            format!("berth undo --from {from} --to {to} {}{flag}{except}", shell::option("--by", &actor));
        if self.devices > DEVICES_MAX as u64 {
            screen.print_diagnostic(&format!(
                "warning: {} devices changed, but one undo takes at most {DEVICES_MAX}; to undo them, split the range \
                 of `{command}` and start with the newest part",
                self.devices
            ));
            return None;
        }
        Some(command)
    }
}

async fn read_authorship(client: Client, own: BTreeSet<u64>) -> Result<Option<Authorship>, Error> {
    let Some((first, last)) = own.first().zip(own.last()) else { return Ok(None) };
    let start = Some(v1::watch_request::Start::AfterRevision(first.saturating_sub(1)));
    let request = v1::WatchRequest { start, stop_at_head: true, summarize: true, ..Default::default() };
    let (mut watch, mut found) = (client.watch(request).await?, None::<Authorship>);
    while let Some(message) = watch.next().await? {
        let revision = present::revision(message.header.as_ref());
        match (message.change, &mut found) {
            (Some(change), None) if own.contains(&revision) => found = Some((change.actor, BTreeSet::new())),
            (Some(change), Some((actor, others))) if change.actor == *actor && !own.contains(&revision) => {
                others.insert(revision);
            }
            _ => {}
        }
        if revision >= *last {
            break;
        }
    }
    Ok(found)
}
