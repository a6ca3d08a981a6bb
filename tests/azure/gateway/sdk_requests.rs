//! The requests of the .NET and Java SDKs, and what a hub receives of a caller's request.

use std::sync::{Arc, Mutex};

use berth_azure::hub::Service;
use berth_host::net::{TcpListener, TcpStream};
use berth_sim::{apply, simulated};
use http::{HeaderMap, HeaderName};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};

use super::service_api::call;
use super::{GatewayTest, app, device, send};
use crate::KEY;
use crate::bed::HUBS;

const OVERRIDE: &str = "X-HTTP-Method-Override";

/// The head of each request to the hubs, in lower case.
type Requests = Arc<Mutex<Vec<String>>>;

async fn send_with(app: &Service, request: &str, headers: &[(&str, &str)], body: &str) -> (u16, String) {
    let (method, path) = request.split_once(" /").unwrap();
    let parse = |(name, value): &(&str, &str)| (name.parse::<HeaderName>().unwrap(), value.parse().unwrap());
    let headers: HeaderMap = headers.iter().map(parse).collect();
    let (status, _, body) =
        send(app, method.parse().unwrap(), &Vec::from_iter(path.split('/')), headers, body).await;
    (status, body)
}

/// Starts a gateway whose hubs are all one recording server.
async fn start_recording() -> (GatewayTest, Requests) {
    let (listener, requests) = (TcpListener::bind(([127, 0, 0, 1], 0).into()).unwrap(), Requests::default());
    let (address, recorded) = (listener.local_addr().unwrap().to_string(), Arc::clone(&requests));
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(record(BufReader::new(stream), Arc::clone(&recorded)));
        }
    });
    let test = GatewayTest::with_settings(|settings| {
        settings.azure.addresses =
            Some(HUBS.iter().map(|hub| ((*hub).to_owned(), address.clone())).collect());
        settings.azure.plain_http = Some(true);
    });
    let test = test.await;
    test.bed.assign("a-", HUBS[0], 1).await;
    (test, requests)
}

/// Lists one device, `..`, and drops the connection for a bulk change.
async fn record(mut stream: BufReader<TcpStream>, requests: Requests) -> Option<()> {
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            stream.read_line(&mut head).await.ok().filter(|read| *read > 0)?;
        }
        head.make_ascii_lowercase();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        stream.read_exact(&mut vec![0; length.unwrap_or(0)]).await.ok()?;
        requests.lock().unwrap().push(head.clone());
        let body = match head.split_once('?')?.0 {
            "post /devices" => return None,
            "get /devices" | "post /devices/query" => r#"[{"deviceId":".."}]"#,
            _ => "{}",
        };
        let response =
            format!("HTTP/1.1 200 OK\r\netag: \"1\"\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        stream.write_all(response.as_bytes()).await.ok()?;
    }
}

#[apply(simulated!)]
async fn java_patches_a_twin_with_a_method_override() {
    let test = GatewayTest::start().await;
    test.bed.seed_and_assign("a-", HUBS[0], 1).await;
    let (hub, id) = (&test.bed.hubs[HUBS[0]], device("a-000000"));
    let java =
        [(OVERRIDE, "PATCH"), ("Content-Type", "application/json"), ("charset", "utf-8"), ("If-Match", "*")];
    for (tag, app) in [("gateway", &test.app), ("hub", hub)] {
        let patch = json!({ "tags": { tag: 1 } }).to_string();
        assert_eq!(send_with(app, "POST /twins/a-000000", &java, &patch).await.0, 200, "{tag}");
        for (request, headers) in [
            ("GET /devices/a-000000", &[(OVERRIDE, "DELETE")][..]),
            ("GET /devices/a-000000", &[("X-HTTP-Method", "DELETE")]),
            ("GET /devices/a-000000", &[("X-Method-Override", "DELETE")]),
            ("GET /twins/a-000000", &[(OVERRIDE, "PATCH")]),
            ("POST /twins/a-000000", &[(OVERRIDE, "PUT")]),
            ("POST /twins/a-000000", &[(OVERRIDE, "PATCH"), (OVERRIDE, "PUT")]),
            ("POST /twins/a-000000", &[("X-HTTP-Method", "PATCH")]),
        ] {
            assert_eq!(send_with(app, request, headers, "{}").await.0, 400, "{tag}: {request} {headers:?}");
        }
    }
    assert_eq!(hub.twin(&id).await.unwrap().tags.unwrap(), json!({ "gateway": 1, "hub": 1 }));
    let reader = app(&test.bed, &test.gateway, "reader", KEY);
    assert_eq!(send_with(&reader, "POST /twins/a-000000", &java, "{}").await.0, 401);
    test.stop().await;
}

