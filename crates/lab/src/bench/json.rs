//! Closed-loop lookups through the HTTP/JSON API. Each caller has its own HTTP/1.1 connection.

use std::time::{Duration, Instant};

use bytes::Bytes;
use hdrhistogram::Histogram;
use http::Request;
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

use super::load::{CHECK_EVERY, Round};
use super::prepare::device_id;

type Error = Box<dyn std::error::Error + Send + Sync>;

pub(super) struct JsonLoad {
    /// The endpoint of each caller.
    pub(super) callers: Vec<String>,
    pub(super) devices: u64,
    pub(super) empty_histogram: Histogram<u64>,
}

impl JsonLoad {
    pub(super) async fn round(&self, duration: Duration) -> Round {
        let end = Instant::now() + duration;
        let callers = self.callers.iter().map(|endpoint| {
            let (endpoint, devices) = (endpoint.clone(), self.devices);
            let mut round = Round::new(self.empty_histogram.clone());
            async move {
                if let Err(error) = run_caller(&endpoint, devices, end, &mut round).await {
                    round.record_error(error.to_string());
                }
                round
            }
        });
        Round::join(&self.empty_histogram, callers).await
    }
}

async fn run_caller(endpoint: &str, devices: u64, end: Instant, round: &mut Round) -> Result<(), Error> {
    let stream = TcpStream::connect(endpoint.trim_start_matches("http://")).await?;
    stream.set_nodelay(true)?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let calls = async {
        while let started = Instant::now()
            && started < end
        {
            let id = device_id(rand::random_range(0..devices));
            let request = Request::get(format!("/v1/lookup/{id}")).header("host", "localhost");
            sender.ready().await?;
            let body = sender.send_request(request.body(Empty::<Bytes>::new())?).await?;
            let (is_success, body) = (body.status().is_success(), body.collect().await?.to_bytes());
            round.record_success(started.elapsed());
            let has_hub =
                || serde_json::from_slice::<serde_json::Value>(&body).is_ok_and(|row| row["hub"].is_string());
            if !is_success || round.calls % CHECK_EVERY == 1 && !has_hub() {
                return Err(String::from_utf8_lossy(&body).into());
            }
        }
        Ok(())
    };
    tokio::select! {
        result = calls => result,
        result = connection => Err(result.map_or_else(Error::from, |()| "the node closed the connection".into())),
    }
}
