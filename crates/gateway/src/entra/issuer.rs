//! A mock of Microsoft Entra ID that signs tokens and publishes its keys. The gateway's integration tests
//! include this file too.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use ring::rand::SystemRandom;
use ring::rsa::PublicKeyComponents;
use ring::signature::{RSA_PKCS1_SHA256, RsaKeyPair};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

pub(crate) const TENANT: &str = "11111111-2222-3333-4444-555555555555";
pub(crate) const AUDIENCE: &str = "https://iothubs.azure.net";

/// Signs tokens with one key.
pub(crate) struct Issuer {
    id: String,
    key: RsaKeyPair,
}

impl Issuer {
    /// Generates the key with `openssl`, because ring cannot generate RSA keys.
    pub(crate) fn new(id: &str) -> Self {
        let arguments = ["genpkey", "-algorithm", "RSA", "-pkeyopt", "rsa_keygen_bits:2048"];
        let output = std::process::Command::new("openssl").args(arguments).output();
        let output = output.expect("this test needs the command `openssl`");
        let pem = String::from_utf8(output.stdout).unwrap();
        let text: String = pem.lines().filter(|line| !line.starts_with('-')).collect();
        Self { id: id.to_owned(), key: RsaKeyPair::from_pkcs8(&STANDARD.decode(text).unwrap()).unwrap() }
    }

    /// Returns the public key as Entra publishes it, without `alg`.
    pub(crate) fn public_jwk(&self) -> Value {
        let PublicKeyComponents::<Vec<u8>> { n, e } = self.key.public().into();
        let [n, e] = [n, e].map(|number| URL_SAFE_NO_PAD.encode(number));
        json!({ "kty": "RSA", "use": "sig", "kid": self.id, "x5t": self.id, "n": n, "e": e, "issuer": "x" })
    }

    pub(crate) fn token(&self, claims: &Value) -> String {
        self.token_with(&json!({ "typ": "JWT", "alg": "RS256", "kid": self.id }), claims)
    }

    pub(crate) fn token_with(&self, header: &Value, claims: &Value) -> String {
        let signed = signing_input(header, claims);
        let mut signature = vec![0; self.key.public().modulus_len()];
        let random = SystemRandom::new();
        self.key.sign(&RSA_PKCS1_SHA256, &random, signed.as_bytes(), &mut signature).unwrap();
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
    }
}

pub(crate) fn signing_input(header: &Value, claims: &Value) -> String {
    format!("{}.{}", URL_SAFE_NO_PAD.encode(header.to_string()), URL_SAFE_NO_PAD.encode(claims.to_string()))
}

pub(crate) fn now_s() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs()
}

/// Returns the claims of a v1 app-only token.
pub(crate) fn claims(application: &str) -> Value {
    json!({
        "aud": AUDIENCE, "iss": format!("https://sts.windows.net/{TENANT}/"), "tid": TENANT, "ver": "1.0",
        "iat": now_s(), "nbf": now_s(), "exp": now_s() + 3_600, "appid": application, "oid": "o", "sub": "o",
    })
}

/// Serves a key set on loopback.
pub(crate) struct Publisher {
    pub(crate) url: String,
    request_count: Arc<AtomicUsize>,
    /// Status and body.
    response: Arc<std::sync::Mutex<(u16, String)>>,
}

impl Publisher {
    pub(crate) async fn start(issuers: &[&Issuer]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/keys", listener.local_addr().unwrap());
        let publisher = Self { url, request_count: Arc::default(), response: Arc::default() };
        publisher.publish(issuers);
        let (request_count, response) =
            (Arc::clone(&publisher.request_count), Arc::clone(&publisher.response));
        tokio::spawn(async move {
            while let Ok((mut socket, _)) = listener.accept().await {
                let mut request = Vec::new();
                while !request.ends_with(b"\r\n\r\n")
                    && socket.read_buf(&mut request).await.is_ok_and(|n| n > 0)
                {}
                request_count.fetch_add(1, Ordering::SeqCst);
                let (status, body) = response.lock().unwrap().clone();
                let head =
                    format!("HTTP/1.1 {status} x\r\nconnection: close\r\ncontent-length: {}", body.len());
                let _ = socket.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await;
            }
        });
        publisher
    }

    pub(crate) fn publish(&self, issuers: &[&Issuer]) {
        let keys: Vec<Value> = issuers.iter().map(|issuer| issuer.public_jwk()).collect();
        self.respond_with(200, json!({ "keys": keys }).to_string());
    }

    pub(crate) fn respond_with(&self, status: u16, body: String) {
        *self.response.lock().unwrap() = (status, body);
    }

    pub(crate) fn request_count(&self) -> usize {
        self.request_count.load(Ordering::SeqCst)
    }
}
