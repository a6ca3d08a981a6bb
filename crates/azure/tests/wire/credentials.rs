//! Credential caching, renewal, key rotation and protection of secrets.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use berth_azure::id::{DeviceId, RegistrationId};
use berth_azure::{
    AzureError, Credential, CredentialError, DPS_SCOPE, KeySource, Secret, StoredToken, Token, TokenSource,
    dps,
};
use futures_util::future::BoxFuture;

use crate::bodies::body;
use crate::scenarios::hub_reads::HubReads as _;
use crate::test_bed::{DPS, HUB, KEY, WireBed, host, json};

/// Bytes 31 down to 0.
const OTHER_KEY: &str = "Hx4dHBsaGRgXFhUUExIREA8ODQwLCgkIBwYFBAMCAQA=";

/// Returns `token-1`, `token-2` and so on. All expire one hour after the test clock starts.
pub struct NumberedTokens {
    issued: AtomicU32,
}

impl NumberedTokens {
    pub fn new() -> Arc<Self> {
        Arc::new(Self { issued: AtomicU32::new(0) })
    }
}

impl TokenSource for NumberedTokens {
    fn token<'a>(&'a self, _scope: &'a str) -> BoxFuture<'a, Result<Token, CredentialError>> {
        Box::pin(async {
            let number = self.issued.fetch_add(1, Ordering::Relaxed) + 1;
            let ends = Duration::from_secs(1_767_225_600 + 3_600);
            Ok(Token { text: Secret::new(format!("token-{number}")), ends })
        })
    }
}

fn authorizations(bed: &WireBed) -> Vec<String> {
    bed.server
        .take_requests()
        .iter()
        .map(|request| request.header("authorization").unwrap().to_owned())
        .collect()
}

#[tokio::test]
async fn signature_is_cached_until_near_expiry() {
    let bed = WireBed::new().await;
    let hub = bed.hub();
    for seconds in [0, 3_299, 1, 10] {
        bed.clock.advance(Duration::from_secs(seconds));
        bed.server.enqueue([json(200, body!("hub/statistics_service.json"))]);
        hub.service_statistics().await.unwrap();
    }
    let sent = authorizations(&bed);
    assert_eq!(sent[0], sent[1]);
    assert_ne!(sent[1], sent[2], "the signature is renewed five minutes before expiry");
    assert_eq!(sent[2], sent[3]);
    assert!(sent[0].contains("&se=1767229200&") && sent[2].contains("&se=1767232500&"), "{sent:?}");
}

#[tokio::test]
async fn rotated_key_is_loaded_after_401() {
    let bed = WireBed::new().await;
    let hub = bed.hub();
    bed.server.enqueue([
        json(200, body!("hub/statistics_service.json")),
        json(401, body!("hub/error_401.json")),
        json(200, body!("hub/statistics_service.json")),
    ]);
    hub.service_statistics().await.unwrap();
    bed.file(HUB, &format!("HostName={HUB};SharedAccessKeyName=service;SharedAccessKey={OTHER_KEY}"));
    hub.service_statistics().await.unwrap();
    let sent = authorizations(&bed);
    assert_eq!(sent[0], sent[1]);
    assert_ne!(sent[1], sent[2]);
    assert!(bed.clock.pauses().is_empty(), "the retry needs no backoff");
}

#[tokio::test]
async fn rotated_key_is_used_by_next_call_without_retries() {
    let bed = WireBed::new().await;
    let hub = bed.hub().attempts(1);
    bed.server.enqueue([
        json(200, body!("hub/statistics_service.json")),
        json(401, body!("hub/error_401.json")),
        json(200, body!("hub/statistics_service.json")),
    ]);
    hub.service_statistics().await.unwrap();
    bed.file(HUB, &format!("HostName={HUB};SharedAccessKeyName=service;SharedAccessKey={OTHER_KEY}"));
    assert_matches!(hub.service_statistics().await, Err(AzureError::Unauthorized { .. }));
    hub.service_statistics().await.unwrap();
    let sent = authorizations(&bed);
    assert_eq!(sent[0], sent[1]);
    assert_ne!(sent[1], sent[2]);
}

