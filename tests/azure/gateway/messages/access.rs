//! Authentication, listeners and the connection limit.

use std::assert_matches;

use berth_gateway::config::EntraSettings;
use berth_gateway::{Config, Settings, StartError};
use berth_sim::{apply, simulated};
use berth_tests::issuer::{MockIssuer, SigningKey, TENANT, entra_claims};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::gateway::settings;

#[apply(simulated!)]
async fn only_tokens_with_service_connect_can_send() {
    const SENDER: &str = "aaaaaaaa-0000-0000-0000-000000000001";
    const STRANGER: &str = "aaaaaaaa-0000-0000-0000-000000000002";
    let key = SigningKey::rsa("k1");
    let issuer = MockIssuer::with_keys(&[&key]).await;
    let test = GatewayTest::with_settings(|settings| {
        let (tenant, keys_url) = (Some(TENANT.to_owned()), Some(issuer.keys_url.clone()));
        settings.entra = EntraSettings { tenant, keys_url, ..EntraSettings::default() };
        let owner = settings.policies.as_mut().unwrap().get_mut("owner").unwrap();
        owner.callers = Some(vec![format!("app:{SENDER}")]);
    })
    .await;
    test.bed.seed_and_assign("a-", HUBS[0], 1).await;
    let bearer = |application| format!("Bearer {}", key.token(&entra_claims(application)));
    for (token, reason) in [
        (token("owner", &KEY.replace("AAEC", "AAED"), 3_600), "invalid signature"),
        (token("owner", KEY, -3_600), "expired"),
        (token("reader", KEY, 3_600), "no permission"),
        (bearer(STRANGER), "no policy"),
    ] {
        let error = connect_with(&test.gateway, &token).await.unwrap_err();
        assert_matches!(&error, ClientError::Unauthorized(text) if text.contains(reason));
    }
    let app = connect_with(&test.gateway, &bearer(SENDER)).await.unwrap();
    send(&app, "a-000000", "x").await.unwrap();
    assert_eq!(queued_bodies(&test.bed.azure), ["x"]);
    test.stop().await;
}

#[apply(simulated!)]
async fn expired_token_stops_sends_until_renewed() {
    let test = GatewayTest::start().await;
    test.add_connected("a-", HUBS[0], 1).await;
    let app = connect(&test.gateway).await;
    // The gateway tolerates 60 s of clock skew, so this token is valid for at most a second.
    wait_until("a token is accepted", async || app.put_token(&token("owner", KEY, -59)).await.is_ok()).await;
    wait_until("the token expires", async || send(&app, "a-000000", "x").await.is_err()).await;
    assert_rejected(send(&app, "a-000000", "x").await, Condition::Unauthorized, "expired");
    app.put_token(&token("owner", KEY, 3_600)).await.unwrap();
    send(&app, "a-000000", "x").await.unwrap();
    test.stop().await;
}

#[apply(simulated!)]
async fn websocket_carries_amqp_and_counts_as_a_connection() {
    const AMQP_HEADER: &[u8; 8] = b"AMQP\0\x01\0\0";
    let test = GatewayTest::with_settings(|settings| settings.limits.connections = Some(1)).await;
    let mut socket = TcpStream::connect(&[test.gateway.addresses().calls]).await.unwrap();
    let request = "GET /$iothub/websocket HTTP/1.1\r\nhost: x\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
                   sec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\
                   sec-websocket-protocol: AMQPWSB10\r\n\r\n";
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\n") {
        response.push(socket.read_u8().await.unwrap());
    }
    assert!(response.starts_with(b"HTTP/1.1 101"), "{}", String::from_utf8_lossy(&response));
    // A binary frame of 8 bytes, with a zero mask.
    socket.write_all(&[b"\x82\x88\0\0\0\0", &AMQP_HEADER[..]].concat()).await.unwrap();
    while !response.ends_with(AMQP_HEADER) {
        response.push(socket.read_u8().await.unwrap());
    }
    let token = token("owner", KEY, 3_600);
    connect_with(&test.gateway, &token).await.unwrap_err();
    drop(socket);
    wait_until("the connection is free", async || connect_with(&test.gateway, &token).await.is_ok()).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn busy_amqp_port_is_an_error_only_if_configured() {
    let test = GatewayTest::start().await;
    let busy = test.gateway.addresses().amqp.unwrap();
    let config =
        |amqp_listen| Config::from_settings(Settings { amqp_listen, ..settings(&test.bed) }).unwrap();
    let error = Gateway::start(config(Some(busy.to_string()))).await.unwrap_err();
    assert_matches!(error, StartError::Listen { address, .. } if address == busy);
    let mut by_default = config(None);
    by_default.amqp_listen.as_mut().unwrap().address = busy;
    for config in [by_default, config(Some("off".to_owned()))] {
        let second = Gateway::start(config).await.unwrap();
        assert_eq!(second.addresses().amqp, None);
        second.shutdown().await;
    }
    test.stop().await;
}
