//! A mock Azure that echoes the caller's signature in bodies, headers and IDs. The device ID selects the
//! response.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::scanner::FRAGMENT_LEN;

/// The faults that a device ID of the form `SERVICE-FAULT-HUB` can select.
pub const FAULTS: [&str; 17] = [
    "e401json",
    "e401html",
    "e403json",
    "e404text",
    "e409json",
    "e500json",
    "e500text",
    "e200html",
    "e200half",
    "e200name",
    "e200hub",
    "e200device",
    "e200status",
    "e200kind",
    "e200text",
    "eheader",
    "ecut",
];
/// A 429 response. Use it last, because Berth then backs off from the service.
pub const THROTTLED: &str = "e429json";

pub struct EchoAzure {
    address: SocketAddr,
    log: Arc<Mutex<RequestLog>>,
}

#[derive(Default)]
struct RequestLog {
    /// Percent-decoded signatures.
    signatures: BTreeSet<String>,
    /// Host and path of each request.
    paths: BTreeSet<String>,
}

impl EchoAzure {
    pub async fn start(hubs: [&'static str; 4]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let log = Arc::<Mutex<RequestLog>>::default();
        let server_log = Arc::clone(&log);
        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                tokio::spawn(serve(stream, hubs, Arc::clone(&server_log)));
            }
        });
        Self { address, log }
    }

    pub fn address(&self) -> String {
        self.address.to_string()
    }

    /// Returns the received signatures in base64.
    pub fn signatures(&self) -> Vec<String> {
        self.log.lock().unwrap().signatures.iter().cloned().collect()
    }

    pub fn was_requested(&self, part: &str) -> bool {
        self.log.lock().unwrap().paths.iter().any(|path| path.contains(part))
    }
}

async fn serve(mut stream: TcpStream, hubs: [&'static str; 4], log: Arc<Mutex<RequestLog>>) {
    let mut request = Vec::new();
    let mut buffer = [0; 4_096];
    // The test causes only reads, which have no body.
    while !request.ends_with(b"\r\n\r\n") {
        match stream.read(&mut buffer).await {
            Ok(read) if read > 0 => request.extend_from_slice(&buffer[..read]),
            _ => return,
        }
    }
    let request = String::from_utf8(request).unwrap();
    let header = |name: &str| {
        let line = request.lines().find(|line| line.to_ascii_lowercase().starts_with(&format!("{name}: ")));
        line.and_then(|line| line.split_once(": ")).map(|(_, value)| value.to_owned()).unwrap_or_default()
    };
    let path = request.split(' ').nth(1).unwrap_or_default().to_owned();
    let authorization = header("authorization");
    let signature = authorization
        .split('&')
        .find_map(|part| part.strip_prefix("sig="))
        .unwrap_or_else(|| panic!("{path} is not signed"))
        .to_owned();
    {
        let mut log = log.lock().unwrap();
        log.signatures.insert(signature.replace("%2B", "+").replace("%2F", "/").replace("%3D", "="));
        log.paths.insert(format!("{}{path}", header("host")));
    }
    let is_hub = header("host").starts_with("hub-");
    let id = path.split(['/', '?']).nth(2).unwrap_or_default().to_owned();
    // `dps-…` fails at DPS, and `hub-…` fails at the hub.
    let (service, fault) = id.split_once('-').unwrap_or((&id, ""));
    let echo = Echo { authorization: &authorization, signature: &signature, is_hub };
    let is_faulty = (service == "hub") == is_hub && service != "fine";
    let response =
        if is_faulty { echo.faulty_response(fault, &id) } else { valid_response(&id, is_hub, hubs) };
    let _ = stream.write_all(response.as_bytes()).await;
    let _ = stream.shutdown().await;
}

/// Builds a host name from a signature.
///
/// Berth prints host names in lower case, which destroys the signature. A long run without capitals would
/// still match the scanner by chance, so such runs are split with a dot.
fn host_name(signature: &str) -> String {
    let mut name = String::new();
    let mut without_capital = 0;
    for letter in signature.chars().filter(char::is_ascii_alphanumeric) {
        without_capital = if letter.is_ascii_uppercase() { 0 } else { without_capital + 1 };
        if without_capital == FRAGMENT_LEN {
            name.push('.');
            without_capital = 1;
        }
        name.push(letter);
    }
    name
}

fn http_response(status: u16, content_type: &str, headers: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "HTTP/1.1 {status} Mock\r\ncontent-type: {content_type}\r\ncontent-length: {length}\r\nconnection: close\r\n{headers}\r\n{body}"
    )
}

const JSON: &str = "application/json; charset=utf-8";

