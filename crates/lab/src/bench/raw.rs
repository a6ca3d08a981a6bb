//! gRPC calls with pre-encoded messages, which keep the load generator's CPU use low.

use std::time::Duration;

use berth_client::{Channel, Credentials};
use berth_commands::failure::Failure;
use berth_proto::RawCodec;
use bytes::Bytes;
use http::uri::PathAndQuery;
use tonic::{Request, Status};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Far larger than the response to a batch of 10,000 devices.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// Opens plain connections without credentials.
pub async fn connect<A: AsRef<str>>(endpoints: &[A], connections: usize) -> Result<Vec<Channel>, Failure> {
    connect_with(endpoints, connections, &Credentials::default()).await
}

/// Opens `connections` connections, spread evenly over the endpoints.
pub async fn connect_with<A: AsRef<str>>(
    endpoints: &[A],
    connections: usize,
    credentials: &Credentials,
) -> Result<Vec<Channel>, Failure> {
    let mut channels = Vec::with_capacity(connections);
    for address in endpoints.iter().cycle().take(connections) {
        channels.push(Channel::connect(address.as_ref().trim(), credentials.clone(), CONNECT_TIMEOUT).await?);
    }
    Ok(channels)
}

/// Makes a unary call.
pub async fn call(channel: &Channel, path: &PathAndQuery, message: Bytes) -> Result<Bytes, Status> {
    let mut grpc = tonic::client::Grpc::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    grpc.ready().await.map_err(|error| Status::unavailable(root_cause(&error)))?;
    grpc.unary(Request::new(message), path.clone(), RawCodec).await.map(tonic::Response::into_inner)
}

fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}
