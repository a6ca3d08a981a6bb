//! Microsoft Entra tokens and disabled local authentication.

use crate::support::*;

const PROFILE: &str =
    "/subscriptions/s-1/resourceGroups/g-1/providers/Microsoft.Network/trafficmanagerprofiles/fleet";
/// Audience, host, path, and the status of an authorized GET.
const SERVICES: [(&str, &str, &str, u16); 4] = [
    ("https://iothubs.azure.net", HUB_A, "/devices/x", 404),
    ("https://azure-devices-provisioning.net", DPS, "/enrollments/x", 404),
    ("https://management.azure.com", ARM, PROFILE, 200),
    ("https://management.chinacloudapi.cn", "management.chinacloudapi.cn", PROFILE, 200),
];

#[tokio::test]
async fn token_is_valid_for_its_audience_until_it_expires() {
    let stage = Stage::with(&format!("{CONFIG}[entra]\nidentity_header = 'h'\ntoken_lifetime_s = 60")).await;
    for (audience, host, path, _) in SERVICES {
        let target = format!("/msi/token?resource={audience}");
        stage.send("GET", "localhost", &target, ask()).await.expect(401);
        let issued = stage.send("GET", "localhost", &target, ask().with("x-identity-header", "h")).await;
        let token = issued.body["access_token"].as_str().unwrap();
        let bearer = ask().with("authorization", format!("Bearer {token}"));
        stage
            .call("GET", host, path, ask().with("authorization", format!("Bearer {token}x")))
            .await
            .expect(401);
        stage.advance_ms(59_000);
        for (expected, host, path, status) in SERVICES {
            let status = if expected == audience { status } else { 401 };
            stage.call("GET", host, path, bearer.clone()).await.expect(status);
        }
        stage.advance_ms(1_000);
        stage.call("GET", host, path, bearer).await.expect(401);
    }
}

#[tokio::test]
async fn disabled_local_auth_rejects_keys_and_accepts_tokens() {
    let stage = Stage::changed(|config| {
        config.hubs[0].disable_local_auth = true;
        config.dps[0].disable_local_auth = true;
    })
    .await;
    for (_, host, path, status) in &SERVICES[..2] {
        stage.call("GET", host, path, ask()).await.expect(401);
        stage
            .call("GET", host, path, ask().with("authorization", "Bearer owner-token"))
            .await
            .expect(*status);
    }
    stage.call("GET", HUB_B, "/devices/x", ask()).await.expect(404);
}
