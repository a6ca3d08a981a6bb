use std::time::Duration;

use berth_azure::Endpoints;
use serde_json::json;

use super::mock::{MockIssuer, SigningKey};
use super::*;

fn new_verifier(issuer: &MockIssuer) -> TokenVerifier {
    let config = VerifierConfig {
        issuers: vec![issuer.url.clone()],
        audiences: vec!["berth".to_owned()],
        is_entra: false,
        refresh_interval_min: Duration::from_secs(60),
    };
    let endpoints = Endpoints::public().trust_pem(issuer.ca_pem.as_bytes()).unwrap_or_default();
    let location = KeyLocation::Discovery(IssuerUrl::parse(&issuer.url).unwrap());
    TokenVerifier::new(config, KeyFetcher { location, endpoints, ca_file: None }, |_| ())
}

async fn verify(verifier: &TokenVerifier, token: &str) -> Result<(), TokenError> {
    verifier.prefetch_key(token).await;
    verifier.verify(token).map(drop)
}

async fn reset_rate_limit(verifier: &TokenVerifier) {
    *verifier.keys.last_refresh.lock().await = None;
}

#[tokio::test]
async fn key_rotation_is_picked_up_with_rate_limit() {
    let (issuer, next) = (MockIssuer::start().await, SigningKey::p256("k2"));
    let verifier = new_verifier(&issuer);
    let (old_token, new_token) = (issuer.token(&issuer.claims("a")), next.token(&issuer.claims("a")));
    // Concurrent callers share the first fetch.
    assert_eq!(tokio::join!(verify(&verifier, &old_token), verify(&verifier, &old_token)), (Ok(()), Ok(())));
    issuer.publish(&[&next]);
    for _ in 0..5 {
        verifier.refresh_if_due();
        assert_eq!(verify(&verifier, &new_token).await, Err(TokenError::UnknownKey));
    }
    assert_eq!(issuer.request_count(), 1, "refreshes are rate-limited");
    reset_rate_limit(&verifier).await;
    // A cancelled caller does not cancel the refresh.
    tokio::select! {
        biased;
        () = verifier.prefetch_key(&new_token) => unreachable!("a fetch takes more than one poll"),
        () = std::future::ready(()) => {}
    }
    assert!(verifier.keys.last_refresh.lock().await.is_some());
    assert_eq!(verify(&verifier, &new_token).await, Ok(()));
    assert_eq!(issuer.request_count(), 2);
    assert_eq!(verify(&verifier, &old_token).await, Err(TokenError::UnknownKey));
}

#[tokio::test]
async fn failed_refresh_keeps_cached_keys() {
    let issuer = MockIssuer::start().await;
    let verifier = new_verifier(&issuer);
    let token = issuer.token(&issuer.claims("a"));
    let unknown = SigningKey::p256("k2").token(&issuer.claims("a"));
    assert_eq!(verify(&verifier, &token).await, Ok(()));
    let too_long = " ".repeat(300_000);
    for (status, body, problem) in [
        (500, "{}", "returned 500"),
        (200, "no JSON", "not a JSON Web Key Set"),
        (200, r#"{"keys":[]}"#, "has no RSA or P-256 key"),
        (200, too_long.as_str(), "returned more than"),
    ] {
        issuer.respond_with(status, body.to_owned());
        reset_rate_limit(&verifier).await;
        assert_eq!(verify(&verifier, &unknown).await, Err(TokenError::KeysUnavailable));
        assert!(verifier.problem().unwrap().contains(problem), "{:?}", verifier.problem());
        assert_eq!(verify(&verifier, &token).await, Ok(()));
    }
}

#[tokio::test]
async fn unusable_keys_are_skipped() {
    let issuer = MockIssuer::start().await;
    let mut encryption = SigningKey::p256("k2").public_jwk();
    encryption["use"] = json!("enc");
    let symmetric = json!({ "kty": "oct", "kid": "k3", "k": "AAAA" });
    let keys = json!({ "keys": [encryption, symmetric, { "kty": "future" }, issuer.key.public_jwk()] });
    issuer.respond_with(200, keys.to_string());
    assert_eq!(new_verifier(&issuer).probe_keys().await, Ok(1));
}

#[tokio::test]
async fn discovery_rejects_another_issuer_and_plain_keys() {
    let (issuer, plain) = (MockIssuer::with_tls().await, MockIssuer::start().await);
    let verifier = new_verifier(&issuer);
    assert_eq!(verifier.probe_keys().await, Ok(1));
    issuer.set_discovery(&plain.url, &issuer.keys_url);
    assert!(verifier.probe_keys().await.unwrap_err().contains("identifies itself as"));
    issuer.set_discovery(&issuer.url, &plain.keys_url);
    assert!(verifier.probe_keys().await.unwrap_err().contains("not an https URL"));
}

#[test]
fn claims_support_paths_lists_and_scopes() {
    let claims = json!({
        "realm_access": { "roles": ["a", "b"] }, "https://corp.example/team": "iot ops", "scope": "read write",
        "email": "anna@corp.example", "email_verified": false,
    });
    let claims: Claims = serde_json::from_value(claims).unwrap();
    assert_eq!(claims.values("realm_access.roles"), ["a", "b"]);
    assert_eq!(claims.values("https://corp.example/team"), ["iot ops"]);
    assert_eq!(claims.values("scope"), ["read", "write"]);
    assert!(claims.values("email").is_empty());
}

#[test]
fn static_token_hash_is_sha256() {
    let text = "sha256:ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    assert_eq!(StaticTokenHash::of("abc").to_string(), text);
    assert_eq!(StaticTokenHash::parse(text), Some(StaticTokenHash::of("abc")));
    assert_eq!(StaticTokenHash::parse(&StaticTokenHash::of("").to_string()), None);
}
