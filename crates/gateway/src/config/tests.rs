use std::assert_matches;
use std::collections::BTreeMap;
use std::time::Duration;

use super::*;

fn config_with(edit: impl FnOnce(&mut Settings)) -> Result<Config, ConfigError> {
    let policy = PolicySettings { primary_key: Some("env:KEY".to_owned()), ..PolicySettings::default() };
    let mut settings =
        Settings { policies: Some(BTreeMap::from([("service".to_owned(), policy)])), ..Settings::default() };
    edit(&mut settings);
    Config::from_settings(settings)
}

#[test]
fn defaults_need_only_a_policy_and_use_loopback() {
    let config = config_with(|_| ()).unwrap();
    assert!(config.listen.ip().is_loopback() && config.http_listen.ip().is_loopback());
    assert_eq!(config.timeout, Duration::from_secs(30));
    let error = Config::from_settings(Settings::default()).unwrap_err().to_string();
    assert!(error.contains("policies are required"), "{error}");
}

#[test]
fn invalid_first_step_names_the_allowed_forms() {
    let error = berth_edge::config_file::from_toml::<Settings>("first_step = 'bounded:11m'").err().unwrap();
    assert!(
        error.contains("`first_step` has an invalid value; expected `linearizable`, `local` or"),
        "{error}"
    );
}

#[test]
fn non_loopback_address_requires_tls_or_insecure() {
    let open = |settings: &mut Settings| settings.listen = Some("0.0.0.0:443".to_owned());
    let tls = || TlsSettings { certificate_file: Some("c".into()), key_file: Some("k".into()) };
    assert_eq!(config_with(open).unwrap_err().setting, "listen");
    assert!(config_with(|s| (open(s), s.tls = tls()).1).is_ok());
    assert!(config_with(|s| (open(s), s.insecure = Some(true)).1).is_ok());
    let probes = |settings: &mut Settings| settings.http_listen = Some("0.0.0.0:80".to_owned());
    assert_eq!(config_with(|s| (probes(s), s.tls = tls()).1).unwrap_err().setting, "http_listen");
    assert!(config_with(|s| (probes(s), s.insecure = Some(true)).1).is_ok());
}

#[test]
fn amqp_address_follows_listen_and_is_validated() {
    let config = config_with(|s| s.listen = Some("[::1]:443".to_owned())).unwrap();
    assert_eq!(config.amqp_listen.unwrap().address.to_string(), "[::1]:5671");
    for invalid in ["0.0.0.0:5671", "5671"] {
        let error = config_with(|s| s.amqp_listen = Some(invalid.to_owned())).unwrap_err();
        assert_eq!(error.setting, "amqp_listen");
    }
}

#[test]
fn errors_name_setting_and_hide_secrets() {
    const SECRET: &str = "HostName=h;SharedAccessKey=topsecret";
    let cases: [(Result<Config, ConfigError>, &str); 8] = [
        (config_with(|s| s.listen = Some("nowhere".to_owned())), "listen"),
        (config_with(|s| s.hosts = Some(Vec::new())), "hosts"),
        (config_with(|s| s.timeout_seconds = Some(0)), "timeout_seconds"),
        (config_with(|s| s.limits.calls = Some(0)), "limits.calls"),
        (config_with(|s| s.tls.key_file = Some("k".into())), "tls.key_file"),
        (
            config_with(|s| {
                s.azure.hub_credentials = Some(BTreeMap::from([(SECRET.to_owned(), "env:A".to_owned())]))
            }),
            "azure.hub_credentials",
        ),
        (
            config_with(|s| {
                s.azure.hub_credentials = Some(BTreeMap::from([("h".to_owned(), SECRET.to_owned())]))
            }),
            "azure.hub_credentials",
        ),
        (
            config_with(|s| {
                let policy =
                    PolicySettings { primary_key: Some(SECRET.to_owned()), ..PolicySettings::default() };
                s.policies = Some(BTreeMap::from([("p".to_owned(), policy)]));
            }),
            "policies",
        ),
    ];
    for (error, setting) in cases {
        let error = error.unwrap_err();
        assert_eq!(error.setting, setting);
        assert!(!error.to_string().contains("topsecret"), "{error}");
    }
}

const TENANT: &str = "11111111-2222-3333-4444-555555555555";

#[test]
fn entra_settings_and_callers_are_validated() {
    let policy_for = |callers: &[&str]| PolicySettings {
        callers: Some(callers.iter().map(|caller| (*caller).to_owned()).collect()),
        ..PolicySettings::default()
    };
    let entra_config = |callers: &[&str], edit: fn(&mut EntraSettings)| {
        config_with(|settings| {
            settings.policies = Some(BTreeMap::from([("p".to_owned(), policy_for(callers))]));
            settings.entra.tenant = Some(TENANT.to_uppercase());
            edit(&mut settings.entra);
        })
    };
    let app = format!("app:{}", TENANT.to_uppercase());
    let config = entra_config(&[&app, "role:Fleet.Reader"], |_| ()).unwrap();
    let callers = [Caller::Application(TENANT.to_owned()), Caller::Role("Fleet.Reader".to_owned())];
    assert_eq!(config.policies[0].callers, callers);
    let entra = config.entra.unwrap();
    assert_eq!(entra.audiences, ["https://iothubs.azure.net"]);
    assert!(entra.issuers.iter().all(|issuer| issuer.contains(TENANT)));
    let published = format!("/{TENANT}/discovery/v2.0/keys");
    assert_matches!(&entra.keys, JwksLocation::Url { path, is_plain: false, .. } if *path == published);
    let loopback =
        entra_config(&[&app], |entra| entra.keys_url = Some("http://127.0.0.1:80/k?v=1".to_owned())).unwrap();
    assert_matches!(loopback.entra.unwrap().keys, JwksLocation::Url { is_plain: true, .. });

    let error_for = |callers: &[&str], edit| entra_config(callers, edit).unwrap_err().to_string();
    for (message, reason) in [
        (error_for(&[&app], |entra| entra.tenant = None), "entra.tenant"),
        (error_for(&[&app], |entra| entra.tenant = Some("common".to_owned())), "tenant's ID"),
        (error_for(&[&app], |entra| entra.audiences = Some(Vec::new())), "entra.audiences"),
        (error_for(&[&app], |entra| entra.keys_url = Some("http://example.com/k".to_owned())), "use https"),
        (error_for(&[&app], |entra| entra.keys_url = Some("example.com".to_owned())), "https://HOST/PATH"),
        (
            error_for(&[&app], |entra| entra.keys_url = Some("https://me:secret@a.b/".to_owned())),
            "(not shown)",
        ),
        (error_for(&[], |_| ()), "needs a primary_key"),
        (error_for(&[&app, "app:secret"], |_| ()), "caller 2 must be"),
        (error_for(&["role:"], |_| ()), "caller 1 must be"),
    ] {
        assert!(message.contains(reason) && !message.contains("secret"), "{reason}: {message}");
    }
}
