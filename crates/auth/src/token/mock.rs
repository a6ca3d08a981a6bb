//! A token issuer on loopback. The gateway's tests and the integration tests include this file too.

use std::sync::{Arc, Mutex};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use berth_host::net::TcpListener;
use num_bigint::BigUint;
use ring::rand::SystemRandom;
use ring::rsa::{KeyPairComponents, PublicKeyComponents};
use ring::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _, RSA_PKCS1_SHA256, RsaKeyPair,
};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;
use tokio_rustls::{TlsAcceptor, rustls};

pub const TENANT: &str = "11111111-2222-3333-4444-555555555555";

pub struct SigningKey {
    id: String,
    pair: KeyPair,
}

enum KeyPair {
    Rsa(RsaKeyPair),
    P256(EcdsaKeyPair),
}

impl SigningKey {
    /// Returns the same RSA key on every call.
    pub fn rsa(id: &str) -> Self {
        Self::rsa_from_primes(id, [105, 179])
    }

    /// Returns an RSA key that differs from [`Self::rsa`].
    pub fn other_rsa(id: &str) -> Self {
        Self::rsa_from_primes(id, [1_397, 3_177])
    }

    /// Derives a key from the primes 2^1024 - offset, because ring cannot generate RSA keys. Anyone can
    /// compute such a key, so it protects nothing.
    fn rsa_from_primes(id: &str, offsets: [u32; 2]) -> Self {
        let [p, q] = offsets.map(|offset| (BigUint::from(1_u32) << 1_024_u32) - offset);
        let e = BigUint::from(65_537_u32);
        let d = e.modinv(&((&p - 1_u32) * (&q - 1_u32))).unwrap();
        let pair = RsaKeyPair::from_components(&KeyPairComponents {
            public_key: PublicKeyComponents { n: (&p * &q).to_bytes_be(), e: e.to_bytes_be() },
            d: d.to_bytes_be(),
            p: p.to_bytes_be(),
            q: q.to_bytes_be(),
            dP: (&d % (&p - 1_u32)).to_bytes_be(),
            dQ: (&d % (&q - 1_u32)).to_bytes_be(),
            qInv: q.modinv(&p).unwrap().to_bytes_be(),
        });
        Self { id: id.to_owned(), pair: KeyPair::Rsa(pair.unwrap()) }
    }

    pub fn p256(id: &str) -> Self {
        let (algorithm, random) = (&ECDSA_P256_SHA256_FIXED_SIGNING, SystemRandom::new());
        let pkcs8 = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
        let pair = EcdsaKeyPair::from_pkcs8(algorithm, pkcs8.as_ref(), &random).unwrap();
        Self { id: id.to_owned(), pair: KeyPair::P256(pair) }
    }

    pub fn public_jwk(&self) -> Value {
        match &self.pair {
            // Entra's form, without `alg`.
            KeyPair::Rsa(pair) => {
                let PublicKeyComponents::<Vec<u8>> { n, e } = pair.public().into();
                let [n, e] = [n, e].map(|number| URL_SAFE_NO_PAD.encode(number));
                json!({ "kty": "RSA", "use": "sig", "kid": self.id, "x5t": self.id, "n": n, "e": e, "issuer": "x" })
            }
            KeyPair::P256(pair) => {
                let point = pair.public_key().as_ref();
                let [x, y] = [&point[1..33], &point[33..]].map(|number| URL_SAFE_NO_PAD.encode(number));
                json!({ "kty": "EC", "crv": "P-256", "alg": "ES256", "kid": self.id, "x": x, "y": y })
            }
        }
    }

    pub fn token(&self, claims: &Value) -> String {
        let algorithm = if matches!(self.pair, KeyPair::Rsa(_)) { "RS256" } else { "ES256" };
        self.token_with(&json!({ "typ": "JWT", "alg": algorithm, "kid": self.id }), claims)
    }

    pub fn token_with(&self, header: &Value, claims: &Value) -> String {
        let (signed, random) = (signing_input(header, claims), SystemRandom::new());
        let signature = match &self.pair {
            KeyPair::Rsa(pair) => {
                let mut signature = vec![0; pair.public().modulus_len()];
                pair.sign(&RSA_PKCS1_SHA256, &random, signed.as_bytes(), &mut signature).unwrap();
                signature
            }
            KeyPair::P256(pair) => pair.sign(&random, signed.as_bytes()).unwrap().as_ref().to_vec(),
        };
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
    }
}

pub fn signing_input(header: &Value, claims: &Value) -> String {
    format!("{}.{}", URL_SAFE_NO_PAD.encode(header.to_string()), URL_SAFE_NO_PAD.encode(claims.to_string()))
}

#[allow(clippy::disallowed_methods, reason = "jsonwebtoken reads the real date, also in a simulation")]
pub fn now_s() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs()
}

