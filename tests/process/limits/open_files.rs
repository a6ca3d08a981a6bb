//! The gateway and the agent raise their soft limit of open files.

use std::fs;
use std::process::{Command, Stdio};

use berth_tests::process::eventually;

use crate::common::binary;
use crate::security::secure_clients::KillOnDrop;

/// Starts `berth` with a soft limit of 256 and a hard limit of 900, and waits until both are 900.
async fn raises_its_limit(arguments: &str) {
    let script =
        format!("ulimit -Sn 256 && ulimit -Hn 900 && exec \"$0\" {arguments} --endpoints 127.0.0.1:1");
    let mut command = Command::new("sh");
    command.args(["-c", &script]).arg(binary()).env("APP_KEY", "A".repeat(32)).stderr(Stdio::null());
    let process = KillOnDrop(command.spawn().unwrap());
    let raised = eventually(|| async {
        let limits = fs::read_to_string(format!("/proc/{}/limits", process.0.id())).unwrap();
        let values = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
        values.split_whitespace().take(2).eq(["900", "900"]).then_some(())
    });
    raised.await.expect("the soft limit stays low");
}

#[tokio::test]
async fn agent_raises_its_limit_of_open_files() {
    raises_its_limit("agent --listen 127.0.0.1:0").await;
}

#[tokio::test]
async fn gateway_raises_its_limit_of_open_files() {
    let config = tempfile::NamedTempFile::new().unwrap();
    let settings = "listen = '127.0.0.1:0'\nhttp_listen = '127.0.0.1:0'\namqp_listen = 'off'\n\
                    policies.service = { permissions = ['ServiceConnect'], primary_key = 'env:APP_KEY' }";
    fs::write(&config, settings).unwrap();
    raises_its_limit(&format!("gateway --config {}", config.path().display())).await;
}