#[tokio::test]
async fn unauthorized_is_retried_only_with_cached_signature() {
    let bed = WireBed::new().await;
    let hub = bed.hub();
    bed.server.enqueue(vec![json(401, body!("hub/error_401.json")); 3]);
    let error = hub.service_statistics().await.unwrap_err();
    assert!(matches!(error, AzureError::Unauthorized { .. }) && error.code() == Some(401_002));
    assert_eq!(bed.server.take_requests().len(), 1, "a fresh signature is not retried");
    let error = hub.service_statistics().await.unwrap_err();
    assert_matches!(error, AzureError::Unauthorized { .. });
    assert_eq!(bed.server.take_requests().len(), 2, "a cached signature is renewed once");
}

#[tokio::test]
async fn bearer_token_is_not_sent_over_plain_http() {
    let bed = WireBed::new().await;
    let credential = Credential::bearer(NumberedTokens::new(), DPS_SCOPE);
    let dps = dps::Service::new(bed.client.clone(), host(DPS), credential);
    let error = dps.registration(&RegistrationId::new("dev-1").unwrap()).await.unwrap_err();
    assert_matches!(error, AzureError::Credential { .. });
    assert!(error.to_string().contains("plain http") && !error.to_string().contains("token-1"), "{error}");
    assert!(bed.server.requests().is_empty());
    assert_eq!(bed.server.connections().opened, 0);
}

#[tokio::test]
async fn relayed_call_sends_no_token_over_plain_http() {
    let bed = WireBed::new().await;
    let credential = Credential::bearer(NumberedTokens::new(), berth_azure::HUB_SCOPE);
    let hub = berth_azure::hub::Service::new(bed.client.clone(), host(HUB), credential);
    let (headers, body) = Default::default();
    let call = berth_azure::Relay::new("get twin", http::Method::GET, &["twins", "d"], None, headers, body);
    let error = hub.relay(&call, Duration::from_secs(5)).await.unwrap_err().error;
    assert!(error.to_string().contains("plain http"), "{error}");
    assert_eq!(bed.server.connections().opened, 0);
}

#[tokio::test]
async fn stored_token_is_reloaded_after_one_minute() {
    let bed = crate::tls::test_bed(&[DPS], |endpoints, address| endpoints.at(host(DPS), address)).await;
    let path = bed.file("token", "first\n");
    let source = StoredToken::new(KeySource::File(path), Arc::new(bed.clock.clone()));
    let credential = Credential::bearer(Arc::new(source), DPS_SCOPE);
    let dps = dps::Service::new(bed.client.clone(), host(DPS), credential);
    let id = RegistrationId::new("device-4dfe3739").unwrap();
    for (token, seconds) in [("first", 0), ("second", 59), ("third", 2)] {
        bed.file("token", token);
        bed.clock.advance(Duration::from_secs(seconds));
        bed.server.enqueue([json(200, body!("dps/registration_state.json"))]);
        dps.registration(&id).await.unwrap();
    }
    assert_eq!(authorizations(&bed), ["Bearer first", "Bearer first", "Bearer third"]);

    bed.file("token", "two tokens");
    bed.clock.advance(Duration::from_secs(120));
    let error = dps.registration(&id).await.unwrap_err();
    assert!(
        matches!(error, AzureError::Credential { .. }) && !error.to_string().contains("two tokens"),
        "{error}"
    );
}

#[tokio::test]
async fn unreadable_credential_fails_before_sending() {
    let bed = WireBed::new().await;
    let hub = bed.hub();
    let path = bed.file(HUB, "HostName=another.azure-devices.net;SharedAccessKeyName=p;SharedAccessKey=");
    let error = hub.service_statistics().await.unwrap_err();
    assert_matches!(error, AzureError::Credential { .. });
    std::fs::remove_file(path).unwrap();
    let error = hub.service_statistics().await.unwrap_err();
    assert!(error.to_string().contains("cannot be opened"), "{error}");
    assert!(bed.server.requests().is_empty());
}

