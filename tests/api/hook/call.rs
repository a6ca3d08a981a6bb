//! A minimal HTTP client for the hook. Each request uses a new connection.

use std::net::SocketAddr;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::{SCOPE, SECRET};

#[derive(Debug, Clone)]
pub struct HookResponse {
    pub status: u16,
    /// Status line and headers, in lower case.
    pub head: String,
    pub text: String,
    pub body: Value,
}

impl HookResponse {
    pub fn hub(&self) -> Option<&str> {
        self.body["iotHubHostName"].as_str()
    }

    pub fn reason(&self) -> &str {
        self.body["error"]["reason"].as_str().unwrap_or_default()
    }
}

/// Returns the query string of a valid webhook URL.
pub fn query() -> String {
    format!("scope={SCOPE}&code={SECRET}")
}

pub fn body(id: &str, hubs: &[&str]) -> Value {
    json!({
        "individualEnrollment": {
            "registrationId": id,
            "attestation": { "type": "symmetricKey" },
            "allocationPolicy": "custom",
            "customAllocationDefinition": {
                "webhookUrl": "https://berth.example/hooks/dps/allocate?****", "apiVersion": "2021-10-01",
            },
            "provisioningStatus": "enabled",
        },
        "deviceRuntimeContext": { "registrationId": id, "symmetricKey": {} },
        "linkedHubs": hubs,
    })
}

pub async fn allocate(address: SocketAddr, id: &str, hubs: &[&str]) -> HookResponse {
    post(address, &query(), body(id, hubs).to_string().as_bytes()).await
}

pub async fn post(address: SocketAddr, query: &str, body: &[u8]) -> HookResponse {
    try_post(address, query, body).await.unwrap()
}

pub async fn try_post(address: SocketAddr, query: &str, body: &[u8]) -> std::io::Result<HookResponse> {
    let head = format!(
        "POST /hooks/dps/allocate?{query} HTTP/1.1\r\nhost: berth.example\r\nconnection: close\r\n\
         content-type: application/json; charset=utf-8\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    send(address, head.as_bytes(), body).await
}

pub async fn send(address: SocketAddr, head: &[u8], body: &[u8]) -> std::io::Result<HookResponse> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(head).await?;
    // The server may reject the request and close the connection before it reads the body.
    let _ = stream.write_all(body).await;
    let mut response = Vec::new();
    let result = stream.read_to_end(&mut response).await;
    let response = String::from_utf8_lossy(&response).into_owned();
    let Some((head, text)) = response.split_once("\r\n\r\n") else {
        return Err(result.err().unwrap_or_else(|| std::io::ErrorKind::UnexpectedEof.into()));
    };
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).unwrap_or_default();
    let body = serde_json::from_str(text).unwrap_or_default();
    Ok(HookResponse { status, head: head.to_ascii_lowercase(), text: text.to_owned(), body })
}

/// Scrapes one metric by name and labels. Returns 0 if it is absent.
pub async fn metric(address: SocketAddr, name: &str) -> u64 {
    let request = "GET /metrics HTTP/1.1\r\nhost: berth\r\nconnection: close\r\n\r\n";
    let text = send(address, request.as_bytes(), b"").await.unwrap().text;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.map_or(0, |value| value.trim().parse().unwrap())
}
