//! Copies Azure's back-offs to the other nodes, so that the next leader observes them too.

use std::sync::Arc;
use std::time::Duration;

use berth_core::{HubNo, ScopeNo};
use berth_proto::internal::back_off::Quota;
use berth_proto::internal::{BackOff, BackOffs, ForwardRequest, forward_request};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};

use super::AzureAccess;
use crate::node::budget::{BudgetKey, millis};

/// The leader repeats its back-offs at this interval, for nodes that missed them or have restarted.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two rounds. With the timeout, it bounds the calls in flight.
const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(50);
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
const BACK_OFFS_MAX: usize = 10_000;

impl AzureAccess {
    /// Starts or extends a back-off, and returns its length. It applies even if the call's term has ended.
    pub(crate) fn back_off(&self, key: BudgetKey, retry_after: Option<Duration>) -> Duration {
        let pause = self.with_budgets(|budgets, now_ms| budgets.back_off(key, retry_after, now_ms));
        self.throttled.notify_one();
        pause
    }

    /// Sends the back-offs to all members when one begins, and repeats them while this node leads.
    pub(crate) fn share_back_offs(self: Arc<Self>) -> BoxFuture<'static, !> {
        Box::pin(async move {
            // A silent member must not delay the next round for the others.
            let mut calls = FuturesUnordered::new();
            loop {
                let mut next_round = std::pin::pin!(async {
                    tokio::time::sleep(ROUND_INTERVAL_MIN).await;
                    tokio::time::timeout(REPEAT_INTERVAL, self.throttled.notified()).await.is_ok()
                });
                let is_new = loop {
                    tokio::select! {
                        is_new = &mut next_round => break is_new,
                        Some(()) = calls.next() => {}
                    }
                };
                let back_offs = self.with_budgets(|budgets, now_ms| {
                    Vec::from_iter(budgets.back_offs(now_ms).filter_map(to_message).take(BACK_OFFS_MAX))
                });
                if back_offs.is_empty() || !(is_new || self.node.raft.is_leader()) {
                    continue;
                }
                let call =
                    ForwardRequest { call: Some(forward_request::Call::BackOffs(BackOffs { back_offs })) };
                let raft = &self.node.raft;
                for member in raft.status().members.into_iter().filter(|member| member.id != raft.id()) {
                    let call = call.clone();
                    calls.push(async move {
                        drop(raft.call_peer(member.id, &member.node, call, CALL_TIMEOUT).await)
                    });
                }
            }
        })
    }

    /// Records the back-offs that another node has sent.
    pub(crate) fn adopt_back_offs(&self, message: &BackOffs) {
        self.with_budgets(|budgets, now_ms| {
            for (key, remaining) in message.back_offs.iter().take(BACK_OFFS_MAX).filter_map(from_message) {
                budgets.extend_back_off(key, remaining, now_ms);
            }
        });
    }
}

fn to_message((key, remaining): (BudgetKey, Duration)) -> Option<BackOff> {
    let quota = match key {
        BudgetKey::Scope(no) => Quota::Scope(no.0.into()),
        BudgetKey::Hub(no) => Quota::HubRegistry(no.0),
        BudgetKey::HubQueries(no) => Quota::HubQueries(no.0),
        BudgetKey::HubMethods(no) => Quota::HubMethods(no.0),
        BudgetKey::HubTwins(no) => Quota::HubTwins(no.0),
        // Azure throttles no call under these keys.
        BudgetKey::Registrations(_)
        | BudgetKey::Reports(_)
        | BudgetKey::HubReports(_)
        | BudgetKey::TwinReports(_)
        | BudgetKey::StampReports(..)
        | BudgetKey::StampReadThrough(..)
        | BudgetKey::ReadThrough(_)
        | BudgetKey::Polls(_)
        | BudgetKey::Sweeps(_)
        | BudgetKey::Placements(_)
        | BudgetKey::EarlyReads(_)
        | BudgetKey::SecondReadings(_)
        | BudgetKey::WritePolls(_)
        | BudgetKey::Grants(_)
        | BudgetKey::Disconnects(_)
        | BudgetKey::Writes(_) => {
            return None;
        }
    };
    Some(BackOff { quota: Some(quota), remaining_ms: millis(remaining) })
}

fn from_message(message: &BackOff) -> Option<(BudgetKey, Duration)> {
    let key = match message.quota? {
        Quota::Scope(no) => BudgetKey::Scope(ScopeNo(no.try_into().ok()?)),
        Quota::HubRegistry(no) => BudgetKey::Hub(HubNo(no)),
        Quota::HubQueries(no) => BudgetKey::HubQueries(HubNo(no)),
        Quota::HubMethods(no) => BudgetKey::HubMethods(HubNo(no)),
        Quota::HubTwins(no) => BudgetKey::HubTwins(HubNo(no)),
    };
    Some((key, Duration::from_millis(message.remaining_ms)))
}
