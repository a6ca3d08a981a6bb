//! Chooses the cluster before the first call of a client with several endpoints.
//!
//! The client asks all endpoints for their status. A majority decides at once. Otherwise, those that have answered by the
//! connect timeout must agree.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use berth_proto::v1;
use futures_util::StreamExt;
use futures_util::stream::{self, FuturesUnordered};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout, timeout_at};
use uuid::Uuid;

use crate::error::Error;
use crate::transport::call::{Client, DEADLINE_MAX};
use crate::transport::dispatch::Pending;
use crate::transport::node::Node;
use crate::transport::request::Request;
use crate::transport::trust::{cluster_of, not_serving};

/// An endpoint and the cluster that it has named.
type Vote<'a> = (&'a Arc<Node>, Uuid);

impl Client {
    /// Fails if the endpoints disagree. If none names a cluster, the call goes on and reports its own error.
    pub(crate) async fn choose_cluster(&self) -> Result<(), Error> {
        if self.session.has_cluster() || self.nodes.configured.len() == 1 {
            return Ok(());
        }
        self.wait_for_choice().await
    }

    #[inline(never)]
    fn wait_for_choice(&self) -> Pending<'_, ()> {
        // Concurrent calls share one task. It outlives a call with a short deadline, so that a later call succeeds.
        if let Ok(outcome) = Arc::clone(&self.nodes.choice).try_lock_owned() {
            tokio::spawn(self.clone().ask_endpoints(outcome));
        }
        Box::pin(async {
            match timeout(self.deadline(), self.nodes.choice.lock()).await {
                Ok(disagreement) => disagreement.clone().map_or(Ok(()), Err),
                Err(_) => {
                    let last = "too few endpoints have named their cluster in time".to_owned();
                    Err(Error::Unavailable { attempts: 1, tried: self.addresses(), last })
                }
            }
        })
    }

    async fn ask_endpoints(self, mut outcome: OwnedMutexGuard<Option<Error>>) {
        let requests = self.nodes.configured.iter().map(|node| self.ask_endpoint(node));
        let mut answers = FuturesUnordered::from_iter(requests).flat_map(stream::iter);
        let mut votes = Vec::from_iter(answers.next().await);
        // A slow link delays all answers, so the wait starts with the first.
        let until = Instant::now() + self.options().connect_timeout.min(DEADLINE_MAX);
        while self.majority(&votes).is_none()
            && let Ok(Some(vote)) = timeout_at(until, answers.next()).await
        {
            votes.push(vote);
        }
        *outcome = self.decide(&votes).err();
        for vote in votes {
            self.avoid_if_foreign(vote);
        }
        drop(outcome);
        while let Some(vote) = answers.next().await {
            self.avoid_if_foreign(vote);
        }
    }

    async fn ask_endpoint<'a>(&self, node: &'a Arc<Node>) -> Option<Vote<'a>> {
        node.is_awaited.store(true, Ordering::Relaxed);
        let request = Request::new(v1::StatusRequest {});
        let response = self.attempt(node, &request, self.options().attempt_timeout.min(DEADLINE_MAX)).await;
        node.is_awaited.store(false, Ordering::Relaxed);
        let cluster = cluster_of(&response.ok()?.into_inner().downcast().ok()?)?;
        node.set_cluster(cluster);
        Some((node, cluster))
    }

    fn majority(&self, votes: &[Vote<'_>]) -> Option<Uuid> {
        votes.iter().map(|(_, cluster)| *cluster).find(|cluster| self.nodes.has_majority_in(*cluster))
    }

    fn decide(&self, votes: &[Vote<'_>]) -> Result<(), Error> {
        let Some((first_node, first)) = votes.first() else { return Ok(()) };
        let majority = self.majority(votes);
        if majority.is_none()
            && let Some((other_node, other)) = votes.iter().find(|(_, cluster)| cluster != first)
        {
            return Err(not_serving(format!(
                "{} leads to cluster {first} and {} to cluster {other}, and neither has most of the endpoints; list the \
                 endpoints of only one cluster",
                first_node.address, other_node.address
            )));
        }
        self.session.choose(majority.unwrap_or(*first));
        Ok(())
    }

    fn avoid_if_foreign(&self, (node, cluster): Vote<'_>) {
        if self.session.cluster().is_some_and(|own| own != cluster) {
            self.reject_foreign(node, cluster);
        }
    }
}
