//! Tests lookups of several devices that share a call.

use std::assert_matches;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_client::{ApiError, Client, Error, Resolver, local, v1};
use berth_sim::{apply, simulated};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};

use crate::test_bed::ResolverBed;

/// No lookup times out or is hedged within this time.
const LONG: Duration = Duration::from_secs(60);

#[derive(Clone, Copy)]
enum Path {
    BatchLookup,
    ResolveMany,
}

const PATHS: [Path; 2] = [Path::BatchLookup, Path::ResolveMany];

/// The hub of each device.
type Hubs = BoxFuture<'static, Result<Vec<Option<String>>, Error>>;

/// A node that holds its responses, and a client whose call slots are taken.
struct Busy {
    bed: ResolverBed,
    resolver: Resolver,
    path: Path,
    _calls: [Hubs; 2],
}

impl Busy {
    async fn start(path: Path) -> Self {
        let bed = ResolverBed::start(1).await;
        for n in 1..=4 {
            bed.directory.put(&format!("d-{n}"), Some(&format!("hub-{n}")));
        }
        let resolver = bed.patient_resolver();
        resolver.client().lookup("d-1", None).await.unwrap();
        bed.nodes[0].answer_and_hold();
        // These calls are not polled again, so only the watchdog can send a batch.
        let _calls = [(); 2].map(|()| begin(&resolver, path, &["x-1", "x-2"], LONG));
        Self { bed, resolver, path, _calls }
    }

    fn begin(&self, ids: &[&str]) -> Hubs {
        begin(&self.resolver, self.path, ids, LONG)
    }