#[tokio::test]
async fn secrets_echoed_by_azure_are_redacted() {
    let bed = WireBed::new().await;
    let hub = bed.hub();
    let id = DeviceId::new("dev#1?x%y").unwrap();
    bed.server.enqueue([json(200, body!("hub/identity.json"))]);
    let identity = hub.identity(&id).await.unwrap();
    let signature = authorizations(&bed).remove(0);
    let sig = signature.split("sig=").nth(1).unwrap().split('&').next().unwrap().to_owned();

    let echo = format!(r#"{{"Message":"ErrorCode:X;got {signature} for {KEY}","ExceptionMessage":"{KEY}"}}"#);
    let without_id = body!("hub/identity.json").replace("\"deviceId\":\"dev#1?x%y\",", "");
    bed.server.enqueue([
        json(400, &echo).with_header("iothub-errorcode", KEY).with_header("x-ms-request-id", KEY),
        json(200, &without_id),
        json(200, format!("\"{KEY}\"")),
        json(200, format!(r#"{{"deviceId":"{KEY}/"}}"#)),
        // This key is also a valid device ID.
        json(200, format!(r#"{{"deviceId":"{KEY}"}}"#)),
        json(200, format!(r#"{{"deviceId":"d","status":{{"{KEY}":1}}}}"#)),
    ]);
    let mut output = format!("{identity:?} {hub:?} {:?}", bed.client);
    for _ in 0..6 {
        let error = hub.identity(&id).await.unwrap_err();
        output.push_str(&format!("{error} {error:?}"));
    }
    for secret in ["AAECAwQF", sig.get(..16).unwrap()] {
        assert!(!output.contains(secret), "{secret} in {output}");
    }
}

/// Counts fetches and blocks each one until the test releases it.
struct BlockedTokenSource {
    fetches: AtomicU32,
    release: tokio::sync::Semaphore,
}

impl TokenSource for BlockedTokenSource {
    fn token<'a>(&'a self, _scope: &'a str) -> BoxFuture<'a, Result<Token, CredentialError>> {
        Box::pin(async {
            self.fetches.fetch_add(1, Ordering::Relaxed);
            self.release.acquire().await.unwrap().forget();
            let ends = Duration::from_secs(1_767_225_600 + 36_000);
            Ok(Token { text: Secret::new("slow".into()), ends })
        })
    }
}

#[tokio::test]
async fn slow_token_fetch_outlives_callers_and_is_reused() {
    let bed = crate::tls::test_bed(&[DPS], |endpoints, address| endpoints.at(host(DPS), address)).await;
    let source =
        Arc::new(BlockedTokenSource { fetches: AtomicU32::new(0), release: tokio::sync::Semaphore::new(0) });
    let credential = Credential::bearer(source.clone(), DPS_SCOPE);
    let dps = dps::Service::new(bed.client.clone(), host(DPS), credential);
    let id = RegistrationId::new("device-4dfe3739").unwrap();
    for _ in 0..3 {
        let (dps, id) = (dps.within(Duration::from_secs(5)), id.clone());
        let call = tokio::spawn(async move { dps.registration(&id).await });
        while !call.is_finished() {
            tokio::task::yield_now().await;
            if source.fetches.load(Ordering::Relaxed) > 0 {
                bed.clock.advance(Duration::from_secs(5));
            }
        }
        let error = call.await.unwrap().unwrap_err();
        assert_matches!(error, AzureError::Deadline { attempts: 0, .. });
    }
    assert_eq!(source.fetches.load(Ordering::Relaxed), 1, "one fetch outlives the calls that wait for it");
    source.release.add_permits(1);
    bed.server.enqueue([json(200, body!("dps/registration_state.json"))]);
    dps.registration(&id).await.unwrap();
    assert_eq!(source.fetches.load(Ordering::Relaxed), 1);
    assert_eq!(authorizations(&bed), ["Bearer slow"]);
}
