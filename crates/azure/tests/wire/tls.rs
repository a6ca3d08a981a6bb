//! TLS verifies the original host name, even if its address is overridden.

use std::sync::Arc;

use berth_azure::id::{HostName, RegistrationId};
use berth_azure::{AzureError, Endpoints};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use tokio_rustls::TlsAcceptor;

use crate::bodies::body;
use crate::test_bed::{DPS, ScriptedServer, WireBed, host, json};

/// A temporary certificate authority and a server certificate that it signed.
pub struct TestCertificates {
    pub authority_pem: String,
    pub acceptor: TlsAcceptor,
}

pub fn issue_certificates(names: &[&str]) -> TestCertificates {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    let leaf = CertificateParams::new(names).unwrap().signed_by(&key, &authority).unwrap();
    let chain: Vec<CertificateDer<'static>> = vec![leaf.der().clone()];
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
    #[expect(deprecated, reason = "the product uses ring")]
    let config =
        rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .unwrap();
    TestCertificates { authority_pem: authority.pem(), acceptor: TlsAcceptor::from(Arc::new(config)) }
}

/// Creates a test bed whose server has a trusted certificate for `names`.
pub async fn test_bed(names: &[&str], route: impl FnOnce(Endpoints, HostName) -> Endpoints) -> WireBed {
    let certificates = issue_certificates(names);
    let server = ScriptedServer::tls(certificates.acceptor).await;
    let address = host(&server.address().to_string());
    let endpoints =
        route(Endpoints::public(), address).trust_pem(certificates.authority_pem.as_bytes()).unwrap();
    WireBed::with_endpoints(server, endpoints, 4)
}

fn id() -> RegistrationId {
    RegistrationId::new("device-4dfe3739").unwrap()
}

#[tokio::test]
async fn address_override_keeps_original_host_name() {
    let bed = test_bed(&[DPS], Endpoints::all_at).await;
    bed.server.enqueue(vec![json(200, body!("dps/registration_state.json")); 3]);
    for _ in 0..3 {
        bed.dps().registration(&id()).await.unwrap();
    }
    let requests = bed.server.requests();
    assert_eq!(requests[0].header("host"), Some(DPS));
    assert!(requests[0].header("authorization").unwrap().contains(&format!("sr={DPS}&")));
    assert_eq!(bed.server.connections().opened, 1);
}

#[tokio::test]
async fn certificate_for_other_name_is_rejected() {
    let bed =
        test_bed(&["localhost", "127.0.0.1", "dps-b.azure-devices-provisioning.net"], Endpoints::all_at)
            .await;
    let error = bed.dps().attempts(1).registration(&id()).await.unwrap_err();
    assert!(matches!(error, AzureError::Connect { .. }) && error.to_string().contains("TLS with"), "{error}");
    assert_eq!(error.failed_connect_step(), Some(berth_azure::ConnectStep::Tls));
    assert!(bed.server.requests().is_empty());
}

#[tokio::test]
async fn unknown_authority_is_rejected() {
    let certificates = issue_certificates(&[DPS]);
    let unrelated = issue_certificates(&[DPS]);
    let server = ScriptedServer::tls(certificates.acceptor).await;
    let endpoints = Endpoints::public()
        .all_at(host(&server.address().to_string()))
        .trust_pem(unrelated.authority_pem.as_bytes())
        .unwrap();
    let bed = WireBed::with_endpoints(server, endpoints, 4);
    let error = bed.dps().attempts(1).registration(&id()).await.unwrap_err();
    assert!(matches!(error, AzureError::Connect { .. }) && error.is_retryable(), "{error}");
    assert!(bed.server.requests().is_empty());
}

#[tokio::test]
async fn tls_is_used_by_default() {
    // A server without TLS, at an address that was not marked as plain.
    let server = ScriptedServer::plain().await;
    let endpoints = Endpoints::public().all_at(host(&server.address().to_string()));
    let bed = WireBed::with_endpoints(server, endpoints, 4);
    bed.server.enqueue([json(200, body!("dps/registration_state.json"))]);
    // The server cannot parse the TLS handshake as HTTP and keeps waiting, so the call times out.
    let dps = bed.dps().attempts(1);
    let call = tokio::spawn(async move { dps.registration(&id()).await });
    while !call.is_finished() {
        tokio::task::yield_now().await;
        bed.clock.advance(std::time::Duration::from_secs(1));
    }
    call.await.unwrap().unwrap_err();
    assert!(bed.server.requests().is_empty());
}

#[tokio::test]
async fn authority_is_loaded_from_file() {
    let certificates = issue_certificates(&[DPS]);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("ca.pem");
    std::fs::write(&path, &certificates.authority_pem).unwrap();
    let server = ScriptedServer::tls(certificates.acceptor).await;
    let endpoints =
        Endpoints::public().at(host(DPS), host(&server.address().to_string())).trust_file(&path).unwrap();
    let bed = WireBed::with_endpoints(server, endpoints, 4);
    bed.server.enqueue([json(200, body!("dps/registration_state.json"))]);
    bed.dps().registration(&id()).await.unwrap();
}
