//! A stream of changes that continues on another node after a failure.

use std::sync::Arc;
use std::time::Duration;

use berth_core::Backoff;
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::watch_request::Start;
use berth_proto::v1::watch_service_client::WatchServiceClient;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Status, Streaming};

use crate::error::{AttemptError, Error, RetryClass};
use crate::transport::call::{CallKind, Client};
use crate::transport::node::Node;
use crate::transport::request::{Request, stream_request};

/// A node sends a message at least every five seconds.
const SILENCE_MAX: Duration = Duration::from_secs(8);

impl Client {
    /// Streams changes in revision order, on a connection of its own. The start position is fixed when this call returns.
    /// Protobuf cannot tell an empty field from an absent one, so a request whose filters are all empty matches every device.
    ///
    /// ```no_run
    /// # async fn example(client: berth_client::Client) -> Result<(), berth_client::Error> {
    /// let mut watch = client.watch(berth_client::v1::WatchRequest::default()).await?;
    /// while let Some(message) = watch.next().await? {
    ///     for event in message.devices {
    ///         let hub = event.after.map(|state| state.hub);
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn watch(&self, request: v1::WatchRequest) -> BoxFuture<'_, Result<Watch, Error>> {
        Box::pin(async move {
            let mut watch =
                Watch { client: self.clone(), request, stream: None, first: None, is_complete: false };
            watch.first = Some(watch.receive(true).await?);
            Ok(watch)
        })
    }
}

/// A stream of changes. See [`Client::watch`].
#[derive(Debug)]
pub struct Watch {
    client: Client,
    /// Its `start` follows the messages.
    request: v1::WatchRequest,
    stream: Option<Connection>,
    first: Option<v1::WatchResponse>,
    is_complete: bool,
}

#[derive(Debug)]
struct Connection {
    responses: Streaming<v1::WatchResponse>,
    node: Arc<Node>,
    /// The end of the current wait. It outlives a cancelled call of [`Watch::next`].
    silent_at: Option<Instant>,
}

impl Watch {
    /// Returns the next message, or `None` at the end of a stream with `stop_at_head`. Cancel-safe.
    ///
    /// After a failure, the stream resumes from its last token. It never skips a change, but it repeats the events
    /// that followed that token. If [`Error::is_unavailable`] is true, call this again to keep trying. After
    /// `HISTORY_TRIMMED` or `TOKEN_BEFORE_RESTORE`, start a new watch with `initial`.
    pub async fn next(&mut self) -> Result<Option<v1::WatchResponse>, Error> {
        self.start_next().await
    }

    #[inline(never)]
    fn start_next(&mut self) -> BoxFuture<'_, Result<Option<v1::WatchResponse>, Error>> {
        Box::pin(async move {
            match self.first.take() {
                None if !self.is_complete => self.receive(false).await.map(Some),
                first => Ok(first),
            }
        })
    }

    /// Reconnects for up to the client's deadline. Only the first connection's opening message is returned.
    async fn receive(&mut self, is_first: bool) -> Result<v1::WatchResponse, Error> {
        let options = self.client.options();
        let (mut backoff, mut failed_at) = (Backoff::new(options.backoff_first, options.backoff_max), None);
        loop {
            let Connection { responses, node, silent_at } = match &mut self.stream {
                Some(connection) => connection,
                none => {
                    let (responses, node) =
                        self.client.send(CallKind::Read, open(self.request.clone())).await?;
                    none.insert(Connection { responses: responses.downcast()?, node, silent_at: None })
                }
            };
            let until = *silent_at.get_or_insert_with(|| Instant::now() + SILENCE_MAX);
            let received = timeout_at(until, responses.message()).await.unwrap_or(Ok(None));
            *silent_at = None;
            let ended = || Status::unavailable("the watch stream ended or went silent");
            let error = match received.and_then(|message| message.ok_or_else(ended)) {
                Ok(message) => match self.client.observe_message(Some(&position_of(&message)), node) {
                    Ok(()) if message.history.is_some() && !is_first => continue,
                    Ok(()) => return Ok(self.advance(message)),
                    Err(rejection) => rejection,
                },
                Err(status) => {
                    let attempt = AttemptError::from_status(&status, &node.address);
                    // A new stream presents a renewed credential, and reads a new snapshot.
                    let is_final = attempt.retry == RetryClass::Final
                        && attempt.code != Code::Unauthenticated
                        && !matches!(attempt.reason, ApiError::SnapshotExpired { .. });
                    if is_final {
                        self.stream = None;
                        return Err(attempt.into_error());
                    }
                    if attempt.unreachable || attempt.explains_outage() {
                        node.back_off();
                    }
                    attempt.into_error()
                }
            };
            self.stream = None;
            if failed_at.get_or_insert_with(Instant::now).elapsed() > self.client.deadline() {
                return Err(error);
            }
            tracing::info!(%error, "reconnecting a watch");
            sleep(backoff.next_jittered(berth_host::random(), None)).await;
        }
    }

    fn advance(&mut self, message: v1::WatchResponse) -> v1::WatchResponse {
        match message.header.as_ref().filter(|header| !header.token.is_empty()) {
            Some(header) => self.request.start = Some(Start::AfterToken(header.token.clone())),
            None if message.initial_token.is_empty() => {}
            None => self.request.start = Some(Start::Initial(message.initial_token.clone())),
        }
        self.is_complete = message.complete;
        message
    }
}

/// Returns a header with the message's read token. The initial devices have theirs outside the header.
fn position_of(message: &v1::WatchResponse) -> v1::ResponseHeader {
    let mut header = message.header.clone().unwrap_or_default();
    if header.token.is_empty() {
        header.token.clone_from(&message.initial_token);
    }
    header
}

fn open(request: v1::WatchRequest) -> Request {
    let mut open = Request::stream("WatchRequest", move |channel, metadata| {
        let request = stream_request(metadata, request.clone());
        async move { WatchServiceClient::new(channel).watch(request).await }
    });
    open.may_stall = true;
    open
}
