//! An HTTP client for the emulator, the agent and `berth gateway`. It never retries.

use std::time::Duration;

use http_body_util::BodyExt;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use serde_json::Value;

const CONTINUATION: &str = "x-ms-continuation";

#[derive(Clone)]
pub struct Service {
    client: Client<HttpConnector, String>,
    address: String,
    authorization: String,
}

impl Service {
    pub fn new(address: &str, authorization: &str) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        // The servers close idle connections, which must not race with a request.
        let client =
            Client::builder(TokioExecutor::new()).pool_idle_timeout(Duration::from_secs(3)).build(connector);
        Self { client, address: address.to_owned(), authorization: authorization.to_owned() }
    }

    fn request(&self, method: &str, host: &str, path: &str) -> http::request::Builder {
        http::Request::builder()
            .method(method)
            .uri(format!("http://{}/{path}", self.address))
            .header("host", host)
            .header("authorization", &self.authorization)
            .header("content-type", "application/json")
    }

    /// Returns one page of a listing of DPS, and the token of the next. Returns `None` if DPS throttles the call.
    pub async fn query(
        &self,
        host: &str,
        path: &str,
        continuation: Option<&str>,
    ) -> Option<(Value, Option<String>)> {
        let mut request = self.request("POST", host, path);
        if let Some(token) = continuation {
            request = request.header(CONTINUATION, token);
        }
        let response =
            self.client.request(request.body(r#"{"query":"SELECT *"}"#.to_owned()).unwrap()).await.unwrap();
        if response.status() == 429 {
            return None;
        }
        assert_eq!(response.status(), 200);
        let next = response.headers().get(CONTINUATION).map(|token| token.to_str().unwrap().to_owned());
        Some((serde_json::from_slice(&response.collect().await.unwrap().to_bytes()).unwrap(), next))
    }

    /// Returns the status and the body. The status is 0 if no response arrives.
    pub async fn send(&self, method: &str, host: &str, path: &str, body: &str) -> (u16, Value) {
        let request = self.request(method, host, path);
        let Ok(response) = self.client.request(request.body(body.to_owned()).unwrap()).await else {
            return (0, Value::Null);
        };
        let status = response.status().as_u16();
        let body = response.collect().await.unwrap().to_bytes();
        (status, serde_json::from_slice(&body).unwrap_or_default())
    }
}
