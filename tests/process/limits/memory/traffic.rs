//! Builds the inputs of `routes.txt`, and sends them without reading more than a status.

use std::net::SocketAddr;
use std::time::Duration;

use berth_proto::v1;
use berth_tests::azure::device;
use bytes::Bytes;
use http_body_util::Full;
use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tonic::transport::Endpoint;
use tower::ServiceExt;

use super::routers::RPCS;
use crate::limits::{field, framed};

const WAIT_MAX: Duration = Duration::from_secs(120);

pub struct Target {
    pub address: SocketAddr,
    pub headers: String,
}

/// Keeps its connection open.
#[derive(Default)]
pub struct Reply {
    /// An HTTP status or a gRPC error. It is empty if no response was read.
    pub status: String,
    socket: Option<TcpStream>,
    _body: Option<Body>,
}

impl Reply {
    /// Reads an HTTP response up to the end of its first JSON object.
    pub async fn read(&mut self) -> String {
        let mut data = Vec::new();
        BufReader::new(self.socket.as_mut().unwrap()).read_until(b'}', &mut data).await.unwrap();
        String::from_utf8(data).unwrap()
    }
}

pub fn ids() -> Vec<String> {
    let padding = "d".repeat(123);
    (0..10_000).map(|no| format!("{padding}{no:05}")).collect()
}

pub fn http_request(to: &Target, method: &str, path: &str, input: &str) -> Bytes {
    let is_gateway = !to.headers.is_empty();
    let size = if is_gateway && path != "/devices" { 260_000 } else { 4_000_000 };
    let is_form = path.starts_with("/console");
    let body = match input {
        "empty" | "valid" => String::new(),
        "ids" => format!(r#"{{"device_ids":["{}"]}}"#, ids().join(r#"",""#)),
        "stalled" => "x".repeat(size),
        "dense" if is_form => "a=&".repeat(size / 3),
        "dense" if is_gateway => {
            format!(r#"[{{"id":"{}","tags":[{}0]}}]"#, device(3), r#"{"":0},"#.repeat(size / 7))
        }
        "dense" => format!(r#"{{"device_ids":[{}"d"]}}"#, r#""d","#.repeat(size / 4)),
        _ => panic!("unknown input {input}"),
    };
    // The rows that delete a device must not remove the one that other rows read.
    let id = device(u64::from(method != "GET"));
    let path = path
        .replace("{device_id}", &id)
        .replace("{id}", &id)
        .replace("{number}", "1")
        .replace(['{', '}'], "");
    let version = if is_gateway { "?api-version=2021-04-12" } else { "" };
    let media = if is_form { "x-www-form-urlencoded" } else { "json" };
    let (headers, length) = (&to.headers, body.len() + usize::from(input == "stalled"));
    format!(
        "{method} {path}{version} HTTP/1.1\r\nHost: localhost\r\n{headers}\
         Content-Type: application/{media}\r\nContent-Length: {length}\r\n\r\n{body}"
    )
    .into()
}

pub fn rpc_messages(path: &str, input: &str) -> Vec<Bytes> {
    let messages = match input {
        "empty" | "valid" => vec![Vec::new()],
        "ids" if path.ends_with("/Watch") => {
            vec![v1::WatchRequest { device_ids: ids(), ..Default::default() }.encode_to_vec()]
        }
        "ids" => vec![v1::BatchLookupRequest { device_ids: ids(), ..Default::default() }.encode_to_vec()],
        "filter" => {
            let filter = v1::DeviceFilter { statuses: vec![1; 500_000], ..Default::default() };
            vec![v1::WatchRequest { filter: Some(filter), ..Default::default() }.encode_to_vec()]
        }
        "dense" => {
            let fields = &RPCS.iter().find(|(known, _)| known == path).unwrap().1.field;
            let text = vec![b'x'; 500_000];
            let filled = fields.iter().filter_map(|entry| {
                let number = entry.number().unsigned_abs();
                match (entry.label(), entry.r#type()) {
                    (Label::Repeated, _) => Some(field(number, &[]).repeat(1_000_000)),
                    (_, Type::String | Type::Bytes) => Some(field(number, &text)),
                    (_, Type::Message) => Some(field(number, &field(1, &text))),
                    _ => None,
                }
            });
            filled.collect()
        }
        _ => panic!("unknown input {input}"),
    };
    messages.iter().map(|message| framed(message)).collect()
}

pub async fn send_http(to: &Target, from: [u8; 4], request: &[u8], awaits_status: bool) -> Reply {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4_096).unwrap();
    socket.bind((from, 0).into()).unwrap();
    let (mut socket, mut line) = (socket.connect(to.address).await.unwrap(), [b' '; 12]);
    // A server may close the connection to enforce a limit.
    let _ = timeout(WAIT_MAX, socket.write_all(request)).await.unwrap();
    if awaits_status {
        let _ = timeout(WAIT_MAX, socket.read_exact(&mut line)).await.unwrap();
    }
    Reply { status: String::from_utf8_lossy(&line[9..]).trim().to_owned(), socket: Some(socket), _body: None }
}

pub async fn send_rpc(to: &Target, from: [u8; 4], path: &str, message: &Bytes) -> Reply {
    let endpoint = Endpoint::from_shared(format!("http://{}", to.address)).unwrap();
    let channel = endpoint.local_address(Some(from.into())).initial_stream_window_size(1_024).connect_lazy();
    let request = http::Request::post(path).header("content-type", "application/grpc");
    let call = channel.oneshot(request.body(Body::new(Full::new(message.clone()))).unwrap());
    let Ok(response) = timeout(WAIT_MAX, call).await.unwrap() else { return Reply::default() };
    let status = Status::from_header_map(response.headers()).map(|status| format!("{:?}", status.code()));
    Reply {
        status: status.unwrap_or_else(|| "200".to_owned()),
        socket: None,
        _body: Some(response.into_body()),
    }
}
