//! Checks that the examples in `deploy/` parse, show the real defaults and list every setting.

use berth_edge::config_file::from_toml;
use berth_server::config::{Config, Settings};

const EXAMPLE: &str = include_str!("../../../deploy/berth.toml");
const EMULATED: &str = include_str!("../../../deploy/emulated/berth.toml");
const EMULATOR: &str = include_str!("../../../deploy/emulated/emulator.toml");
const TOPOLOGY: &str = include_str!("../../../deploy/topology.toml");
const GATEWAY: &str = include_str!("../../../deploy/gateway.toml");
const UNIT: &str = include_str!("../../../deploy/berth.service");
const COMPOSE: &str = include_str!("../../../deploy/compose.yaml");
const DOCKERFILE: &str = include_str!("../../../deploy/Dockerfile");

#[test]
fn example_config_requires_tls_and_otherwise_matches_defaults() {
    let example = Settings::from_toml(EXAMPLE).expect("the example parses");
    let mut minimal =
        Settings { tls: example.tls.clone(), access: example.access.clone(), ..Settings::default() };
    minimal.azure.allowed_credentials = Some(example.azure.allowed_credentials.clone().expect("it is set"));
    for path in [&example.tls, &example.access] {
        let path = path.as_ref().expect("the example sets `tls` and `access`").to_str().unwrap();
        assert!(UNIT.contains(path), "berth.service does not install {path}");
    }
    let config = Config::from_settings(example).expect("the example is valid");
    assert!(config.requires_tls());
    let default = Config::from_settings(minimal).expect("the defaults are valid");
    assert_eq!(config, default);
}

#[test]
fn example_config_lists_every_setting() {
    let settings = Settings::from_toml(&uncommented(EXAMPLE)).expect("the whole example parses");
    let debug = format!("{settings:?}");
    assert!(!debug.contains("None"), "the example omits settings: {debug}");
}

#[test]
fn emulator_config_matches_example_topology() {
    let emulator = berth_emulator::Config::from_toml(EMULATOR).expect("the emulator's file parses");
    let node = Config::from_settings(Settings::from_toml(EMULATED).expect("the node's file parses")).unwrap();
    for hub in &emulator.hubs {
        assert!(TOPOLOGY.contains(&format!("[[hubs]]\nname = \"{}\"", hub.host)), "{}", hub.host);
        assert!(
            node.azure.hub_credentials.listed.keys().any(|name| name.as_str() == hub.host),
            "{}",
            hub.host
        );
    }
    assert!(TOPOLOGY.contains(&emulator.dps[0].id_scope) && TOPOLOGY.contains(&emulator.dps[0].host));
}

/// Enables the settings that have no default. The examples write them as `#name = value`, without a space
/// after `#`.
fn uncommented(example: &str) -> String {
    example
        .lines()
        .map(|line| {
            line.strip_prefix('#').filter(|rest| rest.starts_with(char::is_alphabetic)).unwrap_or(line)
        })
        .flat_map(|line| [line, "\n"])
        .collect()
}

#[test]
fn gateway_example_is_complete_and_matches_defaults() {
    let example: berth_gateway::Settings = from_toml(GATEWAY).expect("the example parses");
    let berth_gateway::Settings { policies, tls, directory, .. } = example.clone();
    assert!(tls.certificate_file.is_some() && directory.tls.is_some());
    let config = berth_gateway::Config::from_settings(example).expect("the example is valid");
    let minimal = berth_gateway::Settings { policies, tls, directory, ..Default::default() };
    assert_eq!(
        config,
        berth_gateway::Config::from_settings(minimal).expect("the other settings have defaults")
    );
    let complete: berth_gateway::Settings =
        from_toml(&uncommented(GATEWAY)).expect("the whole example parses");
    let debug = format!("{complete:?}");
    assert!(!debug.contains("None"), "the example omits settings: {debug}");
}

#[test]
fn deployment_files_use_existing_flags_and_variables() {
    let help = server_help();
    for line in COMPOSE.lines().map(str::trim).filter_map(|line| line.strip_prefix("- --")) {
        let flag = line.split('=').next().unwrap();
        assert!(
            help.contains(&format!("--{flag}")),
            "`--{flag}` of compose.yaml is not a flag of `berth server`"
        );
    }
    let variables = COMPOSE.lines().chain(DOCKERFILE.lines()).flat_map(|line| {
        line.split(|c: char| !c.is_ascii_uppercase() && c != '_').filter(|word| word.starts_with("BERTH_"))
    });
    for variable in variables {
        assert!(help.contains(variable), "`{variable}` is not a variable of `berth server`");
    }
    let command = UNIT.lines().find_map(|line| line.strip_prefix("ExecStart=")).expect("a command");
    for flag in command.split(' ').filter(|word| word.starts_with("--")) {
        assert!(help.contains(flag), "`{flag}` of berth.service is not a flag of `berth server`");
    }
}

fn server_help() -> String {
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_berth_under_test"))
        .args(["server", "--help"])
        .output()
        .expect("berth runs");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("help is text")
}
