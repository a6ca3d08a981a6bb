//! HTTP settings. They are explicit because tonic leaves several limits unbounded by default.

use std::time::Duration;

use hyper::server::conn::{http1, http2};
use hyper_util::rt::TokioTimer;

use crate::executor::TaskExecutor;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Http2Settings {
    /// Maximum concurrent calls per connection.
    pub streams_max: u32,
    /// Maximum unread request bytes per call.
    pub stream_window: u32,
    /// Maximum unread request bytes per connection. With the connection limit, this bounds their total
    /// memory.
    pub connection_window: u32,
}

/// The connection closes after this many stream resets for protocol errors.
const RESETS_LOCAL_MAX: usize = 1_024;
/// Maximum size of a request's headers.
const HEADER_BYTES_MAX: u32 = 16 * 1_024;
/// Unsent bytes at which a stream pauses, even if the client's window has room.
const SEND_BUFFER_BYTES: usize = 64 * 1_024;
/// Idle time before a ping.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time between HTTP/1 requests. It exceeds the usual idle timeouts of proxies, which must close first.
const HTTP1_IDLE_TIMEOUT: Duration = Duration::from_secs(620);

pub(super) fn http1() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HTTP1_IDLE_TIMEOUT)
        .max_buf_size(HEADER_BYTES_MAX as usize)
        // Otherwise hyper copies a response, and the copy would not count against the buffer budget.
        .writev(true);
    builder
}

impl Http2Settings {
    /// For clients: many connections with small requests and occasional batches or import chunks.
    pub const CLIENTS: Self =
        Self { streams_max: 256, stream_window: 1_024 * 1_024, connection_window: 2 * 1_024 * 1_024 };
    /// For peers: few connections, which carry entries of up to 3 MiB, snapshots and forwarded calls.
    pub const PEERS: Self =
        Self { streams_max: 1_024, stream_window: 4 * 1_024 * 1_024, connection_window: 16 * 1_024 * 1_024 };

    pub fn hyper(self) -> http2::Builder<TaskExecutor> {
        let executor = if self == Self::PEERS { TaskExecutor::Streams } else { TaskExecutor::Plain };
        let mut builder = http2::Builder::new(executor);
        builder
            .timer(TokioTimer::new())
            .adaptive_window(false)
            .max_concurrent_streams(self.streams_max)
            .initial_stream_window_size(self.stream_window)
            .initial_connection_window_size(self.connection_window)
            // Limits rapid-reset attacks. After a node stalls, a legitimate client may have cancelled all its
            // calls, and that must not close the connection.
            .max_pending_accept_reset_streams(self.streams_max as usize)
            .max_local_error_reset_streams(RESETS_LOCAL_MAX)
            .max_header_list_size(HEADER_BYTES_MAX)
            .max_send_buf_size(SEND_BUFFER_BYTES)
            .keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            // gRPC responses need no date.
            .auto_date_header(false);
        builder
    }
}
