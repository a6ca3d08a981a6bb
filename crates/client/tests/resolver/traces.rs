//! Tests trace context propagation.

use std::sync::atomic::Ordering;

use berth_client::{ResolverOptions, in_trace};
use berth_sim::{apply, simulated};
use tokio::task::JoinSet;

use crate::test_bed::ResolverBed;

const TRACE: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

#[apply(simulated!)]
async fn nodes_receive_caller_trace_context() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    let resolver = bed.resolver(ResolverOptions::default());
    in_trace(Some(TRACE), resolver.resolve("d-1")).await.unwrap();
    for no_trace in [None, Some("no\nheader")] {
        in_trace(no_trace, resolver.resolve("d-1")).await.unwrap();
    }
    let received = std::mem::take(&mut *bed.nodes[0].traces.lock().unwrap());
    assert_eq!(received, [Some(TRACE.to_owned()), None, None]);

    // A batch carries the trace context of one of its callers.
    bed.nodes[0].delay_ms.store(20, Ordering::SeqCst);
    let mut callers = JoinSet::new();
    for _ in 0..20 {
        let resolver = resolver.clone();
        callers.spawn(in_trace(Some(TRACE), async move { resolver.resolve("d-1").await.unwrap() }));
    }
    while let Some(caller) = callers.join_next().await {
        caller.unwrap();
    }
    assert!(bed.nodes[0].batches.load(Ordering::SeqCst) > 0);
    assert!(bed.nodes[0].traces.lock().unwrap().iter().all(|trace| trace.as_deref() == Some(TRACE)));
}
