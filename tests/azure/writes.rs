//! Twin writes and messages to mappings that are in doubt.

mod leaving;
mod marks;
mod switches;
mod unread;

use std::time::Duration;

use berth_client::ApiError;
use berth_emulator::Clock as _;
use berth_proto::v1::follow_response::Next;
use berth_proto::v1::follow_service_client::FollowServiceClient;
use berth_proto::v1::{Doubt, FollowRequest, FollowResponse, OperationKind};

use crate::bed::AzureBed;

const ID: &str = "unit-000000";

fn request(kind: OperationKind) -> FollowRequest {
    FollowRequest { device_id: ID.to_owned(), kind: kind.into(), ..Default::default() }
}

/// Returns the step, or the problem of `DEVICE_UNVERIFIED`.
async fn follow(bed: &AzureBed, request: FollowRequest) -> Result<FollowResponse, String> {
    match FollowServiceClient::new(bed.node.channel()).follow(request).await {
        Ok(response) => Ok(response.into_inner()),
        Err(status) => match ApiError::from(&status) {
            ApiError::Unverified { problem, .. } => Err(problem),
            error => panic!("{error}"),
        },
    }
}

async fn hub_for(bed: &AzureBed, request: FollowRequest) -> Result<String, String> {
    match follow(bed, request).await?.next {
        Some(Next::Call(found)) => Ok(found.hub),
        next => panic!("{next:?}"),
    }
}

/// Asks for the hub of an operation without a kind, once the budgets are full and no refusal is cached.
async fn write_hub(bed: &AzureBed) -> Result<String, String> {
    bed.clock.advance(Duration::from_secs(61));
    hub_for(bed, request(OperationKind::Unspecified)).await
}

async fn doubt(bed: &AzureBed) -> Doubt {
    let response = bed.client.lookup(ID, None).await.unwrap();
    let Some(berth_proto::v1::lookup_response::Result::Found(found)) = response.result else {
        panic!("no hub")
    };
    found.doubt()
}

/// Returns the problem and the delay of a held operation, or `None` if it passes.
async fn refusal(bed: &AzureBed, device: &str, kind: OperationKind) -> Option<(String, Duration)> {
    let request = FollowRequest { device_id: device.to_owned(), ..request(kind) };
    let status = FollowServiceClient::new(bed.node.channel()).follow(request).await.err()?;
    match ApiError::from(&status) {
        ApiError::Unverified { problem, retry_after, is_held: true, .. } => Some((problem, retry_after)),
        error => panic!("{error}"),
    }
}

/// Sends a write that must be held, and returns the operator's view.
async fn status_after_refusal(bed: &AzureBed) -> String {
    write_hub(bed).await.unwrap_err();
    bed.berth("migrate status 1").await
}
