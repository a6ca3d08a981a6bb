//! `berth server --check` and `berth gateway --check`.

use std::fs;
use std::net::TcpListener;

use berth_tests::process::{Cli, Cluster, ClusterOptions, files_below};
use serde_json::json;
use tempfile::TempDir;

use crate::common::binary;

const LISTEN: &str = "listen = '127.0.0.1:0'\nhttp_listen = '127.0.0.1:0'\n";
const POLICY: &str = "[policies.app]\nprimary_key = 'file:DIR/key'\n";

/// Writes a configuration in which `DIR` stands for `dir`, and returns the command that uses it.
fn configure(dir: &TempDir, service: &str, text: &str) -> String {
    let file = dir.path().join("config.toml");
    fs::write(dir.path().join("key"), "A".repeat(32)).unwrap();
    fs::write(&file, text.replace("DIR", dir.path().to_str().unwrap())).unwrap();
    format!("{service} --config {}", file.display())
}

#[tokio::test]
async fn check_passes_without_side_effects() {
    let (cli, dir) = (Cli::new(binary()), TempDir::new().unwrap());
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    let busy = socket.local_addr().unwrap();
    let node = format!("listen = '{busy}'\njoin = '{busy}'\ndata_dir = 'DIR/a/b'\naudit_file = 'DIR/audit'");
    let gateway = format!("listen = '{busy}'\nendpoints = ['{busy}']\n{POLICY}");
    for (service, text) in [("server", node), ("gateway", gateway)] {
        let line = configure(&dir, service, &text) + " --check";
        let output = cli.run(&line);
        assert_eq!((output.code, output.out.lines().count(), output.err.as_str()), (Some(0), 1, ""));
        assert_eq!(cli.json(&line), json!({ "ok": true, "config": dir.path().join("config.toml") }));
    }
    socket.set_nonblocking(true).unwrap();
    assert!(socket.accept().is_err() && !dir.path().join("a").exists());
    assert_eq!(files_below(dir.path()).len(), 2);

    let cluster = Cluster::start(binary(), 1, ClusterOptions::default());
    cluster.wait_all_ready().await;
    let line = format!("server --check --config {}", cluster.nodes()[0].config.display());
    cli.ok(&line);
    let other = format!("server --check --node-name n9 --data-dir {}", cluster.nodes()[0].data_dir.display());
    assert!(cli.fail(&other).contains("n9"));
}

#[test]
fn check_fails_with_the_message_of_a_start() {
    let (cli, dir) = (Cli::new(binary()).env("BERTH_LOG", "off"), TempDir::new().unwrap());
    let server = "server --peer-listen 127.0.0.1:0";
    for (service, text) in [
        (server, "unknown = 1"),
        (server, "data_dir = 'DIR/data'\ntls = 'DIR'"),
        (server, "data_dir = 'DIR/data'\nhttp_tls = 'DIR'"),
        (server, "data_dir = 'DIR/data'\naccess = 'DIR/key'"),
        (server, "data_dir = 'DIR/data'\naudit_file = 'DIR/absent/audit'"),
        (server, "data_dir = 'DIR/data'\naudit_file = 'DIR'"),
        (server, "data_dir = 'DIR/data'\n[azure]\nauthority_file = 'DIR/key'"),
        (server, "data_dir = 'DIR/key/data'"),
        ("gateway", ""),
        ("gateway", "[policies.app]\nprimary_key = 'file:DIR/absent'"),
        ("gateway", &format!("{POLICY}[tls]\ncertificate_file = 'DIR/key'\nkey_file = 'DIR/key'")),
        ("gateway", &format!("{POLICY}[directory]\ntls = 'DIR'")),
        ("gateway", &format!("{POLICY}[placement]\nscope = 'a b'")),
        ("gateway", &format!("{POLICY}[azure.hub_credentials]\n'*' = 'file:DIR/key'")),
    ] {
        let line = configure(&dir, service, &format!("{LISTEN}{text}"));
        let check = cli.run(&format!("{line} --check"));
        assert!(check.code > Some(0) && check.out.is_empty(), "{text}: {check:?}");
        let (start, message) = (cli.run(&line), check.err.trim().strip_prefix("berth: ").unwrap());
        assert!(start.code == check.code && start.err.contains(message), "{start:?} {check:?}");
    }
}

#[test]
fn role_file_without_tls_is_refused() {
    let (cli, dir) = (Cli::new(binary()), TempDir::new().unwrap());
    let roles = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/access.toml");
    let line = configure(&dir, "server", &format!("data_dir = 'DIR/data'\naccess = '{roles}'"));
    for flags in ["--check", "--check --insecure"] {
        let output = cli.run(&format!("{line} {flags}"));
        assert_eq!(output.code, Some(2), "{output:?}");
        assert!(output.err.contains("set `tls`") && output.err.contains("remove `access`"), "{output:?}");
    }
}

#[test]
fn check_reads_credentials_and_compares_ports() {
    let (cli, dir) = (Cli::new(binary()), TempDir::new().unwrap());
    let shared_port = "listen = '127.0.0.1:7499'\nhttp_listen = '127.0.0.1:7499'\n";
    for (service, text, cause) in [
        ("server", "[azure.hub_credentials]\n'*' = 'token-file:DIR/absent'", "azure.hub_credentials"),
        ("server", "[azure.hub_credentials]\n'a.example' = 'file:DIR/key'", "azure.hub_credentials"),
        ("server", "[azure]\nhook_secret = 'file:DIR/absent'", "azure.hook_secret"),
        ("server", "[azure]\narm_credential = 'file:DIR/absent'", "azure.arm_credential"),
        ("server", "[backup]\nto = 'az://account/box'\ncredential = 'file:DIR/absent'", "backup.credential"),
        ("server", shared_port, "two listeners"),
        ("gateway", &format!("{shared_port}{POLICY}"), "two listeners"),
    ] {
        let error = cli.fail(&(configure(&dir, service, text) + " --check"));
        assert!(error.contains(cause), "{error}");
    }
}
