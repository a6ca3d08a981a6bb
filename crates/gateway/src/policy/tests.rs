use proptest::prelude::*;

use super::*;

/// The key is the bytes 0 to 31. The signature is for `localhost:8443` and expires at `EXPIRY`.
const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
const SIGNATURE: &str = "SharedAccessSignature sr=localhost:8443&sig=S8xWU4Bh81c5n9pM5HtX79X96b3UBB%2FMbHxdf9dyj14%3D\
                    &skn=service&se=1767225600";
const EXPIRY: Duration = Duration::from_secs(1_767_225_600);

struct PolicyBed {
    policies: Authorizer,
    folder: tempfile::TempDir,
}

fn fixture(hosts: &[&str]) -> PolicyBed {
    let folder = tempfile::tempdir().unwrap();
    let policy = |name: &str, permissions: &[Permission]| {
        let file = folder.path().join(name);
        std::fs::write(&file, KEY).unwrap();
        PolicyConfig {
            name: name.to_owned(),
            permissions: permissions.to_vec(),
            keys: vec![KeySource::File(file)],
            callers: Vec::new(),
        }
    };
    let configs = [
        policy("service", &[Permission::ServiceConnect]),
        policy("registryRead", &[Permission::RegistryRead]),
    ];
    let hosts = hosts.iter().map(|host| HostName::new(host).unwrap()).collect();
    PolicyBed { policies: Authorizer::new(hosts, &configs, None).unwrap(), folder }
}

impl PolicyBed {
    fn check(
        &self,
        header: &str,
        permission: Permission,
        now: Duration,
    ) -> Result<(), (HubErrorCode, String)> {
        let headers = [(AUTHORIZATION, header.parse().unwrap())].into_iter().collect();
        let checked = self.policies.check_at(&headers, permission, &["twins", "d1"], now);
        checked.map(drop).map_err(|error| (error.code, error.message))
    }
}

#[test]
fn signature_grants_policy_permissions_until_expiry() {
    let fixture = fixture(&["gateway.example", "localhost"]);
    assert_eq!(fixture.check(SIGNATURE, Permission::ServiceConnect, EXPIRY), Ok(()));
    assert_eq!(fixture.check(SIGNATURE, Permission::ServiceConnect, EXPIRY + SKEW), Ok(()));
    let refused = |header: &str, permission, now| fixture.check(header, permission, now).unwrap_err();
    let expired = refused(SIGNATURE, Permission::ServiceConnect, EXPIRY + SKEW + Duration::from_secs(1));
    assert!(expired.1.contains("has expired"), "{expired:?}");
    let (code, message) = refused(SIGNATURE, Permission::RegistryRead, EXPIRY);
    assert_eq!(code, HubErrorCode::IotHubUnauthorizedAccess);
    assert!(message.contains("RegistryRead"));
    // The error does not reveal whether the policy exists.
    let (_, wrong_key) = refused(&SIGNATURE.replace("S8x", "S8y"), Permission::ServiceConnect, EXPIRY);
    let (_, no_policy) =
        refused(&SIGNATURE.replace("skn=service", "skn=nobody"), Permission::ServiceConnect, EXPIRY);
    assert_eq!(wrong_key, no_policy);
    assert!(refused("Bearer abc", Permission::ServiceConnect, EXPIRY).1.contains("SharedAccessSignature"));
    let missing = fixture.policies.check_at(&HeaderMap::new(), Permission::ServiceConnect, &[], EXPIRY);
    assert_eq!(missing.unwrap_err().message, "Authorization header missing");
}

#[test]
fn extreme_expiry_and_clock_values_are_accepted() {
    let fixture = fixture(&["localhost"]);
    let endless = "SharedAccessSignature sr=localhost:8443&sig=371oiLj5reFExiP7jM%2BxB3kmRNjJF0D1O5q5NrnrmSY%3D\
                   &skn=service&se=18446744073709551615";
    assert_eq!(fixture.check(endless, Permission::ServiceConnect, EXPIRY), Ok(()));
    assert_eq!(fixture.check(SIGNATURE, Permission::ServiceConnect, Duration::ZERO), Ok(()));
}

#[test]
fn signature_for_another_host_is_rejected() {
    let fixture = fixture(&["gateway.example"]);
    let (_, message) = fixture.check(SIGNATURE, Permission::ServiceConnect, EXPIRY).unwrap_err();
    assert!(message.contains("another host"), "{message}");
}

#[tokio::test]
async fn key_reload_applies_rotation_and_survives_missing_file() {
    let fixture = fixture(&["localhost"]);
    let file = fixture.folder.path().join("service");
    std::fs::remove_file(&file).unwrap();
    fixture.policies.reload_keys().await;
    assert_eq!(fixture.check(SIGNATURE, Permission::ServiceConnect, EXPIRY), Ok(()));
    std::fs::write(&file, "Hx4dHBsaGRgXFhUUExIREA8ODQwLCgkIBwYFBAMCAQA=").unwrap();
    assert_eq!(
        fixture.check(SIGNATURE, Permission::ServiceConnect, EXPIRY),
        Ok(()),
        "the old key is still cached"
    );
    fixture.policies.reload_keys().await;
    assert!(fixture.check(SIGNATURE, Permission::ServiceConnect, EXPIRY).is_err());
}

proptest! {
    #[test]
    fn signature_covers_exactly_its_path_prefix(
        requested in proptest::collection::vec("[a-zA-Z]{1,2}", 0..5),
        signed in proptest::collection::vec("[a-zA-Z]{1,2}", 0..5),
        take in 0..5usize,
        port in proptest::option::of(1..u16::MAX),
        slash in any::<bool>(),
    ) {
        let fixture = fixture(&["gateway.example"]);
        let segments: Vec<&str> = requested.iter().map(String::as_str).collect();
        let resource = |path: &[String]| {
            let port = port.map(|port| format!(":{port}")).unwrap_or_default();
            let path: String = path.iter().map(|part| format!("/{part}")).collect();
            format!("Gateway.Example{port}{path}{}", if slash { "/" } else { "" })
        };
        prop_assert!(fixture.policies.covers(&resource(&requested[..take.min(requested.len())]), &segments));
        prop_assert_eq!(fixture.policies.covers(&resource(&signed), &segments), requested.starts_with(&signed));
        let other_host = format!("x{}", resource(&signed));
        prop_assert!(!fixture.policies.covers(&other_host, &segments));
    }
}

#[test]
fn key_renewal_needs_a_token_for_all_devices() {
    let route = crate::route::Route::parse(&http::Method::POST, "/devices/keys/regenerate").unwrap();
    assert_eq!(route.resource(), ["devices"]);
}
