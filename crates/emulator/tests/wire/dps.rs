//! The DPS service API.

use serde_json::json;

use crate::support::*;

fn body(id: &str) -> serde_json::Value {
    json!({ "registrationId": id, "attestation": { "type": "symmetricKey" } })
}

#[tokio::test]
async fn enrollment_create_read_replace_delete() {
    let bed = EmulatorBed::new().await;
    let path = "/enrollments/dev-1";
    let created = bed.call("PUT", DPS, path, request().body(body("dev-1"))).await.expect(200).body;
    assert_eq!(created["createdDateTimeUtc"], created["lastUpdatedDateTimeUtc"]);
    assert_eq!(created["attestation"]["symmetricKey"]["primaryKey"].as_str().unwrap().len(), 88);
    assert!(created.get("registrationState").is_none());

    let read = bed.call("GET", DPS, path, request()).await.expect(200).body;
    assert_eq!(read["attestation"], json!({ "type": "symmetricKey" }));
    assert_eq!(read["registrationState"], json!({ "registrationId": "dev-1", "status": "unassigned" }));
    assert_eq!(read["etag"], created["etag"]);

    let keys =
        bed.call("POST", DPS, "/enrollmentS/DEV-1/attestationMechanism", request()).await.expect(200).body;
    assert_eq!(keys, created["attestation"]);

    let conflict = bed.call("PUT", DPS, path, request().body(body("dev-1"))).await.expect(409).body;
    assert_eq!(conflict["errorCode"], 409_201);

    bed.advance_ms(1_000);
    let etag = created["etag"].as_str().unwrap();
    for spelling in [etag.to_owned(), "*".to_owned()] {
        let req = request().with_header("if-match", spelling).body(body("dev-1"));
        let replaced = bed.call("PUT", DPS, path, req).await.expect(200).body;
        assert_eq!(replaced["createdDateTimeUtc"], created["createdDateTimeUtc"]);
        assert_ne!(replaced["lastUpdatedDateTimeUtc"], created["lastUpdatedDateTimeUtc"]);
        assert_ne!(replaced["etag"], created["etag"]);
        assert_ne!(replaced["attestation"], created["attestation"], "omitted keys are regenerated");
    }
    let stale = request().with_header("if-match", format!("\"{etag}\"")).body(body("dev-1"));
    assert_eq!(bed.call("PUT", DPS, path, stale).await.expect(412).body["errorCode"], 412_001);
    bed.call("DELETE", DPS, path, request().with_header("if-match", etag)).await.expect(412);
    assert_eq!(bed.call("DELETE", DPS, path, request()).await.expect(204).text, "");
    assert_eq!(bed.call("GET", DPS, path, request()).await.expect(404).body["errorCode"], 404_201);
    bed.call("PUT", DPS, path, request().with_header("if-match", "*").body(body("dev-1"))).await.expect(404);
}

#[tokio::test]
async fn unknown_fields_are_stored_and_null_ones_are_not() {
    let bed = EmulatorBed::new().await;
    let mut sent = body("dev-1");
    sent["futureField"] = json!("later");
    sent["capabilities"] = json!({ "iotEdge": true, "more": 1 });
    sent["deviceId"] = json!(null);
    sent["provisioningStatus"] = json!(null);
    sent["optionalDeviceInformation"] = json!({ "floor": 3 });
    let put = bed.call("PUT", DPS, "/enrollments/dev-1", request().body(sent)).await.expect(200).body;
    assert_eq!(put["provisioningStatus"], json!(null));
    assert!(put.as_object().unwrap().contains_key("provisioningStatus"));
    let read = bed.call("GET", DPS, "/enrollments/dev-1", request()).await.expect(200).body;
    assert_eq!(read["futureField"], "later");
    assert_eq!(read["capabilities"], json!({ "iotEdge": true, "more": 1 }));
    assert_eq!(read["optionalDeviceInformation"], json!({ "floor": 3 }));
    assert!(read.get("deviceId").is_none());
}

#[tokio::test]
async fn invalid_initial_twin_is_rejected() {
    let bed = EmulatorBed::new().await;
    let mut sent = body("dev-1");
    sent["initialTwin"] = json!({ "tags": { "a.b": 1 } });
    let rejected = bed.call("PUT", DPS, "/enrollments/dev-1", request().body(sent)).await.expect(400);
    assert_eq!(rejected.body["errorCode"], 400_004);
    bed.call("GET", DPS, "/enrollments/dev-1", request()).await.expect(404);
}

