//! Error messages and exit codes of CLI commands on connection and I/O failures.

use std::fs;

use super::{REFUSED, UNAVAILABLE, USAGE, assert_fails, berth};
use crate::common::binary;

/// Returns a just-released port on a loopback address derived from the process ID.
fn unused_address() -> String {
    let [_, _, high, low] = std::process::id().to_be_bytes();
    let listener =
        std::net::TcpListener::bind((std::net::Ipv4Addr::new(127, 250, high, low.clamp(1, 254)), 0)).unwrap();
    listener.local_addr().unwrap().to_string()
}

#[test]
fn unreachable_endpoint_exits_as_unavailable() {
    let addr = unused_address();
    for args in [
        &["lookup", "device-1"][..],
        &["device", "get", "device-1"],
        &["cluster", "status"],
        &["stamp", "list"],
    ] {
        let args = [args, &["--endpoints", &addr, "--timeout", "500ms"]].concat();
        let output = berth(&args);
        assert_fails(args[0], UNAVAILABLE, output.code, &output.err, &[&addr]);
        assert!(output.out.is_empty(), "{args:?}: {}", output.out);
    }
}

#[test]
fn missing_or_invalid_files_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let missing = dir.path().join("missing.toml").display().to_string();
    let output = berth(&["apply", "-f", &missing]);
    assert_fails(
        "a missing topology",
        REFUSED,
        output.code,
        &output.err,
        &["cannot read", &missing, "No such file"],
    );
    let broken = dir.path().join("broken.toml").display().to_string();
    fs::write(&broken, "[[stamps]]\nname = \n").unwrap();
    let output = berth(&["apply", "-f", &broken]);
    assert_fails("a broken topology", REFUSED, output.code, &output.err, &[&broken, "line 2"]);
    let output = berth(&["import", &missing]);
    assert_fails("a missing import", REFUSED, output.code, &output.err, &[&missing, "No such file"]);

    for (name, text, fragments) in [
        ("a missing configuration", None, "No such file"),
        ("a broken configuration", Some("listen = \n"), "line 1"),
        ("an unknown setting", Some("lisen = \"127.0.0.1:0\"\n"), "lisen"),
        ("an impossible setting", Some("listen = \"nowhere\"\n"), "nowhere"),
    ] {
        let config = dir.path().join(format!("{}.toml", name.replace(' ', "-")));
        if let Some(text) = text {
            fs::write(&config, text).unwrap();
        }
        let output = berth(&["server", "--config", config.to_str().unwrap()]);
        assert_eq!(output.code, Some(USAGE), "{name}: {}", output.err);
        assert!(
            output.err.starts_with("berth: ") && output.err.contains(fragments),
            "{name}: {}",
            output.err
        );
        assert!(!output.err.contains("panicked"), "{name}: {}", output.err);
    }
}

#[test]
fn closed_stdout_exits_silently_with_success() {
    let mut child = std::process::Command::new(binary())
        .args(["completions", "bash"])
        .stdin(std::process::Stdio::null())
        .stdout(std::process::Stdio::piped())
        .stderr(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    let err = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(0), "{err}");
    assert!(err.is_empty(), "{err}");
}

#[test]
fn full_output_device_is_reported() {
    let full = fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
    let output = std::process::Command::new(binary())
        .args(["completions", "bash"])
        .stdin(std::process::Stdio::null())
        .stdout(full)
        .stderr(std::process::Stdio::piped())
        .spawn()
        .unwrap()
        .wait_with_output()
        .unwrap();
    let err = String::from_utf8(output.stderr).unwrap();
    assert_fails(
        "completions",
        REFUSED,
        output.status.code(),
        &err,
        &["cannot write the result", "No space left"],
    );
}
