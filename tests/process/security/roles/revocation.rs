//! Callers lose their rights on open connections and streams.

use std::time::{SystemTime, UNIX_EPOCH};

use berth_auth::token::SKEW_S;
use berth_proto::convert::pack_ids;
use berth_proto::v1;
use berth_proto::v1::device_service_client::DeviceServiceClient;
use berth_proto::v1::import_request::Message;
use berth_proto::v1::lookup_service_client::LookupServiceClient;
use berth_tests::issuer::MockIssuer;
use berth_tests::process::{ClusterOptions, Security, WAIT_TIMEOUT, eventually, role_file};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::{HUBS, TOKEN, assert_contains, options, start, with_ci, with_token};

fn chunk(chunk_no: u64, device: String) -> v1::ImportRequest {
    let chunk = v1::ImportChunk { chunk_no, packed_device_ids: pack_ids([device]), rows: Vec::new() };
    v1::ImportRequest { message: Some(Message::Chunk(chunk)) }
}

async fn next_error<T: std::fmt::Debug>(stream: &mut Streaming<T>) -> Status {
    tokio::time::timeout(WAIT_TIMEOUT, stream.message()).await.expect("the stream ends").unwrap_err()
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_role_ends_only_the_streams_that_need_it() {
    let mut cluster = start(1, options(Security::Tls)).await;
    cluster.join();
    cluster.wait_all_ready().await;
    let channels = [0, 1].map(|node| cluster.channel_as(node, Some(&cluster.certs().ca_only())));
    let mut imports = Vec::new();
    for (node, channel) in channels.iter().enumerate() {
        let (sender, messages) = mpsc::channel(2);
        let import_id = uuid::Uuid::now_v7().to_string();
        let start = v1::ImportStart { import_id, default_hub: HUBS[0].to_owned(), ..Default::default() };
        sender.try_send(v1::ImportRequest { message: Some(Message::Start(start)) }).unwrap();
        sender.try_send(chunk(1, format!("early-{node}"))).unwrap();
        let mut devices = DeviceServiceClient::new(channel.clone());
        let mut acks =
            devices.import(with_token(TOKEN, ReceiverStream::new(messages))).await.unwrap().into_inner();
        acks.message().await.unwrap().unwrap();
        imports.push((devices, sender, acks));
    }
    let (lookups, messages) = mpsc::channel(1);
    let request = with_token(TOKEN, ReceiverStream::new(messages));
    let mut results =
        LookupServiceClient::new(channels[0].clone()).lookup_stream(request).await.unwrap().into_inner();

    cluster.write_access(&with_ci("lookup"));
    for (devices, sender, acks) in &mut imports {
        assert_contains(next_error(acks).await.message(), &["PERMISSION_DENIED", "`ci`", "role `operator`"]);
        let _ = sender.try_send(chunk(2, "late".to_owned()));
        let refused = devices.assign(with_token(TOKEN, v1::AssignRequest::default())).await.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied);
    }
    lookups.try_send(v1::LookupStreamRequest::default()).unwrap();
    results.message().await.unwrap().unwrap();

    cluster.write_access(&format!("anonymous = [\"lookup\"]\n{}", role_file()));
    assert_eq!(next_error(&mut results).await.code(), Code::Unauthenticated);
    assert_eq!(cluster.cli(0).tls(&cluster.certs().ca_only()).json("status")["devices"], 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn expiry_ends_the_stream_and_the_cache_entry() {
    let issuer = MockIssuer::start().await;
    let access = format!(
        "{}[[issuers]]\nname = \"idp\"\nurl = \"{}\"\naudiences = [\"berth\"]\n\
         [[callers]]\nname = \"app\"\nis = [\"idp:sub=app\"]\nroles = [\"lookup\"]\n",
        role_file(),
        issuer.url
    );
    let cluster = start(1, ClusterOptions { access: Some(access), ..options(Security::Tls) }).await;
    let lookups = LookupServiceClient::new(cluster.channel_as(0, Some(&cluster.certs().ca_only())));
    // On a busy machine, a token can expire before its first use.
    let opened = eventually(|| async {
        let mut claims = issuer.claims("app");
        claims["exp"] = (SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 1 - SKEW_S).into();
        let token = issuer.token(&claims);
        let request = with_token(&token, futures_util::stream::pending());
        Some((token, lookups.clone().lookup_stream(request).await.ok()?.into_inner()))
    });
    let (token, mut results) = opened.await.unwrap();
    assert_contains(next_error(&mut results).await.message(), &["UNAUTHENTICATED", "expired"]);
    let refused = lookups.clone().lookup(with_token(&token, v1::LookupRequest::default())).await.unwrap_err();
    assert_contains(refused.message(), &["UNAUTHENTICATED", "expired"]);
}