#[tokio::test]
async fn body_without_id_is_rejected() {
    let bed = EmulatorBed::new().await;
    for path in ["/enrollments/dev-1", "/enrollmentGroups/dev-1"] {
        let without_id = json!({ "attestation": { "type": "symmetricKey" } });
        let rejected = bed.call("PUT", DPS, path, request().body(without_id)).await.expect(400);
        assert_eq!(rejected.body["errorCode"], 400_004);
    }
}

#[tokio::test]
async fn non_json_content_type_is_rejected() {
    let bed = EmulatorBed::new().await;
    let as_text = |body| request().with_header("content-type", "text/plain").body(body);
    bed.call("PUT", DPS, "/enrollments/dev-1", as_text(body("dev-1"))).await.expect(415);
    bed.call("POST", DPS, "/enrollments/query", as_text(json!({ "query": "SELECT *" }))).await.expect(415);
    bed.call("GET", DPS, "/enrollments/dev-1", as_text(json!({}))).await.expect(404);
    bed.enroll("dev-1", json!({})).await;
    let token = sas(&format!("{SCOPE}/registrations/dev-1"), &key(), None, START.unix_seconds() + 99);
    let target = format!("/{SCOPE}/registrations/dev-1/register?api-version=2021-06-01");
    let req = as_text(json!({ "registrationId": "dev-1" })).with_header("authorization", token);
    bed.send("PUT", GLOBAL, &target, req).await.expect(415);
}

#[tokio::test]
async fn webhook_api_version_is_validated() {
    let bed = EmulatorBed::new().await;
    for (version, status) in [("", 400), ("banana", 400), ("2018-04-01", 400), ("2018-09-01-preview", 200)] {
        let mut sent = body("dev-1");
        sent["customAllocationDefinition"] =
            json!({ "webhookUrl": "https://a.example", "apiVersion": version });
        bed.call("PUT", DPS, "/enrollments/dev-1", request().body(sent)).await.expect(status);
    }
}

#[tokio::test]
async fn keys_of_other_attestation_type_are_rejected() {
    let bed = EmulatorBed::new().await;
    let keys = json!({ "primaryKey": KEY, "secondaryKey": KEY });
    for attestation in [
        json!({ "type": "none", "symmetricKey": keys }),
        json!({ "type": "x509", "x509": { "clientCertificates": {} }, "symmetrickey": keys }),
        json!({ "type": "symmetricKey", "symmetricKey": keys, "tpm": { "endorsementKey": "e" } }),
    ] {
        let sent = json!({ "registrationId": "dev-1", "attestation": attestation });
        let rejected = bed.call("PUT", DPS, "/enrollments/dev-1", request().body(sent)).await.expect(400);
        assert!(rejected.body["errorCode"] == 400_004 && !rejected.text.contains(KEY), "{}", rejected.text);
    }
    let sent = json!({ "registrationId": "dev-1", "attestation": { "type": "symmetricKey", "tpm": null } });
    bed.call("PUT", DPS, "/enrollments/dev-1", request().body(sent)).await.expect(200);
}

#[tokio::test]
async fn query_pages_cover_all_enrollments() {
    let bed = EmulatorBed::new().await;
    for index in 0..25 {
        let path = format!("/enrollments/dev-{index}");
        bed.call("PUT", DPS, &path, request().body(body(&format!("dev-{index}")))).await.expect(200);
    }
    let mut token: Option<String> = None;
    let mut ids = Vec::new();
    let mut sizes = Vec::new();
    loop {
        let mut req = request().with_header("x-ms-max-item-count", "10").body(json!({ "query": "SELECT *" }));
        if let Some(token) = &token {
            req = req.with_header("x-ms-continuation", token);
        }
        let page = bed.call("POST", DPS, "/enrollments/query", req).await.expect(200);
        assert_eq!(page.header("x-ms-item-type"), Some("Enrollment"));
        assert_eq!(page.header("x-content-type-options"), Some("nosniff"));
        let rows = page.body.as_array().unwrap().clone();
        sizes.push(rows.len());
        for row in rows {
            assert!(row.get("registrationState").is_none());
            assert_eq!(row["attestation"], json!({ "type": "symmetricKey" }));
            ids.push(row["registrationId"].as_str().unwrap().to_owned());
        }
        token = page.header("x-ms-continuation").map(str::to_owned);
        if token.is_none() {
            break;
        }
    }
    assert_eq!(sizes, [10, 10, 5]);
    ids.sort();
    ids.dedup();
    assert_eq!(ids.len(), 25);
    let bad = request().body(json!({ "query": "DROP" }));
    bed.call("POST", DPS, "/enrollments/query", bad).await.expect(400);
    bed.call("POST", DPS, "/enrollments/query", request().with_header("x-ms-continuation", "x"))
        .await
        .expect(400);
}

