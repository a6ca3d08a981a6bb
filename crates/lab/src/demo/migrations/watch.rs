//! Checks what a watcher saw of a cut-over and its rollback, and prints the history of one member.

use std::collections::{BTreeMap, BTreeSet};

use berth_client::{Client, Error, Watch, v1};
use berth_commands::failure::Failure;
use berth_commands::present;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::demo::steps::{Steps, check};
use crate::testbed::TIMEOUT;
use crate::testbed::azure::{PROD_HUB, TEST_HUB};

/// A revision, a device and its new hub.
type Move = (u64, String, String);

/// Collects the moves of a migration while it runs.
pub(super) struct Watcher(JoinHandle<Result<Vec<Move>, Error>>);

impl Watcher {
    /// The watcher stops at the end of the first revision that rolls back.
    pub(super) async fn start(cluster: &Client, device_ids: Vec<String>) -> Result<Self, Failure> {
        let watch = cluster.watch(v1::WatchRequest { device_ids, ..Default::default() }).await?;
        Ok(Self(tokio::spawn(collect(watch))))
    }

    /// `flips` has the revision of each device's cut-over.
    pub(super) async fn verify(
        self,
        flips: BTreeMap<&String, u64>,
        rollback_at: u64,
        cluster: &Client,
        steps: &mut Steps<'_>,
    ) -> Result<(), Failure> {
        steps.begin("Watch a cut-over and its rollback; show a device's history");
        let joined = timeout(TIMEOUT, self.0).await.ok().and_then(Result::ok);
        let seen = joined.ok_or_else(|| Failure::refused("the watcher did not see the rollback"))??;
        let moves = flips.iter().flat_map(|(id, flip_at)| {
            [(*flip_at, PROD_HUB), (rollback_at, TEST_HUB)]
                .map(|(at, hub)| (at, (*id).clone(), hub.to_owned()))
        });
        let expected: BTreeSet<Move> = moves.collect();
        let is_complete =
            seen.is_sorted_by_key(|(at, ..)| *at) && BTreeSet::from_iter(seen.clone()) == expected;
        check(is_complete, || format!("the watcher saw {seen:?}; expected {expected:?}"))?;

        let Some((id, flip_at)) = flips.first_key_value() else { return Ok(()) };
        let history = read_history(cluster, id).await?;
        let is_recorded = [flip_at, &rollback_at].iter().all(|at| history.contains_key(at));
        check(is_recorded, || format!("the history of {id} lacks a move: {history:?}"))?;
        steps.pass(seen.len() as u64, "events")?;
        steps.print(&format!("    History of {id}:"))?;
        steps.print(&format_row(["REVISION", "FROM", "TO", "ACTOR", "REASON"]))?;
        history.values().try_for_each(|line| steps.print(line))
    }
}

async fn collect(mut watch: Watch) -> Result<Vec<Move>, Error> {
    let (mut moves, mut unconfirmed) = (Vec::new(), BTreeSet::new());
    while let Some(message) = watch.next().await? {
        let (header, change) = (message.header.unwrap_or_default(), message.change.unwrap_or_default());
        if !change.migration.is_empty() {
            let new_hub = |event: v1::DeviceEvent| Some((header.revision, event.device_id, event.after?.hub));
            // A stream that resumes on another node repeats the events since its last token.
            unconfirmed.extend(message.devices.into_iter().filter_map(new_hub));
        }
        if !header.token.is_empty() {
            moves.extend(std::mem::take(&mut unconfirmed));
            if change.rollback {
                break;
            }
        }
    }
    Ok(moves)
}

/// Returns one line for each revision that changed the device.
async fn read_history(cluster: &Client, id: &str) -> Result<BTreeMap<u64, String>, Failure> {
    let (device_ids, start) = (vec![id.to_owned()], Some(v1::watch_request::Start::Last(u64::MAX)));
    let request = v1::WatchRequest { device_ids, start, stop_at_head: true, ..Default::default() };
    let (mut watch, mut lines) = (cluster.watch(request).await?, BTreeMap::new());
    while let Some(message) = watch.next().await? {
        let (revision, change) =
            (present::revision(message.header.as_ref()), message.change.unwrap_or_default());
        for event in message.devices {
            let [from, to] = [&event.before, &event.after]
                .map(|state| state.as_ref().and_then(|state| state.hub.split('.').next()).unwrap_or(""));
            lines.insert(
                revision,
                format_row([&revision.to_string(), from, to, &change.actor, &change.reason]),
            );
        }
    }
    Ok(lines)
}

fn format_row([revision, from, to, actor, reason]: [&str; 5]) -> String {
    format!("    {revision:8}  {from:15}  {to:15}  {actor:10}  {reason}").trim_end().to_owned()
}
