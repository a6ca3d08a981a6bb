//! Tells the caller of an operation why the cluster could not locate the device.

use std::cell::RefCell;

use berth_proto::follow::{Decision, NOT_ARRIVED};

tokio::task_local! {
    /// `None` until a report has ended. Empty if the cluster has named no problem.
    static PROBLEM: RefCell<Option<String>>;
}

/// Runs one call of [`Resolver::with_device`](crate::Resolver::with_device), and also returns the problem of its last
/// report, such as an outage of DPS. The text is for logs, and can name the files of a node.
///
/// Around a single lookup that finds no hub, such as [`Client::lookup`](crate::Client::lookup), it returns why the node
/// doubts the stored status.
///
/// ```no_run
/// # async fn example(call: impl Future<Output = Result<(), berth_client::DeviceError<std::io::Error>>>) {
/// if let (Err(error), Some(problem)) = berth_client::with_problem(call).await {
///     eprintln!("{error}; {problem}");
/// }
/// # }
/// ```
pub async fn with_problem<F: Future>(call: F) -> (F::Output, Option<String>) {
    let call = async {
        let output = call.await;
        (output, PROBLEM.with(RefCell::take).filter(|problem| !problem.is_empty()))
    };
    PROBLEM.scope(RefCell::default(), call).await
}

pub(crate) fn note_answer(problem: &str) {
    let _ = PROBLEM.try_with(|last| last.replace(Some(problem.to_owned())));
}

/// An evacuation spends the budget of DPS. The report's problem would blame that for each device that has yet to arrive.
pub(super) fn note_decision(decision: Option<Decision>) {
    if let Some(decision @ Decision::Inconclusive(reason)) = decision
        && decision == NOT_ARRIVED
    {
        note_answer(reason);
    }
}

/// Keeps an earlier answer, because the call's deadline often ends its last report.
pub(super) fn note_failure(problem: &str) {
    let _ = PROBLEM.try_with(|last| _ = last.borrow_mut().get_or_insert_with(|| problem.to_owned()));
}
