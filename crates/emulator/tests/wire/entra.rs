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
    let bed =
        EmulatorBed::from_toml(&format!("{CONFIG}[entra]\nidentity_header = 'h'\ntoken_lifetime_s = 60"))
            .await;
    for (audience, host, path, _) in SERVICES {
        let target = format!("/msi/token?resource={audience}");
        bed.send("GET", "localhost", &target, request()).await.expect(401);
        let issued =
            bed.send("GET", "localhost", &target, request().with_header("x-identity-header", "h")).await;
        let token = issued.body["access_token"].as_str().unwrap();
        let bearer = request().with_header("authorization", format!("Bearer {token}"));
        bed.call("GET", host, path, request().with_header("authorization", format!("Bearer {token}x")))
            .await
            .expect(401);
        bed.advance_ms(59_000);
        for (expected, host, path, status) in SERVICES {
            let status = if expected == audience { status } else { 401 };
            bed.call("GET", host, path, bearer.clone()).await.expect(status);
        }
        bed.advance_ms(1_000);
        bed.call("GET", host, path, bearer).await.expect(401);
    }
}

#[tokio::test]
async fn disabled_local_auth_rejects_keys_and_accepts_tokens() {
    let bed = EmulatorBed::with_config(|config| {
        config.hubs[0].disable_local_auth = true;
        config.dps[0].disable_local_auth = true;
    })
    .await;
    for (_, host, path, status) in &SERVICES[..2] {
        bed.call("GET", host, path, request()).await.expect(401);
        bed.call("GET", host, path, request().with_header("authorization", "Bearer owner-token"))
            .await
            .expect(*status);
    }
    bed.call("GET", HUB_B, "/devices/x", request()).await.expect(404);
}
