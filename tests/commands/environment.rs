//! Logs, environment variables and gateway tokens, tested on the binary.

use std::fs::File;
use std::process::{Child, Command};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use berth_azure::{SasToken, Secret, SharedKey};
use serde_json::Value;

use super::{CANARY, CommandBed, TIMEOUT};
use crate::moves::bed_with_devices;

const LISTEN: &str = "--listen 127.0.0.1:0 --http-listen 127.0.0.1:0";
const POLICY: &str = "permissions = [\"ServiceConnect\"]\nprimary_key = \"env:KEY\"\n";

pub(super) fn berth(bed: &CommandBed, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_berth_under_test"));
    command.args(line.split(' ')).current_dir(bed.node.dir());
    command.env_clear().env("BERTH_ENDPOINTS", &bed.endpoint).env("KEY", CANARY);
    command
}

pub(super) struct KillOnDrop(pub(super) Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs a service until its log contains `text`, and returns the log.
fn log_until(command: &mut Command, text: &str) -> String {
    let file = tempfile::NamedTempFile::new().unwrap();
    let _service = KillOnDrop(command.stderr(File::create(file.path()).unwrap()).spawn().unwrap());
    let started = Instant::now();
    loop {
        let log = std::fs::read_to_string(file.path()).unwrap();
        if log.contains(text) {
            return log;
        }
        assert!(started.elapsed() < TIMEOUT, "no `{text}` in: {log}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn server_warns_about_log_level_and_shared_directory() {
    let bed = CommandBed::new();
    let mut server = berth(&bed, &format!("server --data-dir . --peer-listen 127.0.0.1:0 {LISTEN}"));
    let log = log_until(server.env("BERTH_LOG", "verbose"), "the node serves");
    assert!(log.contains("`verbose`") && log.contains("is not empty"), "{log}");
    let log = log_until(server.env("BERTH_LOG", "info"), "the node runs");
    assert!(!log.contains("BERTH_LOG") && !log.contains("is not empty"), "{log}");
}

/// Returns the exit code of `SERVICE --check` with a configuration file and further flags.
fn check(bed: &CommandBed, service: &str, file: &str, flags: &str) -> Option<i32> {
    bed.file("checked.toml", file);
    let line = format!("{service} --check --config checked.toml {flags}");
    berth(bed, line.trim()).output().unwrap().status.code()
}

#[test]
fn flag_overrides_only_its_own_setting() {
    let bed = CommandBed::new();
    let policy = format!("[policies.app]\n{POLICY}");
    for (service, tables) in [("server", ""), ("gateway", policy.as_str())] {
        let file = format!("listen = \"invalid\"\n{tables}");
        assert_eq!(check(&bed, service, &file, "--listen 127.0.0.1:0"), Some(0), "{service}");
        assert_eq!(check(&bed, service, &file, "--http-listen 127.0.0.1:0"), Some(2), "{service}");
    }
}

#[test]
fn join_flag_overrides_bootstrap_in_file() {
    let bed = CommandBed::new();
    let file = "bootstrap = \"invalid\"";
    assert_eq!(check(&bed, "server", file, ""), Some(2));
    assert_eq!(check(&bed, "server", file, "--join 127.0.0.1:9"), Some(0));
}

#[test]
fn fatal_error_is_json_even_with_logging_off() {
    let bed = CommandBed::new();
    let line = format!("server --peer-listen {} {LISTEN}", bed.endpoint);
    let output = berth(&bed, &line).env("BERTH_LOG", "off").output().unwrap();
    let record: Value = serde_json::from_slice(&output.stderr).unwrap();
    assert_eq!((output.status.code(), record["level"].as_str()), (Some(1), Some("ERROR")));
    assert!(record["fields"]["message"].as_str().unwrap().contains(&bed.endpoint), "{record}");
}

#[test]
fn usage_omits_flags_from_environment() {
    let bed = CommandBed::new();
    let error = String::from_utf8(berth(&bed, "lookup").output().unwrap().stderr).unwrap();
    assert!(error.contains("Usage: berth lookup") && !error.contains("--endpoints"), "{error}");
}

#[test]
fn actor_defaults_to_system_user() {
    let bed = bed_with_devices(1);
    let output = berth(&bed, "migrate create d0 --to h2.example --json").output().unwrap();
    let migration: Value = serde_json::from_slice(&output.stdout).unwrap();
    let actor = migration["history"][0]["actor"].as_str().unwrap();
    let user = String::from_utf8(Command::new("id").arg("-un").output().unwrap().stdout).unwrap();
    let uid = format!("uid-{}", rustix::process::getuid().as_raw());
    assert!(actor == user.trim() || actor == uid, "{actor}");
}

#[test]
fn gateway_warns_about_hub_without_credential() {
    let bed = CommandBed::with_topology();
    let azure = "[azure.hub_credentials]\n\"h1.example\" = \"env:HUB\"\n";
    bed.file("gateway.toml", &format!("[policies.app]\n{POLICY}{azure}"));
    let mut gateway = berth(&bed, &format!("gateway --config gateway.toml {LISTEN}"));
    gateway.env("HUB", format!("HostName=h1.example;SharedAccessKeyName=owner;SharedAccessKey={CANARY}"));
    let log = log_until(gateway.env("BERTH_LOG", "warning"), "h2.example");
    assert!(log.contains("no credential") && !log.contains("h1.example"), "{log}");
}

#[test]
fn token_uses_selected_policy_host_and_lifetime() {
    let bed = CommandBed::new();
    bed.file(
        "gateway.toml",
        &format!("hosts = [\"gw.example\"]\n[policies.a]\n{POLICY}[policies.b]\n{POLICY}"),
    );
    let token =
        |flags: &str| berth(&bed, &format!("gateway token --config gateway.toml {flags}")).output().unwrap();
    for (flags, fragment) in [("--ttl 5m", "a, b"), ("--policy c", "`c`"), ("--policy a --ttl 0s", "8760h")] {
        let output = token(flags);
        assert_eq!(output.status.code(), Some(2));
        assert!(
            output.stdout.is_empty() && String::from_utf8_lossy(&output.stderr).contains(fragment),
            "{output:?}"
        );
    }
    let expiry = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 300;
    let earliest = expiry();
    let text = String::from_utf8(token("--policy b --ttl 5m").stdout).unwrap();
    let signature = SasToken::parse(text.trim()).unwrap();
    assert!(signature.is_signed_by(&SharedKey::decode(&Secret::new(CANARY.to_owned())).unwrap()));
    assert_eq!((signature.policy(), signature.resource()), ("b", "gw.example"));
    assert!((earliest..=expiry()).contains(&signature.expiry().as_secs()));
}