    /// Waits until the node has read exactly these devices in one call.
    async fn wait_for_call(&self, ids: &[&str]) {
        let has_arrived = || self.bed.nodes[0].requested.lock().unwrap().iter().any(|call| call == ids);
        let arrival = async {
            while !has_arrived() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(LONG / 3, arrival).await.unwrap_or_else(|_| panic!("no call for {ids:?}"));
    }

    fn release(&self) {
        self.bed.nodes[0].released.send_replace(usize::MAX);
    }
}

/// Starts a lookup. The tests have one thread, so no batch is sent before their next `await`.
fn begin(resolver: &Resolver, path: Path, ids: &[&str], deadline: Duration) -> Hubs {
    let device_ids = Vec::from_iter(ids.iter().map(ToString::to_string));
    let mut lookup = match path {
        Path::BatchLookup => batch_lookup(resolver.client().with_deadline(deadline), device_ids, None),
        Path::ResolveMany => {
            let resolver = resolver.with_deadline(deadline);
            Box::pin(async move {
                let results = resolver.resolve_many(&device_ids).await?;
                Ok(results.into_iter().map(|result| result.ok().map(|found| found.hub)).collect())
            })
        }
    };
    assert!((&mut lookup).now_or_never().is_none());
    lookup
}

fn batch_lookup(client: Client, device_ids: Vec<String>, consistency: Option<v1::Consistency>) -> Hubs {
    Box::pin(async move {
        let request = v1::BatchLookupRequest { device_ids, consistency, ..Default::default() };
        let response = client.batch_lookup(request).await?;
        let hub = |number: &u32| Some(response.hubs[number.checked_sub(1)? as usize].hub.clone());
        Ok(response.hub_numbers.iter().map(hub).collect())
    })
}

fn hubs(names: &[&str]) -> Vec<Option<String>> {
    names.iter().map(|name| (*name != "none").then(|| (*name).to_owned())).collect()
}

#[apply(simulated!)]
async fn callers_share_a_call_and_get_their_own_rows() {
    for path in PATHS {
        let busy = Busy::start(path).await;
        let lookups = [busy.begin(&["d-1", "d-2"]), busy.begin(&["d-9", "d-3", "d-1"])];
        busy.wait_for_call(&["d-1", "d-2", "d-9", "d-3", "d-1"]).await;
        busy.release();
        let results = Vec::from_iter(join_all(lookups).await.into_iter().map(Result::unwrap));
        assert_eq!(results, [hubs(&["hub-1", "hub-2"]), hubs(&["none", "hub-3", "hub-1"])]);
    }
}

#[apply(simulated!)]
async fn caller_does_not_join_a_call_that_was_sent() {
    for path in PATHS {
        let busy = Busy::start(path).await;
        let _earlier = busy.begin(&["d-1", "d-2"]);
        busy.wait_for_call(&["d-1", "d-2"]).await;
        busy.bed.directory.put("d-1", Some("hub-9"));
        let later = busy.begin(&["d-1", "d-2"]);
        busy.release();
        assert_eq!(later.await.unwrap(), hubs(&["hub-9", "hub-2"]), "the lookup missed an earlier write");
    }
}

#[apply(simulated!)]
async fn list_with_an_invalid_id_is_sent_alone() {
    for path in PATHS {
        let busy = Busy::start(path).await;
        let _valid = [busy.begin(&["d-1", "d-2"]), busy.begin(&["d-3", "d-4"])];
        tokio::spawn(busy.begin(&["d-1", "not a device"]));
        busy.wait_for_call(&["d-1", "d-2", "d-3", "d-4"]).await;
        busy.wait_for_call(&["d-1", "not a device"]).await;
    }
}

#[apply(simulated!)]
async fn cancelled_caller_leaves_the_call_to_the_others() {
    for path in PATHS {
        let busy = Busy::start(path).await;
        let [cancelled, other] = [busy.begin(&["d-1", "d-2"]), busy.begin(&["d-3", "d-4"])];
        busy.wait_for_call(&["d-1", "d-2", "d-3", "d-4"]).await;
        drop(cancelled);
        busy.release();
        assert_eq!(other.await.unwrap(), hubs(&["hub-3", "hub-4"]));
    }
}

#[apply(simulated!)]
async fn each_caller_keeps_its_deadline() {
    for path in PATHS {
        let busy = Busy::start(path).await;
        let short = begin(&busy.resolver, path, &["d-1", "d-2"], Duration::from_millis(300));
        let patient = busy.begin(&["d-3", "d-4"]);
        let result = tokio::time::timeout(LONG / 3, short).await.unwrap();
        assert_matches!(result, Err(Error::Unavailable { .. }));
        busy.release();
        assert_eq!(patient.await.unwrap(), hubs(&["hub-3", "hub-4"]));
    }
}

#[apply(simulated!)]
async fn caller_whose_deadline_comes_first_learns_the_cause() {
    for path in PATHS {
        let busy = Busy::start(path).await;
        busy.bed.directory.set_quorum(false);
        let short = begin(&busy.resolver, path, &["d-1", "d-2"], Duration::from_secs(2));
        let _patient = busy.begin(&["d-3", "d-4"]);
        let error = short.await.unwrap_err();
        assert_matches!(error.api_error(), Some(ApiError::NoQuorum { .. }), "{error}");
    }
}

#[apply(simulated!)]
async fn weaker_lookup_keeps_its_consistency() {
    let busy = Busy::start(Path::BatchLookup).await;
    busy.bed.directory.set_quorum(false);
    busy.release();
    let _linearizable = busy.begin(&["d-1", "d-2"]);
    let weaker = batch_lookup(busy.resolver.client().clone(), vec!["d-3".to_owned()], local());
    assert_eq!(weaker.await.unwrap(), hubs(&["hub-3"]));
}

#[apply(simulated!)]
async fn single_lookup_does_not_wait_behind_lists() {
    let busy = Busy::start(Path::ResolveMany).await;
    busy.release();
    let _list = busy.begin(&["d-1", "d-2"]);
    assert_eq!(busy.resolver.resolve("d-3").await.unwrap().hub, "hub-3");
    busy.wait_for_call(&["d-3"]).await;
}

#[apply(simulated!)]
async fn list_is_not_split_between_calls() {
    let busy = Busy::start(Path::BatchLookup).await;
    let lists = ["d-1", "d-2", "d-3"].map(|id| vec![id; 400]);
    let _lookups = lists.each_ref().map(|ids| busy.begin(ids));
    busy.wait_for_call(&lists[..2].concat()).await;
    busy.wait_for_call(&lists[2]).await;
    assert!(busy.bed.nodes[0].batches.load(Ordering::SeqCst) <= 4);
}
