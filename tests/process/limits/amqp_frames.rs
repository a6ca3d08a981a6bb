//! Malformed and oversized AMQP input against a gateway process.

#[path = "../../../crates/amqp/src/tests/frames.rs"]
mod frames;

use std::fs::{self, File};
use std::process::Command;
use std::time::Duration;

use berth_amqp::{Address, Client, Message};
use berth_tests::azure::{self, Azure};
use berth_tests::process::{Cli, Cluster, Security, WAIT_TIMEOUT, eventually};
use futures_util::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::common::{binary, rounds};
use crate::security::secure_clients::{HUB, KillOnDrop, gateway_config, start};

struct Gateway {
    process: KillOnDrop,
    amqp: String,
    http: String,
    token: String,
}

impl Gateway {
    /// Starts a gateway that gives each link one credit.
    async fn start(cluster: &Cluster, azure: &Azure) -> Self {
        let [config, token, log] = ["gateway.toml", "token", "gateway.log"].map(|name| cluster.path(name));
        fs::write(&config, gateway_config(cluster, azure) + "\n[limits]\nmessages = 1\n").unwrap();
        fs::write(&token, "report-token").unwrap();
        let mut command = Command::new(binary());
        command.args(["gateway", "--config"]).arg(&config).arg("--token-file").arg(&token);
        let process = KillOnDrop(command.stderr(File::create(&log).unwrap()).spawn().unwrap());
        let started = eventually(|| async {
            fs::read_to_string(&log).ok().filter(|log| log.contains("the gateway serves"))
        });
        let started = started.await.unwrap_or_else(|| panic!("{:?}", fs::read_to_string(&log)));
        let field = |name| {
            started.split_once(&format!("\"{name}\":\"")).unwrap().1.split('"').next().unwrap().to_owned()
        };
        let token = Cli::new(binary()).ok(&format!("gateway token --config {}", config.display()));
        Self { process, amqp: field("amqp"), http: field("apps"), token: token.trim().to_owned() }
    }

    fn peak_mib(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.process.0.id())).unwrap();
        status.split_once("VmHWM:").unwrap().1.split_whitespace().next().unwrap().parse::<u64>().unwrap()
            / 1024
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(&self.amqp).await.unwrap()
    }

    async fn websocket(&self) -> TcpStream {
        let mut stream = TcpStream::connect(&self.http).await.unwrap();
        let request = "GET /$iothub/websocket HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\n\
                       Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Protocol: AMQPWSB10\r\n\
                       Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 101");
        stream
    }
}

/// Starts a binary WebSocket frame that claims `length` bytes and has a zero mask.
fn websocket_header(length: usize) -> Vec<u8> {
    [&[0x82, 0xff][..], &(length as u64).to_be_bytes(), &[0; 4]].concat()
}

/// Sends `input` and returns the output after the gateway has closed the connection.
async fn output_until_closed(mut stream: TcpStream, input: &[u8]) -> String {
    let ((mut reader, mut writer), mut output) = (stream.split(), Vec::new());
    let exchange = async { tokio::join!(writer.write_all(input), reader.read_to_end(&mut output)) };
    assert!(timeout(WAIT_TIMEOUT, exchange).await.is_ok(), "the connection stayed open");
    String::from_utf8_lossy(&output).into_owned()
}

/// Requests large responses without reading them, until the gateway stops reading too.
async fn flood(stream: &mut TcpStream, token: &str) {
    let attach = frames::attach_sender(3, &format!("amqps://{}/$cbs", "a".repeat(60_000)));
    let request = [attach, frames::frame(0, &frames::composite(0x16, &[&frames::uint(3)]))].concat();
    stream.write_all(&frames::login(token)).await.unwrap();
    for _ in 0..2000 {
        let Ok(written) = timeout(Duration::from_millis(500), stream.write_all(&request)).await else {
            return;
        };
        written.unwrap();
    }
    panic!("the gateway buffered 120 MB of responses");
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_ends_only_its_own_connection() {
    let (cluster, azure) = (start(1, Security::Tls).await, Azure::start(&[HUB.to_owned()], 2).await);
    let device = azure::device(1);
    cluster.cli_as(0, "node").ok(&format!("device assign {device} --hub {HUB}"));
    let gateway = &Gateway::start(&cluster, &azure).await;
    let bystander = Client::connect(gateway.connect().await, "localhost", &gateway.token).await.unwrap();
    let send = || bystander.send(Message::new("hello").with_to(&Address::device(&device)), WAIT_TIMEOUT);
    send().await.unwrap();
    let before = gateway.peak_mib();

    let login = frames::login(&gateway.token);
    let mut cases = frames::violations(&gateway.token);
    // Messages beyond the credit are only throttled, so an invalid frame ends this connection.
    let beyond_credit = frames::send(1, "unknown", b"").repeat(20);
    cases.push(("too many unsettled messages", [login.clone(), beyond_credit, vec![0; 8]].concat()));
    let mut blocked = gateway.connect().await;
    flood(&mut blocked, &gateway.token).await;
    for _ in 0..rounds() {
        join_all(cases.iter().map(|(error, input)| async move {
            assert!(output_until_closed(gateway.connect().await, input).await.contains(error), "{error}");
        }))
        .await;
        let mut stream = gateway.websocket().await;
        stream.write_all(&[websocket_header(login.len()), login.clone()].concat()).await.unwrap();
        assert!(output_until_closed(stream, &websocket_header(1 << 30)).await.contains("status-code"));
    }

    send().await.unwrap();
    let after = gateway.peak_mib();
    println!("peak memory: {before} MiB before, {after} MiB after");
    assert!(after < before + 64);
}
