//! Gateway authentication with Microsoft Entra ID access tokens.

use std::sync::Arc;

use berth_azure::hub::{self, DeviceStatus, Identity};
use berth_azure::id::HostName;
use berth_azure::{Credential, Endpoints, HUB_SCOPE, IfMatch, KeySource, StoredToken, System, Transport};
use berth_gateway::config::{EntraSettings, TlsSettings};
use berth_sim::{apply, simulated};
use berth_tests::issuer::{MockIssuer, SigningKey, TENANT, entra_claims as claims};

use super::{GatewayTest, HOST, device};
use crate::bed::HUBS;

const READER: &str = "aaaaaaaa-0000-0000-0000-000000000001";
const UNAUTHORIZED: &str = "aaaaaaaa-0000-0000-0000-000000000002";

#[apply(simulated!)]
async fn access_token_grants_only_the_callers_policy() {
    let issuer = SigningKey::rsa("k1");
    let publisher = MockIssuer::with_keys(&[&issuer]).await;
    let certified = rcgen::generate_simple_self_signed([HOST.to_owned()]).unwrap();
    let files = tempfile::tempdir().unwrap();
    let (certificate_file, key_file) = (files.path().join("cert.pem"), files.path().join("key.pem"));
    std::fs::write(&certificate_file, certified.cert.pem()).unwrap();
    std::fs::write(&key_file, certified.signing_key.serialize_pem()).unwrap();
    let test = GatewayTest::with_settings(|settings| {
        settings.tls = TlsSettings { certificate_file: Some(certificate_file), key_file: Some(key_file) };
        settings.entra = EntraSettings {
            tenant: Some(TENANT.to_owned()),
            keys_url: Some(publisher.keys_url.clone()),
            ..EntraSettings::default()
        };
        let reader = settings.policies.as_mut().unwrap().get_mut("reader").unwrap();
        reader.callers = Some(vec![format!("app:{READER}")]);
    })
    .await;
    test.bed.seed_and_assign("a-", HUBS[0], 1).await;
    let address = HostName::new(&test.gateway.addresses().calls.to_string()).unwrap();
    let host = HostName::new(HOST).unwrap();
    let endpoints =
        Endpoints::public().at(host.clone(), address).trust_pem(certified.cert.pem().as_bytes()).unwrap();
    let app = |name: &str, token: String| {
        let file = files.path().join(name);
        std::fs::write(&file, token).unwrap();
        let source = StoredToken::new(KeySource::File(file), Arc::new(System::new()));
        let transport = Transport::new(endpoints.clone()).unwrap();
        let client = berth_azure::Client::new(transport, Arc::new(System::new())).attempts(1);
        hub::Service::new(client, host.clone(), Credential::bearer(Arc::new(source), HUB_SCOPE))
    };
    let id = device("a-000000");
    let reader = app("reader", issuer.token(&claims(READER)));
    let identity = reader.identity(&id).await.unwrap();
    // The reader may only read identities. A caller without a policy has no access.
    let disabled = Identity { status: Some(DeviceStatus::Disabled), ..identity };
    let unauthorized = app("unauthorized", issuer.token(&claims(UNAUTHORIZED)));
    for error in [
        reader.put_identity(&disabled, &IfMatch::Any).await.unwrap_err(),
        reader.twin(&id).await.unwrap_err(),
        unauthorized.identity(&id).await.unwrap_err(),
    ] {
        let details = error.details().unwrap();
        assert_eq!((details.status, details.name.as_deref()), (401, Some("IotHubUnauthorized")), "{error}");
    }
    let forged = app("forged", SigningKey::other_rsa("k1").token(&claims(READER)));
    let error = forged.identity(&id).await.unwrap_err();
    assert_eq!(error.details().unwrap().name.as_deref(), Some("IotHubUnauthorized"), "{error}");
    let metrics = test.gateway.metrics().unwrap();
    assert!(metrics.contains("berth_gateway_token_key_reads_total{outcome=\"ok\"} 1"), "{metrics}");
    test.stop().await;
}
