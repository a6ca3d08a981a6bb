//! Closed-loop lookups through the HTTP/JSON API. Each caller has its own HTTP/1.1 connection.

use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;

use super::load::CHECK_EVERY;
use super::prepare::device_id;
use super::round::{Meter, Round};

type Error = Box<dyn std::error::Error + Send + Sync>;

/// Runs one caller for each of `endpoints`.
pub(super) async fn round(endpoints: &[&str], devices: u64, duration: Duration) -> Round {
    Round::run(endpoints.len(), &|index, mut meter| {
        let endpoint = endpoints[index].to_owned();
        Box::pin(async move {
            if let Err(error) = run_caller(&endpoint, devices, duration, &mut meter).await {
                meter.record(Err(error.to_string()));
            }
            meter
        })
    })
    .await
}

async fn run_caller(
    endpoint: &str,
    devices: u64,
    duration: Duration,
    meter: &mut Meter,
) -> Result<(), Error> {
    let stream = berth_io::connect::connect_once(endpoint.trim_start_matches("http://")).await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let calls = async {
        meter.start();
        while meter.elapsed() < duration {
            let id = device_id(rand::random_range(0..devices));
            let request = Request::get(format!("/v1/lookup/{id}")).header("host", "localhost");
            sender.ready().await?;
            let body = sender.send_request(request.body(Empty::<Bytes>::new())?).await?;
            let (is_success, body) = (body.status().is_success(), body.collect().await?.to_bytes());
            meter.record(Ok(()));
            let has_hub =
                || serde_json::from_slice::<serde_json::Value>(&body).is_ok_and(|row| row["hub"].is_string());
            if !is_success || meter.round.calls % CHECK_EVERY == 1 && !has_hub() {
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
