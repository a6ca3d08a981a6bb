//! Checks that the node's key and the callers' tokens do not leak.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_tests::issuer::MockIssuer;
use berth_tests::process::{Cli, Cluster, ClusterOptions, Security, files_below};
use serde_json::json;

use super::scanner::SecretScanner;
use super::{LOG_FILTER, SLOW_RAFT, binary};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_key_and_tokens_never_leak() {
    let (dir, issuer) = (tempfile::tempdir().unwrap(), MockIssuer::start().await);
    let (roles, audit) = (dir.path().join("access.toml"), dir.path().join("audit"));
    let entries = format!(
        "[[issuers]]\nname = 'corp'\nurl = '{}'\naudiences = ['berth']\n\
         [[callers]]\nname = 'anna'\nis = ['corp:sub=anna']\nroles = ['topology']\n",
        issuer.url
    );
    fs::write(&roles, entries).unwrap();
    let tokens = issue_tokens(&issuer, &roles);
    let options = ClusterOptions {
        security: Security::Tls,
        access: Some(fs::read_to_string(&roles).unwrap()),
        settings: format!("audit_file = {audit:?}\n"),
        environment: vec![("BERTH_LOG".to_owned(), LOG_FILTER.to_owned())],
        extra_config: SLOW_RAFT.to_owned(),
        ..ClusterOptions::default()
    };
    let mut cluster = Cluster::start(binary(), 1, options);
    let learner = cluster.join();
    cluster.wait_all_ready().await;

    let mut scanner = SecretScanner::default();
    let key_file = cluster.certs().node().join("tls.key");
    scanner.add(&private_scalar(&key_file));
    assert!(scanner.find(&fs::read(&key_file).unwrap()).is_some());
    for (number, (token, is_valid)) in tokens.iter().enumerate() {
        // Only the signature of a JWT is secret, and the prefix of a static token is not.
        scanner.add(&token[token.len() - 39..]);
        assert!(scanner.find(token.as_bytes()).is_some());
        let cli = cluster.cli(learner).tls(&cluster.certs().ca_only()).token(token);
        let forwarded = format!("stamp create s{number}");
        for (command, is_allowed) in [
            ("whoami", true),
            ("cluster status", true),
            (forwarded.as_str(), true),
            ("device remove d1", false),
        ] {
            let output = cli.run(command);
            assert_eq!(output.code == Some(0), *is_valid && is_allowed, "{command}: {}", output.err);
            scanner.assert_clean(command, (output.out + &output.err).as_bytes());
        }
    }

    let mut files = vec![roles, audit.clone()];
    for index in [learner, 0] {
        scanner.assert_clean("the metrics", &metrics(&cluster, index));
        assert!(cluster.stop(index).success());
        assert!(cluster.log(index).contains("TRACE"));
        scanner.assert_clean("the log", cluster.log(index).as_bytes());
        files.extend(files_below(&cluster.nodes()[index].data_dir));
    }
    for file in files {
        scanner.assert_clean(&file.display().to_string(), &fs::read(&file).unwrap());
    }
    let lines = fs::read_to_string(audit).unwrap();
    for text in ["static-token", "oidc", "UNAUTHENTICATED", "PERMISSION_DENIED"] {
        assert!(lines.contains(text), "{text}: {lines}");
    }
}

/// Returns static tokens and JWTs, each with its validity.
fn issue_tokens(issuer: &MockIssuer, roles: &Path) -> [(String, bool); 5] {
    let static_token = |flags: String| {
        Cli::new(binary()).ok(&format!("access token ci --role topology {flags}")).trim().to_owned()
    };
    let jwt = |claim: &str, value| {
        let mut claims = issuer.claims("anna");
        claims[claim] = value;
        issuer.token(&claims)
    };
    [
        (static_token(format!("--add-to {}", roles.display())), true),
        (static_token(String::new()), false),
        (jwt("aud", json!("berth")), true),
        (jwt("aud", json!("other")), false),
        (jwt("exp", json!(1)), false),
    ]
}

/// Returns the secret part of a P-256 key in base64. The rest of the file is also in the certificate.
fn private_scalar(key_file: &Path) -> String {
    let pem = fs::read_to_string(key_file).unwrap();
    let der =
        STANDARD.decode(pem.lines().filter(|line| !line.starts_with("-----")).collect::<String>()).unwrap();
    assert_eq!(der[34..36], [0x04, 32], "expected an octet string of 32 bytes");
    STANDARD.encode(&der[36..68])
}

fn metrics(cluster: &Cluster, index: usize) -> Vec<u8> {
    let mut stream = TcpStream::connect(cluster.nodes()[index].http).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: berth\r\nConnection: close\r\n\r\n").unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).unwrap();
    assert!(response.starts_with(b"HTTP/1.1 200"));
    response
}