#[tokio::test]
async fn bulk_items_succeed_or_fail_independently() {
    let bed = EmulatorBed::new().await;
    let bulk = |mode: &str, items: Vec<serde_json::Value>| {
        let bed = &bed;
        let body = json!({ "mode": mode, "enrollments": items });
        async move { bed.call("POST", DPS, "/enrollments/", request().body(body)).await }
    };
    let success = bulk("create", vec![body("a"), body("b")]).await.expect(200).body;
    assert_eq!(success, json!({ "errors": [], "isSuccessful": true }));
    let conflict = bulk("create", vec![body("b"), body("c")]).await.expect(200).body;
    assert_eq!(
        conflict,
        json!({ "isSuccessful": false, "errors": [
            { "registrationId": "b", "errorCode": 409_201, "errorStatus": "Enrollment already exists." },
        ] })
    );
    let without_etag = bulk("update", vec![body("a")]).await.expect(200).body;
    assert_eq!(without_etag["errors"][0]["errorCode"], 409_201);
    let mut enrollment = bed.call("GET", DPS, "/enrollments/a", request()).await.body;
    enrollment["provisioningStatus"] = json!("disabled");
    assert_eq!(
        bulk("updateIfMatchETag", vec![enrollment.clone()]).await.expect(200).body["isSuccessful"],
        true
    );
    assert_eq!(bulk("update", vec![enrollment]).await.expect(200).body["errors"][0]["errorCode"], 412_001);
    assert_eq!(
        bulk("delete", vec![body("a"), body("b"), body("c")]).await.expect(200).body["isSuccessful"],
        true
    );
    let many = (0..11).map(|index| body(&format!("x-{index}"))).collect();
    assert_eq!(bulk("create", many).await.expect(400).body["errorCode"], 400_205);
    assert_eq!(bulk("create", vec![body("x"), body("X")]).await.expect(400).body["errorCode"], 400_206);
    bed.call("GET", DPS, "/enrollments/x", request()).await.expect(404);
}

#[tokio::test]
async fn groups_have_the_same_operations() {
    let bed = EmulatorBed::new().await;
    let group = json!({ "enrollmentGroupId": "g-1", "attestation": { "type": "symmetricKey" } });
    let path = "/enrollmentGroups/g-1";
    let put = bed.call("PUT", DPS, path, request().body(group.clone())).await.expect(200).body;
    assert!(put["attestation"]["symmetricKey"]["secondaryKey"].is_string());
    assert_eq!(
        bed.call("PUT", DPS, path, request().body(group.clone())).await.expect(409).body["errorCode"],
        409_202
    );
    bed.call("POST", DPS, "/enrollmentgroups/g-1/attestationmechanism", request()).await.expect(200);
    let rows = bed.call("POST", DPS, "/enrollmentGroups/query", request()).await.expect(200);
    assert_eq!(rows.header("x-ms-item-type"), Some("EnrollmentGroup"));
    let empty = bed.call("POST", DPS, "/registrations/g-1/query", request()).await.expect(200);
    assert_eq!((empty.header("x-ms-item-type"), empty.text.as_str()), (Some("DeviceRegistration"), "[]"));
    let bulk = json!({ "mode": "create", "enrollmentGroups": [group] });
    let response = bed.call("POST", DPS, "/enrollmentGroups", request().body(bulk)).await.expect(200).body;
    assert_eq!(response["errors"][0]["enrollmentGroupId"], "g-1");
    bed.call("DELETE", DPS, path, request()).await.expect(204);
    assert_eq!(bed.call("GET", DPS, path, request()).await.expect(404).body["errorCode"], 404_204);
}