/// Returns the claims of an Entra v1 app-only token for IoT Hub.
pub fn entra_claims(application: &str) -> Value {
    json!({
        "aud": "https://iothubs.azure.net", "iss": format!("https://sts.windows.net/{TENANT}/"), "tid": TENANT,
        "iat": now_s(), "nbf": now_s(), "exp": now_s() + 3_600, "appid": application, "oid": "o", "sub": "o",
    })
}

/// Serves a discovery document and a key set.
pub struct MockIssuer {
    pub url: String,
    pub keys_url: String,
    /// The self-signed server certificate. Empty without TLS.
    pub ca_pem: String,
    /// The initially published key, with the ID `k1`.
    pub key: SigningKey,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    discovery: Value,
    /// Status and body.
    keys: (u16, String),
    key_requests: usize,
    required_token: Option<String>,
}

impl MockIssuer {
    pub async fn start() -> Self {
        Self::listen(None, String::new()).await
    }

    pub async fn with_keys(keys: &[&SigningKey]) -> Self {
        let issuer = Self::start().await;
        issuer.publish(keys);
        issuer
    }

    pub async fn with_tls() -> Self {
        let certified = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let key = PrivatePkcs8KeyDer::from(certified.signing_key.serialize_der());
        #[expect(deprecated, reason = "the product uses ring")]
        let config =
            rustls::ServerConfig::builder_with_provider(rustls::crypto::ring::default_provider().into())
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_no_client_auth()
                .with_single_cert(vec![certified.cert.der().clone()], key.into())
                .unwrap();
        Self::listen(Some(Arc::new(config).into()), certified.cert.pem()).await
    }

    async fn listen(tls: Option<TlsAcceptor>, ca_pem: String) -> Self {
        let listener = TcpListener::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let url =
            format!("{}://{}", if tls.is_some() { "https" } else { "http" }, listener.local_addr().unwrap());
        let keys_url = format!("{url}/keys");
        let issuer = Self { url, keys_url, ca_pem, key: SigningKey::p256("k1"), state: Arc::default() };
        issuer.set_discovery(&issuer.url, &issuer.keys_url);
        issuer.publish(&[&issuer.key]);
        let state = Arc::clone(&issuer.state);
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let Some(tls) = &tls else {
                    serve(socket, &state).await;
                    continue;
                };
                if let Ok(socket) = tls.accept(socket).await {
                    serve(socket, &state).await;
                }
            }
        });
        issuer
    }

    /// Returns valid claims for the audience `berth`.
    pub fn claims(&self, subject: &str) -> Value {
        let issuer = self.state.lock().unwrap().discovery["issuer"].clone();
        json!({ "iss": issuer, "aud": ["berth"], "sub": subject, "exp": now_s() + 3_600 })
    }

    pub fn token(&self, claims: &Value) -> String {
        self.key.token(claims)
    }

    pub fn set_discovery(&self, issuer: &str, jwks_uri: &str) {
        self.state.lock().unwrap().discovery = json!({ "issuer": issuer, "jwks_uri": jwks_uri });
    }

    /// Refuses requests without this bearer token, as a Kubernetes API server does.
    pub fn require_token(&self, token: &str) {
        self.state.lock().unwrap().required_token = Some(token.to_owned());
    }

    pub fn publish(&self, keys: &[&SigningKey]) {
        let keys: Vec<Value> = keys.iter().map(|key| key.public_jwk()).collect();
        self.respond_with(200, json!({ "keys": keys }).to_string());
    }

    /// Sets the response to requests for the key set.
    pub fn respond_with(&self, status: u16, body: String) {
        self.state.lock().unwrap().keys = (status, body);
    }

    /// Returns the number of requests for the key set.
    pub fn request_count(&self) -> usize {
        self.state.lock().unwrap().key_requests
    }
}

impl State {
    fn respond(&mut self, request: &str) -> (u16, String) {
        if self
            .required_token
            .as_ref()
            .is_some_and(|token| !request.contains(&format!(": Bearer {token}\r\n")))
        {
            return (401, String::new());
        }
        match request.split(' ').nth(1) {
            Some("/.well-known/openid-configuration") => (200, self.discovery.to_string()),
            Some("/keys" | "/openid/v1/jwks") => {
                self.key_requests += 1;
                self.keys.clone()
            }
            _ => (404, String::new()),
        }
    }
}

async fn serve(mut socket: impl AsyncRead + AsyncWrite + Unpin, state: &Mutex<State>) {
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") && socket.read_buf(&mut request).await.is_ok_and(|n| n > 0) {}
    let (status, body) = state.lock().unwrap().respond(&String::from_utf8_lossy(&request));
    let head = format!("HTTP/1.1 {status} x\r\nconnection: close\r\ncontent-length: {}", body.len());
    let _ = socket.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await;
    let _ = socket.shutdown().await;
}