/// The last digit of the device ID selects the hub.
fn valid_response(id: &str, is_hub: bool, hubs: [&str; 4]) -> String {
    let hub = hubs[id.bytes().last().map_or(0, |digit| usize::from(digit - b'0'))];
    let body = match is_hub {
        true => format!(r#"{{"deviceId":"{id}","generationId":"1","etag":"MQ==","status":"enabled"}}"#),
        false => format!(
            r#"{{"registrationId":"{id}","assignedHub":"{hub}","deviceId":"{id}","status":"assigned","substatus":"initialAssignment","lastUpdatedDateTimeUtc":"2026-01-01T00:00:01Z","etag":"MQ=="}}"#
        ),
    };
    http_response(200, JSON, "", &body)
}

struct Echo<'a> {
    authorization: &'a str,
    signature: &'a str,
    is_hub: bool,
}

impl Echo<'_> {
    fn faulty_response(&self, fault: &str, id: &str) -> String {
        let Self { authorization, signature, .. } = self;
        let decoded = signature.replace("%2B", "+").replace("%2F", "/").replace("%3D", "=");
        let kind = fault.split('-').next().unwrap_or_default();
        match kind {
            "e401json" => http_response(401, JSON, "", &self.error(401_002)),
            "e403json" => http_response(403, JSON, "", &self.error(403_000)),
            "e409json" => http_response(409, JSON, "", &self.error(409_201)),
            "e429json" => http_response(429, JSON, "retry-after: 1\r\n", &self.error(429_001)),
            "e500json" => http_response(500, JSON, "", &self.error(500_001)),
            "e401html" => http_response(401, "text/html", "", &format!("<html>{authorization}</html>")),
            "e404text" => http_response(404, "text/plain", "", authorization),
            "e500text" => http_response(500, "text/plain", "", &format!("{signature} {decoded}")),
            "e200html" => http_response(200, "text/html", "", &format!("{authorization}<html>")),
            // Credentials in place of the requested fields.
            "e200text" => http_response(
                200,
                JSON,
                "",
                &format!(r#"{{"status":"{decoded}","deviceId":"{authorization}"}}"#),
            ),
            "e200half" => http_response(
                200,
                JSON,
                "",
                &format!(r#"{{"registrationId":"{id}","deviceId":"{id}","etag":"{decoded}","#),
            ),
            // The characters of the signature that are valid in an ID.
            "e200name" => {
                let name: String = decoded.chars().filter(char::is_ascii_alphanumeric).collect();
                let body = format!(
                    r#"{{"registrationId":"{name}","deviceId":"{signature}","status":"assigned","assignedHub":"hub-file.azure-devices.net"}}"#
                );
                http_response(200, JSON, "", &body)
            }
            "e200hub" => {
                let name = host_name(&decoded);
                let body = format!(
                    r#"{{"registrationId":"{id}","deviceId":"{}","status":"assigned","assignedHub":"{name}.example"}}"#,
                    if self.is_hub { signature } else { id }
                );
                http_response(200, JSON, "", &body)
            }
            "e200device" => {
                let body = format!(
                    r#"{{"registrationId":"{id}","deviceId":"{signature}","status":"assigned","assignedHub":"hub-file.azure-devices.net"}}"#
                );
                http_response(200, JSON, "", &body)
            }
            "e200status" => {
                let body = format!(r#"{{"registrationId":"{id}","deviceId":"{id}","status":"{decoded}"}}"#);
                http_response(200, JSON, "", &body)
            }
            "e200kind" => http_response(200, &format!("{decoded}; {signature}"), "", "{}"),
            "eheader" => {
                let headers = format!(
                    "x-ms-request-id: {authorization}\r\niothub-errorcode: {decoded}\r\nx-ms-error-code: {signature}\r\nretry-after: {decoded}\r\n"
                );
                http_response(
                    500,
                    &format!("application/json; {authorization}"),
                    &headers,
                    &self.error(500_001),
                )
            }
            // A body shorter than its content-length.
            _ => format!(
                "HTTP/1.1 200 {decoded}\r\ncontent-type: {JSON}\r\ncontent-length: 9999\r\n\r\n{authorization}"
            ),
        }
    }

    fn error(&self, code: u32) -> String {
        let Self { authorization, signature, is_hub } = self;
        let hash = STANDARD.encode([7; 6]);
        match is_hub {
            true => format!(
                r#"{{"Message":"ErrorCode:{signature};Unauthorized {authorization} {hash}","ExceptionMessage":"Tracking ID:{signature}-TimeStamp:{authorization}"}}"#
            ),
            false => format!(
                r#"{{"errorCode":{code},"trackingId":"{signature}","message":"Wrong: {authorization}","timestampUtc":"{signature}","info":{{"k":"{authorization}"}}}}"#
            ),
        }
    }
}
