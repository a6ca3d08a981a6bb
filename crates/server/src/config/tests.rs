use super::*;

fn flags(edit: impl FnOnce(&mut Settings)) -> Settings {
    let mut settings = Settings::default();
    edit(&mut settings);
    settings
}

#[test]
fn default_is_single_node_on_loopback() {
    let config = Config::from_settings(Settings::default()).unwrap();
    assert_eq!(config.start, StartMode::Single);
    assert_eq!(config.data_dir, PathBuf::from("berth-data"));
    assert!(
        [config.listen, config.peer_listen, config.http_listen].iter().all(|addr| addr.ip().is_loopback())
    );
}

#[test]
fn file_with_too_many_tables_is_refused() {
    let error = Settings::from_toml(&format!("a = [{}]", "{},".repeat(100_000))).unwrap_err();
    assert!(error.contains("the limit of 100000"), "{error}");
}

#[test]
fn quota_out_of_range_is_rejected() {
    for setting in ["dps_operations_per_minute", "dps_registrations_per_minute", "hub_quota_factors"] {
        let settings = Settings::from_toml(&format!("[azure.{setting}]\nname = 0")).unwrap();
        let error = Config::from_settings(settings).unwrap_err().to_string();
        assert!(error.contains(setting) && error.contains("for `name`"), "{error}");
    }
}

#[test]
fn unknown_settings_are_refused() {
    let problem = Settings::from_toml("node_nam = \"x\"").unwrap_err();
    assert!(problem.contains("node_nam"), "{problem}");
}

#[test]
fn errors_name_setting_and_problem() {
    let cases: [(Settings, &str, &str); 7] = [
        (flags(|s| s.listen = Some("0.0.0.0:1".into())), "listen", "insecure"),
        (flags(|s| s.listen = Some("nowhere".into())), "listen", "IP:port"),
        (flags(|s| s.bootstrap = Some("n1".into())), "bootstrap", "NAME=PEER_ADDRESS"),
        (flags(|s| s.bootstrap = Some("n2=127.0.0.1:1".into())), "node_name", "not in the bootstrap list"),
        (flags(|s| s.join = Some("host".into())), "join", "host:port"),
        (flags(|s| s.raft.heartbeat_ms = Some(90)), "raft.heartbeat_ms", "half"),
        (flags(|s| s.limits.lookups = Some(0)), "limits.lookups", "1 to"),
    ];
    for (settings, setting, part) in cases {
        let text = Config::from_settings(settings).unwrap_err().to_string();
        assert!(text.contains(setting) && text.contains(part), "{text}");
    }
}

#[test]
fn wildcard_address_requires_advertise() {
    let wildcard = |s: &mut Settings| (s.listen, s.insecure) = (Some("0.0.0.0:7400".into()), Some(true));
    assert!(Config::from_settings(flags(wildcard)).is_err());
    let advertised = flags(|s| {
        wildcard(s);
        s.advertise = Some("berth-1.example:7400".into());
    });
    assert!(Config::from_settings(advertised).is_ok());
}

#[test]
fn parse_error_names_line_and_setting_but_no_value() {
    for (text, expected) in [
        ("node_name = 'n'\nlisten = 1", "line 2: `listen` has an invalid value; expected a string"),
        (
            "[azure]\nhook_secret = ['topsecret']",
            "line 2: `hook_secret` has an invalid value; expected a string",
        ),
        (
            "[azure]\nhub_credentials = 'topsecret'",
            "line 2: `hub_credentials` has an invalid value; expected a map",
        ),
        ("[limits]\nbulk = 'topsecret, expected a'", "line 2: `bulk` has an invalid value; expected usize"),
        ("[azure]\nhook_secret = 'topsecret", "line 2: `hook_secret` has an invalid value; expected `'`"),
        (
            "[azure]\ncloud = 'topsecret'",
            "line 2: `cloud` has an invalid value; expected one of `public`, `gov",
        ),
        ("[azure]\n[limits]\n[azure]", "line 3: this table or setting is already defined"),
        ("node_name = 'a'\nnode_name = 'topsecret'", "line 2: this table or setting is already defined"),
        ("[azure]\ntopsecret Text", "line 2: expected TOML"),
        ("[azure]\nhook_secrets = 'topsecret'", "line 2: unknown field `hook_secrets`, expected one of"),
    ] {
        let problem = Settings::from_toml(text).unwrap_err();
        assert!(problem.starts_with(expected) && !problem.contains("topsecret"), "{problem}");
    }
    let hub = "[azure.hub_credentials]\n'HostName=h;SharedAccessKey=topsecret' = 'env:A'";
    let problem = Config::from_settings(Settings::from_toml(hub).unwrap()).unwrap_err().to_string();
    assert!(problem.contains("azure.hub_credentials") && !problem.contains("topsecret"), "{problem}");
}

#[test]
fn inline_secret_is_rejected_and_not_echoed() {
    let secret = "the-secret-itself-0123456789";
    for setting in ["hook_secret", "arm_credential"] {
        let text = format!("[azure]\n{setting} = \"{secret}\"");
        let message = Config::from_settings(Settings::from_toml(&text).unwrap()).unwrap_err().to_string();
        assert!(message.contains(&format!("azure.{setting}")) && message.contains("env:NAME"), "{message}");
        assert!(!message.contains(secret), "{message}");
    }
}
