//! Client of the emulator's control API.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use berth_commands::failure::{EXIT_NOT_FOUND, EXIT_UNAVAILABLE, Failure};
use clap::Args;
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::TcpStream;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Fits a page of the message log, even if JSON escapes every byte.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// Connection to the emulator's control API.
#[derive(Debug, Args)]
pub(crate) struct ControlApiArgs {
    /// Plain HTTP address of the emulator
    #[arg(
        long,
        env = "BERTH_EMULATOR_CONTROL",
        value_name = "ADDR",
        default_value = "127.0.0.1:8080",
        global = true
    )]
    control: SocketAddr,
    /// File containing the control API token
    #[arg(long, env = "BERTH_EMULATOR_TOKEN_FILE", value_name = "FILE", global = true)]
    token_file: Option<PathBuf>,
}

impl ControlApiArgs {
    /// Runs a command and returns its result.
    pub(super) async fn call(&self, command: &Value) -> Result<Value, Failure> {
        // clap also fills this flag from the variable of the global `--token-file`. That token is only for the cluster.
        let cluster_token = std::env::var_os("BERTH_TOKEN_FILE").map(PathBuf::from);
        let token = match self.token_file.as_ref().filter(|file| Some(*file) != cluster_token.as_ref()) {
            Some(file) => Some(berth_commands::text::read_secret(file)?.expose().to_owned()),
            None => None,
        };
        let unavailable = |problem: String| Failure {
            code: EXIT_UNAVAILABLE,
            message: format!("cannot reach the emulator at {}: {problem}", self.control),
        };
        let sent = tokio::time::timeout(
            RESPONSE_TIMEOUT,
            send(self.control, command, token.as_deref().map(str::trim)),
        );
        let sent = sent
            .await
            .map_err(|_| unavailable(format!("no response within {} s", RESPONSE_TIMEOUT.as_secs())))?;
        let (status, body) = sent.map_err(|error| unavailable(error.to_string()))?;
        if status != http::StatusCode::OK {
            let error = serde_json::from_slice::<Value>(&body).unwrap_or_default();
            let message = match error["message"].as_str() {
                Some(message) => message.to_owned(),
                None => String::from_utf8_lossy(&body).trim().to_owned(),
            };
            let unknown = status == http::StatusCode::NOT_FOUND && is_unknown_name(&error);
            let code = if unknown { EXIT_NOT_FOUND } else { berth_commands::failure::EXIT_REFUSED };
            return Err(Failure { code, message });
        }
        let mut response: Value = serde_json::from_slice(&body)
            .map_err(|e| Failure::refused(format!("the emulator returned invalid JSON: {e}")))?;
        Ok(response.get_mut("result").map(Value::take).unwrap_or_default())
    }
}

/// Returns true if a 404 response is about a name in the command, and not about the control API itself.
fn is_unknown_name(error: &Value) -> bool {
    match error["missing"].as_str() {
        Some(missing) => missing == "name",
        // An older emulator sends only text.
        None => error["message"].as_str().is_some_and(|text| !text.starts_with("The control API")),
    }
}

type BoxError = Box<dyn std::error::Error + Send + Sync>;

async fn send(
    address: SocketAddr,
    command: &Value,
    token: Option<&str>,
) -> Result<(http::StatusCode, bytes::Bytes), BoxError> {
    let stream = TcpStream::connect(address).await?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    let mut request = http::Request::post("/_emulator/commands")
        .header(http::header::HOST, address.to_string())
        .header(http::header::CONTENT_TYPE, "application/json");
    if let Some(token) = token {
        let mut value = http::HeaderValue::from_str(&format!("Bearer {token}"))?;
        value.set_sensitive(true);
        request = request.header(http::header::AUTHORIZATION, value);
    }
    let request = request.body(Full::new(bytes::Bytes::from(serde_json::to_vec(command)?)))?;
    let response = sender.send_request(request).await?;
    let status = response.status();
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await?.to_bytes();
    Ok((status, body))
}