#[apply(simulated!)]
async fn hubs_receive_only_the_listed_headers() {
    let (test, requests) = start_recording().await;
    let listed =
        [("if-match", "\"7\""), ("request-id", "7"), ("traceparent", "00-1-2-01"), ("tracestate", "a=b")];
    let others = ["x-original-url", "x-forwarded-host", "cookie", "iothub-to"].map(|name| (name, "unlisted"));
    for (request, body) in [
        ("GET /devices/a-000000", ""),
        ("POST /twins/a-000000", "{}"),
        ("GET /devices", ""),
        ("POST /devices/query", r#"{"query":"SELECT * FROM devices"}"#),
        ("GET /statistics/devices", ""),
        ("POST /devices", r#"[{"id":"a-000000","importMode":"delete"}]"#),
        ("GET /messages/serviceBound/feedback", ""),
    ] {
        let is_patch = request.starts_with("POST /twins");
        let headers =
            Vec::from_iter(listed.into_iter().chain(others).chain(is_patch.then_some((OVERRIDE, "PATCH"))));
        send_with(&test.app, request, &headers, body).await;
        let expected = request.replace("POST /twins", "PATCH /twins").to_ascii_lowercase() + "?";
        let heads = std::mem::take(&mut *requests.lock().unwrap());
        assert!(!heads.is_empty(), "{request}");
        for head in heads {
            // This also shows that the gateway does not read the twin of `..`.
            assert!(head.starts_with(&expected), "{request}: {head}");
            assert!(listed.iter().all(|(name, value)| head.contains(&format!("{name}: {value}"))), "{head}");
            assert!(!head.contains("unlisted") && !head.contains("override"), "{head}");
        }
    }
    test.stop().await;
}

#[apply(simulated!)]
async fn dotnet_can_read_a_partly_failed_bulk_change() {
    let (test, _) = start_recording().await;
    let items = json!([{ "id": "a-000000", "importMode": "delete" }]);
    // The gateway's hub drops the connection, and the emulated hub does not have the device.
    for (app, code) in [(&test.app, "ServerError"), (&test.bed.hubs[HUBS[0]], "DeviceNotFound")] {
        let (status, headers, body) = call(app, "POST /devices", items.clone()).await;
        assert_eq!((status, &body["errors"][0]["errorCode"]), (400, &Value::from(code)));
        for name in ["IotHubErrorCode", "iothub-errorcode"] {
            assert_eq!(headers[name], "BulkRegistryOperationFailure");
        }
    }
    test.stop().await;
}

#[apply(simulated!)]
async fn methods_take_string_timeouts_and_return_numeric_codes() {
    let test = GatewayTest::start().await;
    test.add_connected("a-", HUBS[0], 1).await;
    let body =
        json!({ "methodName": "m", "responseTimeoutInSeconds": "30", "connectTimeoutInSeconds": "30" });
    assert_eq!(call(&test.app, "POST /twins/a-000000/methods", body.clone()).await.0, 200);
    for path in ["twins/none/methods", "twins/no;ne/modules/m/methods", "digitaltwins/none/commands/c"] {
        let (_, _, error) = call(&test.app, &format!("POST /{path}"), body.clone()).await;
        let message = error["Message"].as_str().unwrap();
        assert_eq!(serde_json::from_str::<Value>(message).unwrap()["errorCode"], 404_001);
        assert!(!message.contains(';'), "{message}");
    }
    let node = [("User-Agent", "azure-iothub/1.16.6")];
    let (_, error) = send_with(&test.app, "POST /twins/none/methods", &node, &body.to_string()).await;
    assert!(error.contains("ErrorCode:DeviceNotFound;"), "{error}");
    test.stop().await;
}

/// Clients raise an error for 400, except in a bulk change or a key renewal.
#[apply(simulated!)]
async fn every_operation_reports_a_refusal_as_a_failure() {
    let test = GatewayTest::start().await;
    let manual = include_str!("../../../docs/reference/gateway.md");
    let section = manual.split("\n#").find(|section| section.starts_with("# Operations")).unwrap();
    for row in section.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = row.split('|').map(|cell| cell.trim_matches([' ', '`'])).collect();
        for method in cells[1].split(", ") {
            let request = format!("{method} {}", cells[2].replace(['{', '}'], ""));
            for header in ["berth-timeout-ms", OVERRIDE] {
                let (status, body) = send_with(&test.app, &request, &[(header, "invalid")], "").await;
                assert_eq!(status, if request.ends_with("regenerate") { 422 } else { 400 }, "{request}");
                assert_eq!(body.contains(r#""isSuccessful":false"#), request == "POST /devices", "{request}");
            }
        }
    }
    test.stop().await;
}
