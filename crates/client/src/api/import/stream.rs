//! Opens an import stream with or without comparisons.

use berth_proto::v1;
use berth_proto::v1::device_service_client::DeviceServiceClient;
use berth_proto::v1::import_service_client::ImportServiceClient;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};

use super::ImportState;
use crate::transport::call::Client;
use crate::transport::node::Node;

const CHUNK_BYTES_MAX: usize = 4 << 20;

pub(super) type Ack = (v1::ImportResponse, Option<v1::ImportComparison>);
type Opened = Result<Response<BoxStream<'static, Result<Ack, Status>>>, Status>;

impl ImportState {
    pub(super) async fn open(
        &self,
        client: &Client,
        node: &Node,
        queue: mpsc::Receiver<v1::ImportRequest>,
    ) -> Opened {
        let requests = ReceiverStream::new(queue);
        let Some(options) = self.comparison.clone() else {
            let mut service =
                DeviceServiceClient::new(node.channel()).max_encoding_message_size(CHUNK_BYTES_MAX);
            let opened = service.import(client.request_with_actor(requests)).await?;
            return Ok(opened.map(|acks| acks.map_ok(|ack| (ack, None)).boxed()));
        };
        let requests = requests
            .map(move |request| v1::ImportAndCompareRequest { request: Some(request), ..options.clone() });
        let mut service = ImportServiceClient::new(node.channel()).max_encoding_message_size(CHUNK_BYTES_MAX);
        let opened = service.import_and_compare(client.request_with_actor(requests)).await?;
        Ok(opened.map(|acks| acks.map_ok(|ack| (ack.response.unwrap_or_default(), ack.comparison)).boxed()))
    }
}
