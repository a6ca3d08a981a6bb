//! Downloads a backup.

use std::sync::Arc;

use berth_proto::v1;
use berth_proto::v1::cluster_service_client::ClusterServiceClient;
use tonic::Streaming;

use crate::error::{AttemptError, Error};
use crate::transport::call::{CallKind, Client};
use crate::transport::node::Node;
use crate::transport::request::{Request, stream_request};

impl Client {
    /// Streams a backup file from any one node.
    pub async fn backup(&self, request: v1::BackupRequest) -> Result<BackupStream, Error> {
        let (responses, node) = self.send(CallKind::Read, backup_request(request).without_hedge()).await?;
        Ok(BackupStream { node, responses: responses.downcast()? })
    }
}

fn backup_request(request: v1::BackupRequest) -> Request {
    Request::stream("BackupRequest", move |channel, metadata| {
        let request = stream_request(metadata, request.clone());
        async move { ClusterServiceClient::new(channel).backup(request).await }
    })
}

/// The parts of a backup file.
#[derive(Debug)]
pub struct BackupStream {
    node: Arc<Node>,
    responses: Streaming<v1::BackupResponse>,
}

impl BackupStream {
    /// Returns the next part. Stop after the part that has a `summary`.
    ///
    /// Fails with [`Error::Refused`] if the stream breaks, and with [`Error::Protocol`] if it has ended.
    pub async fn next_part(&mut self) -> Result<v1::BackupResponse, Error> {
        let part = self.responses.message().await;
        part.map_err(|status| AttemptError::from_status(&status, &self.node.address).into_error())?
            .ok_or_else(|| Error::Protocol {
                problem: format!("the backup from {} ended before it was complete", self.node.address),
            })
    }
}