#[tokio::test]
async fn invalid_enrollment_is_rejected_and_not_stored() {
    let bed = EmulatorBed::new().await;
    let path = "/enrollments/dev-1";
    let mut bad = vec![
        json!([]),
        json!({ "registrationId": "dev-1" }),
        json!({ "registrationId": "dev-2", "attestation": { "type": "symmetricKey" } }),
        json!({ "registrationId": "dev-1", "attestation": { "type": "magic" } }),
        json!({ "registrationId": "dev-1", "attestation": { "type": "symmetricKey", "symmetricKey": { "primaryKey": "x" } } }),
    ];
    for (field, value) in [
        ("iotHubs", json!(["unknown.azure-devices.net"])),
        ("iotHubs", json!("hub-a.azure-devices.net")),
        ("allocationPolicy", json!("custom")),
        ("allocationPolicy", json!("random")),
        ("provisioningStatus", json!("maybe")),
        ("deviceId", json!("a/b")),
        ("reprovisionPolicy", json!({ "updateHubAssignment": false, "migrateDeviceData": true })),
    ] {
        let mut sent = body("dev-1");
        sent[field] = value;
        bad.push(sent);
    }
    for sent in bad {
        let response = bed.call("PUT", DPS, path, request().body(sent.clone())).await.expect(400).body;
        assert_eq!(response["errorCode"], 400_004, "{sent}");
    }
    bed.call("GET", DPS, path, request()).await.expect(404);
    bed.call("PUT", DPS, "/enrollments/a%20b", request().body(body("a b"))).await.expect(400);
    let large = json!({ "registrationId": "dev-1", "x": "x".repeat(100_000) });
    bed.call("PUT", DPS, path, request().body(large)).await.expect(413);
}

#[tokio::test]
async fn access_is_checked_by_signature_time_resource_and_right() {
    let bed = EmulatorBed::new().await;
    let target = "/enrollments/none?api-version=2021-10-01";
    let expiry = START.unix_seconds() + 3_600;
    let get = |authorization: String| {
        bed.send("GET", DPS, target, request().with_header("authorization", authorization))
    };
    get(sas(DPS, &key(), Some("provisioningserviceowner"), expiry)).await.expect(404);
    get(sas("localhost:8443", &key(), Some("provisioningserviceowner"), expiry)).await.expect(401);
    get(sas(&format!("{DPS}/enrollments"), &key(), Some("provisioningserviceowner"), expiry))
        .await
        .expect(404);
    get(sas(&format!("{DPS}/other"), &key(), Some("provisioningserviceowner"), expiry)).await.expect(401);
    get(sas(&format!("https://{DPS}/"), &key(), Some("provisioningserviceowner"), expiry)).await.expect(401);
    let wrong = get(sas(DPS, &[9; 32], Some("provisioningserviceowner"), expiry)).await.expect(401);
    assert_eq!(wrong.body["errorCode"], 401_002);
    assert_eq!(wrong.header("x-ms-request-id"), wrong.body["trackingId"].as_str());
    get(sas(DPS, &key(), Some("provisioningserviceowner"), START.unix_seconds() - 100)).await.expect(401);
    get(sas(DPS, &key(), Some("unknown"), expiry)).await.expect(401);
    get(sas(DPS, &key(), None, expiry)).await.expect(401);
    get("Bearer owner-token".into()).await.expect(404);
    get("Bearer other".into()).await.expect(401);
    bed.send("GET", DPS, target, request()).await.expect(401);
    get(sas(DPS, &key(), Some("reader"), expiry)).await.expect(404);
    for authorization in [sas(DPS, &key(), Some("reader"), expiry), "Bearer reader-token".into()] {
        let req = request().with_header("authorization", authorization).body(body("none"));
        bed.send("PUT", DPS, target, req).await.expect(403);
    }
    let reading = request().with_header("authorization", sas(DPS, &key(), Some("reader"), expiry));
    bed.send("GET", DPS, "/registrations/none?api-version=2021-10-01", reading).await.expect(403);
}

