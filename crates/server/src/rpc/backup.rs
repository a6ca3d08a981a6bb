//! Streams a backup file to a client.

use std::io::{self, Write};
use std::time::Duration;

use berth_backup::file::{BackupError, Written};
use berth_backup::keys::Recipients;
use berth_consensus::directory::data_loss;
use berth_edge::audit;
use berth_proto::convert::Consistency;
use berth_proto::error::ApiError;
use berth_proto::v1::{BackupRequest, BackupResponse, BackupSummary};
use bytes::Bytes;
use futures_util::FutureExt;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::backup::source::{BackupSource, PendingBackup};

const MESSAGE_BYTES_MAX: usize = 128 << 10;
const MESSAGES_AHEAD_MAX: usize = 8;
/// Empty messages keep the stream from timing out during a slow checkpoint.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// A client that stops reading loses the node's backup slot after this time.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

pub type BackupStream = ReceiverStream<Result<BackupResponse, Status>>;
type Sender = mpsc::Sender<Result<BackupResponse, Status>>;

pub(super) async fn start(source: BackupSource, request: BackupRequest) -> Result<BackupStream, ApiError> {
    let recipients = Recipients::parse(&request.recipients)
        .map_err(|error| ApiError::invalid("recipients", error.to_string()))?;
    let reservation = source.reserve(Consistency::from_message(request.consistency.as_ref())?).await?;
    let (sender, receiver) = mpsc::channel(MESSAGES_AHEAD_MAX);
    audit::note_object("directory", serde_json::json!({ "encrypted": !request.recipients.is_empty() }));
    tokio::spawn(
        audit::inherit(async move {
            let pending = tokio::select! {
                pending = source.prepare(reservation) => pending,
                () = keep_alive(&sender) => return,
            };
            let last = match pending {
                Ok(pending) => send_file(pending, recipients, sender.clone()).await,
                Err(error) => Err(error),
            };
            // This fails only if the client is gone.
            let _ = sender.send_timeout(last.map_err(Status::from), SEND_TIMEOUT).await;
        })
        .boxed(),
    );
    Ok(ReceiverStream::new(receiver))
}

/// Returns when the client disconnects.
async fn keep_alive(sender: &Sender) {
    while tokio::time::timeout(KEEP_ALIVE_INTERVAL, sender.closed()).await.is_err() {
        let _ = sender.try_send(Ok(BackupResponse::default()));
    }
}

/// Sends the file's bytes and returns the last message.
async fn send_file(
    pending: PendingBackup,
    recipients: Recipients,
    sender: Sender,
) -> Result<BackupResponse, ApiError> {
    audit::note_revision(pending.header().revision);
    let (out, omitted_entries) = (MessageWriter(sender.clone()), pending.omitted_entries);
    let on_progress = move |read_bytes, total_bytes| {
        // The next report replaces one that does not fit.
        let _ = sender.try_send(Ok(BackupResponse { read_bytes, total_bytes, ..Default::default() }));
    };
    #[expect(clippy::disallowed_methods, reason = "a backup waits for tasks, so it needs a real thread")]
    let written = tokio::task::spawn_blocking(move || pending.write(&recipients, out, on_progress)).await;
    let written = written.unwrap_or_else(|error| Err(io::Error::from(error).into()));
    let Written { header, bytes, sha256 } = written.map_err(|error| match &error {
        BackupError::Checkpoint(_) => data_loss(&error),
        BackupError::Disk(disk) if disk.is_damage() => data_loss(&error),
        _ => ApiError::NotServing { state: format!("its backup failed ({error})") },
    })?;
    tracing::info!(revision = header.revision, bytes, "sent a backup");
    let summary = BackupSummary {
        cluster_id: header.cluster_id,
        revision: header.revision,
        devices: header.devices,
        size_bytes: bytes,
        sha256,
        omitted_entries,
    };
    Ok(BackupResponse { summary: Some(summary), ..Default::default() })
}

struct MessageWriter(Sender);

impl Write for MessageWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(MESSAGE_BYTES_MAX);
        let message = BackupResponse { data: Bytes::copy_from_slice(&bytes[..count]), ..Default::default() };
        let sent = Handle::current().block_on(self.0.send_timeout(Ok(message), SEND_TIMEOUT));
        sent.map(|()| count).map_err(|_| io::Error::other("the client stopped reading"))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
