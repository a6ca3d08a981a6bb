//! Opens an import stream with the RPC that the node has.

use berth_proto::v1;
use berth_proto::v1::device_service_client::DeviceServiceClient;
use berth_proto::v1::import_request::Message;
use berth_proto::v1::import_service_client::ImportServiceClient;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Response, Status};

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
        start: &v1::ImportStart,
        queue: mpsc::Receiver<v1::ImportRequest>,
    ) -> Opened {
        if self.compares {
            // An older node refuses an unknown RPC only after the request has ended, so an empty dry run goes first.
            let message = Some(Message::Start(v1::ImportStart { validate_only: true, ..start.clone() }));
            let (sender, probe) = mpsc::channel(1);
            let _ = sender.try_send(v1::ImportRequest { message });
            drop(sender);
            match self.open_comparing(client, node, probe).await {
                Err(status) if status.code() == Code::Unimplemented => {}
                probed => {
                    probed?.into_inner().try_next().await?;
                    return self.open_comparing(client, node, queue).await;
                }
            }
        }
        // `Import` would take the revisions of the rows as conditions.
        let drops_revisions = self.compares && !self.skip_outdated;
        let requests = ReceiverStream::new(queue).map(move |mut request| {
            if drops_revisions && let Some(Message::Chunk(chunk)) = &mut request.message {
                chunk.rows.iter_mut().for_each(|row| row.precondition = None);
            }
            request
        });
        let mut service = DeviceServiceClient::new(node.channel()).max_encoding_message_size(CHUNK_BYTES_MAX);
        let opened = service.import(client.request_with_actor(requests)).await?;
        Ok(opened.map(|acks| acks.map_ok(|ack| (ack, None)).boxed()))
    }

    async fn open_comparing(
        &self,
        client: &Client,
        node: &Node,
        queue: mpsc::Receiver<v1::ImportRequest>,
    ) -> Opened {
        let skip_outdated = self.skip_outdated;
        let requests = ReceiverStream::new(queue).map(move |request| {
            let mut message = v1::ImportAndCompareRequest::default();
            message.request = Some(request);
            message.skip_outdated = skip_outdated;
            message
        });
        let mut service = ImportServiceClient::new(node.channel()).max_encoding_message_size(CHUNK_BYTES_MAX);
        let opened = service.import_and_compare(client.request_with_actor(requests)).await?;
        Ok(opened.map(|acks| acks.map_ok(|ack| (ack.response.unwrap_or_default(), ack.comparison)).boxed()))
    }
}