#[tokio::test]
async fn versions_methods_and_hosts_are_checked() {
    let bed = EmulatorBed::new().await;
    let with = |host: &'static str| request().with_header("authorization", owner_token(host));
    for version in ["2018-11-01", "2019-03-31", "2026-04-01"] {
        let target = format!("/enrollments/none?api-version={version}&more=1");
        bed.send("GET", DPS, &target, with(DPS)).await.expect(404);
    }
    for target in ["/enrollments/none", "/enrollments/none?api-version=banana"] {
        bed.send("GET", DPS, target, with(DPS)).await.expect(400);
    }
    bed.call("PUT", DPS, "/enrollments", request()).await.expect(405);
    bed.call("GET", DPS, "/elsewhere", request()).await.expect(404);
    bed.send("GET", "unknown.example.com", "/", request()).await.expect(404);
    let host_with_port = format!("{}:8443", DPS.to_uppercase());
    let response = bed
        .send("GET", &host_with_port, "/enrollments/none?api-version=2021-10-01", with(DPS))
        .await
        .expect(404);
    assert!(response.header("strict-transport-security").is_some());
    assert_eq!(response.header("content-type"), Some("application/json; charset=utf-8"));
    assert_eq!(response.header("date"), Some("Tue, 14 Nov 2023 22:13:20 GMT"));
    let local = sas("localhost:8443", &key(), Some("provisioningserviceowner"), START.unix_seconds() + 9);
    let req = request().with_header("authorization", local);
    bed.send("GET", "localhost:8443", "/enrollments/none?api-version=2021-10-01", req).await.expect(404);
}

#[tokio::test]
async fn https_is_served_for_every_configured_host() {
    use hyper_util::rt::TokioIo;
    use rustls::pki_types::pem::PemObject as _;
    use rustls::pki_types::{CertificateDer, ServerName};
    let bed = EmulatorBed::new().await;
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(bed.running.ca_pem().as_bytes()).unwrap()).unwrap();
    #[expect(deprecated, reason = "the product uses ring")]
    let provider = std::sync::Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let connector = tokio_rustls::TlsConnector::from(std::sync::Arc::new(config));
    for host in [DPS, HUB_A, HUB_B, GLOBAL, "localhost", "127.0.0.1"] {
        let stream = tokio::net::TcpStream::connect(bed.running.https_address()).await.unwrap();
        let name = ServerName::try_from(host.to_owned()).unwrap();
        let stream = connector.connect(name, stream).await.unwrap();
        exchange(TokioIo::new(stream), "GET", host, "/nothing", request()).await;
    }
    let stream = tokio::net::TcpStream::connect(bed.running.https_address()).await.unwrap();
    let name = ServerName::try_from("other.example.com").unwrap();
    assert!(connector.connect(name, stream).await.is_err());
    bed.running.stop().await.unwrap();
}

#[tokio::test]
async fn keep_alive_handles_chunked_and_empty_bodies() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let bed = EmulatorBed::new().await;
    let mut stream = tokio::net::TcpStream::connect(bed.running.http_address().unwrap()).await.unwrap();
    let token = owner_token(DPS);
    let body = body("dev-1").to_string();
    let (first, rest) = body.split_at(7);
    let head = |method: &str, target: &str| {
        format!(
            "{method} {target}?api-version=2021-10-01 HTTP/1.1\r\nhost: {DPS}\r\nauthorization: {token}\r\n"
        )
    };
    let chunked = format!(
        "{}content-type: application/json\r\ntransfer-encoding: chunked\r\n\r\n{:x}\r\n{first}\r\n{:x}\r\n{rest}\r\n0\r\n\r\n",
        head("PUT", "/enrollments/dev-1/"),
        first.len(),
        rest.len(),
    );
    // The server must skip the body of the GET and accept the empty POST.
    let get = format!("{}content-length: 2\r\n\r\n{{}}", head("GET", "/ENROLLMENTS/dev-1"));
    let post =
        format!("{}content-length: 0\r\n\r\n", head("POST", "/enrollments/dev-1/attestationmechanism"));
    let last = format!("{}connection: close\r\n\r\n", head("DELETE", "/enrollments/dev-1"));
    stream.write_all([chunked, get, post, last].concat().as_bytes()).await.unwrap();
    let mut output = String::new();
    stream.read_to_string(&mut output).await.unwrap();
    let statuses: Vec<&str> = output.split("HTTP/1.1 ").skip(1).map(|response| &response[..3]).collect();
    assert_eq!(statuses, ["200", "200", "200", "204"], "{output}");
}
