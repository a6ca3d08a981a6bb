//! Reads that must include everything in a read token.

use std::cmp::Ordering;
use std::time::Duration;

use berth_proto::ReadToken;
use berth_proto::error::ApiError;
use berth_proto::v1::ErrorReason;
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::{Directory, FreshSnapshot, stopping};

/// Maximum wait for this replica to reach a read token. After that, the client should try another node.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// Ordinary replication lag is shorter than this, and needs no barrier.
const BARRIER_DELAY: Duration = Duration::from_millis(200);

impl Directory {
    pub(super) async fn wait_for_token(&self, token: ReadToken) -> Result<FreshSnapshot, ApiError> {
        self.check_token_origin(token)?;
        if self.position().revision >= token.revision {
            return Ok(self.read_local());
        }
        // Boxed to keep the future of every other lookup small.
        Box::pin(timeout(WAIT_MAX, self.catch_up(token))).await.unwrap_or_else(|_| {
            Err(ApiError::ReplicaBehind {
                asked: format!("revision {}", token.revision),
                actual: format!("revision {}", self.position().revision),
            })
        })
    }

    async fn catch_up(&self, token: ReadToken) -> Result<FreshSnapshot, ApiError> {
        let mut positions = self.positions();
        let reached =
            async { positions.wait_for(|position| position.revision >= token.revision).await.is_ok() };
        // A barrier includes every acknowledged write, so it reaches the token unless writes were lost.
        let went_back = async {
            sleep(BARRIER_DELAY).await;
            Some(self.barrier().await.ok()?.snapshot.revision()).filter(|newest| *newest < token.revision)
        };
        tokio::select! {
            is_reached = reached => if is_reached { Ok(self.read_local()) } else { Err(stopping()) },
            Some(newest) = went_back => Err(went_back_error(token.revision.0, newest.0)),
        }
    }

    fn check_token_origin(&self, token: ReadToken) -> Result<(), ApiError> {
        let Some(cluster) = self.newest().cluster() else {
            return Err(ApiError::NotServing { state: "it has not joined a cluster yet".to_owned() });
        };
        if cluster.id != token.cluster {
            return Err(ApiError::WrongCluster {
                asked: token.cluster.to_string(),
                actual: cluster.id.to_string(),
            });
        }
        let (asked, actual) = (u64::from(token.restore_epoch), u64::from(cluster.restore_epoch));
        match asked.cmp(&actual) {
            Ordering::Equal => Ok(()),
            Ordering::Less => Err(ApiError::TokenBeforeRestore { asked, actual }),
            Ordering::Greater => Err(ApiError::NotServing {
                state: format!("a restore superseded it (restore epoch {actual}, now {asked})"),
            }),
        }
    }
}

fn went_back_error(requested: u64, newest: u64) -> ApiError {
    let message = format!(
        "the token has revision {requested}, but the newest is {newest}; if the nodes' disks were rolled back, \
         stop all nodes and run `berth recover` on one of them"
    );
    ApiError::with_reason(Code::FailedPrecondition, ErrorReason::DirectoryWentBack, message)
}
