//! `berth certs`, and certificates from another authority.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use berth_tests::process::{
    Certs, Cli, Cluster, ClusterOptions, Security, copy_dir, eventually, files_below,
};
use serde_json::{Value, json};

use crate::common::binary;

const ROLE_FILE: &str = include_str!("../../../deploy/access.toml");

async fn start() -> Cluster {
    let options =
        ClusterOptions { security: Security::Tls, access: Some(ROLE_FILE.to_owned()), ..Default::default() };
    let cluster = Cluster::start(binary(), 1, options);
    cluster.wait_all_ready().await;
    cluster
}

fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    files_below(dir).into_iter().map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

fn show(target: impl std::fmt::Display) -> Value {
    Cli::new(binary()).json(&format!("certs show {target}"))
}

async fn wait_until_served(cluster: &Cluster) {
    let (node, expected) = (&cluster.nodes()[0], show(cluster.certs().node().display()));
    for addr in [node.client, node.peer, node.http] {
        eventually(|| async { (show(addr)[0]["sha256"] == expected[0]["sha256"]).then_some(()) })
            .await
            .unwrap();
    }
}

#[test]
fn refused_commands_change_nothing() {
    let (cli, temp) = (Cli::new(binary()), tempfile::tempdir().unwrap());
    let dir = temp.path().display();
    cli.ok(&format!("certs create {dir} --client app --tls-name east.example --host db.example"));
    let refuse = |command: &str, code, text: &str| {
        let before = contents(temp.path());
        let output = cli.run(&format!("certs {command} {dir}"));
        assert!(output.code == Some(code) && output.err.contains(text), "{command}: {output:?}");
        assert!(contents(temp.path()) == before, "{command} changed files");
    };
    for name in ["node", "Node", "authority", "node.berth.internal.", "east.example", "DB.example"] {
        refuse(&format!("create --client a,{name}"), 2, "reserved");
    }
    refuse("create", 1, "already exists");
    refuse("create --client a,app", 1, "already exists");
    refuse("create --client a --host new.example", 1, "certs renew");
    refuse("create --client ../a", 2, "letters");
    refuse("renew --host db.example:7400", 2, "without a port");
    refuse("renew --days 0", 2, "--days");

    fs::remove_file(temp.path().join("node/tls.key")).unwrap();
    refuse("renew", 1, "node/tls.key");
    fs::copy(temp.path().join("app/tls.key"), temp.path().join("authority/ca.key")).unwrap();
    refuse("rotate", 1, "does not match");
    fs::remove_dir_all(temp.path().join("authority")).unwrap();
    refuse("renew", 1, "has no authority");
    refuse("create --client a", 1, "already exists");
}

#[test]
fn reissue_keeps_names_modes_and_foreign_folders() {
    let (cli, temp) = (Cli::new(binary()), tempfile::tempdir().unwrap());
    let (dir, path) = (temp.path().display(), |name: &str| temp.path().join(name));
    cli.ok(&format!("certs create {dir} --client app --host old.example --days 2"));
    assert_eq!(show(path("app").display())[0]["status"], "EXPIRING");
    fs::rename(Certs::create(binary(), path("other")).client("web"), path("web")).unwrap();
    let foreign = contents(&path("web"));
    fs::set_permissions(path("node/tls.key"), Permissions::from_mode(0o640)).unwrap();

    for command in [
        "renew --host db.example,::1,10.0.0.1 --accept HOSTS_REMOVED --days 365",
        "rotate",
        "renew",
        "rotate",
        "renew",
        "rotate",
    ] {
        cli.ok(&format!("certs {command} {dir}"));
        let (node, app) = (show(path("node").display()), show(path("app").display()));
        assert_eq!(node[0]["names"], json!(["node.berth.internal", "db.example", "::1", "10.0.0.1"]));
        assert_eq!((&app[0]["names"], &app[0]["status"]), (&json!([]), &json!("CURRENT")));
    }
    let modes =
        ["authority", "authority/ca.key", "app/tls.key", "node/tls.key"].map(|name| mode(&path(name)));
    assert_eq!(modes, [0o700, 0o600, 0o600, 0o640]);
    assert!(contents(&path("web")) == foreign);
}

#[tokio::test]
async fn interrupted_rotation_resumes_and_serves_clients_one_step_behind() {
    let cluster = start().await;
    let (certs, cli) = (cluster.certs(), cluster.cli(0));
    let rotate = format!("certs rotate {}", certs.dir().display());
    for (step, file) in [(1, "ca.crt"), (2, "tls.crt"), (3, "ca.crt")] {
        let previous = cluster.path(&format!("before-{step}"));
        copy_dir(&certs.client("gateway"), &previous);
        // The write fails after the gateway's folder has changed.
        let obstacle = certs.node().join(format!("{file}.unfinished"));
        fs::create_dir(&obstacle).unwrap();
        cli.fail(&rotate);
        fs::remove_dir(obstacle).unwrap();

        assert_eq!(cli.json(&rotate)["step"], step);
        let reloaded =
            || async { (cluster.log(0).matches("loaded new TLS files").count() >= step).then_some(()) };
        eventually(reloaded).await.unwrap();
        wait_until_served(&cluster).await;
        for folder in [previous, certs.client("gateway")] {
            assert_eq!(cluster.cli(0).tls(&folder).json("whoami")["roles"], json!(["report"]));
        }
        // This client is added in the middle of the rotation.
        assert_eq!(cluster.cli_as(0, "admin").json("whoami")["roles"], json!(["admin"]));
    }
    let error = cli.tls(&cluster.path("before-2")).fail("whoami");
    assert!(error.contains("client certificate is not signed by a trusted authority"), "{error}");
}

fn openssl(dir: &Path, args: &str) -> Result<(), String> {
    let output = Command::new("openssl").args(args.split_whitespace()).current_dir(dir).output().unwrap();
    output.status.success().then_some(()).ok_or_else(|| String::from_utf8_lossy(&output.stderr).into_owned())
}

#[tokio::test]
#[ignore = "needs OpenSSL 3; run .ci/openssl"]
async fn openssl_accepts_berth_certificates() {
    let cluster = start().await;
    let (node, client) = (cluster.certs().node(), cluster.certs().client("admin"));
    let strict = "-x509_strict -auth_level 2 -CAfile ca.crt";
    for version in ["-tls1_2", "-tls1_3"] {
        let addr = cluster.nodes()[0].client;
        let checks = format!("{strict} -verify_return_error -verify_hostname node.berth.internal");
        openssl(&client, &format!("s_client -connect {addr} {version} -cert tls.crt -key tls.key {checks}"))
            .unwrap();
    }
    for _ in 0..3 {
        cluster.certs().rotate();
        openssl(&node, &format!("verify {strict} -purpose sslserver tls.crt")).unwrap();
        openssl(&client, &format!("verify {strict} -purpose sslclient tls.crt")).unwrap();
        openssl(&client, &format!("verify {strict} -purpose sslserver tls.crt")).unwrap_err();
    }
}

#[tokio::test]
#[ignore = "needs OpenSSL 3; run .ci/openssl"]
async fn openssl_chains_with_an_intermediate_work() {
    let cluster = start().await;
    let dir = cluster.path("");
    for algorithm in ["rsa:2048", "ec -pkeyopt ec_paramgen_curve:P-384"] {
        let issue = |name: &str, options: &str| {
            let files = format!("-subj /O=Example/CN={name} -keyout {name}.key -out {name}.crt");
            openssl(
                &dir,
                &format!("req -x509 -config /dev/null -noenc -newkey {algorithm} {files} {options}"),
            )
            .unwrap();
        };
        let is_ca = "-addext basicConstraints=critical,CA:TRUE";
        issue("root", is_ca);
        issue("sub", &format!("-CA root.crt -CAkey root.key {is_ca}"));
        for (name, extension) in [
            ("node", "extendedKeyUsage=serverAuth -addext subjectAltName=DNS:node.berth.internal"),
            ("gateway", "extendedKeyUsage=clientAuth"),
        ] {
            issue(name, &format!("-CA sub.crt -CAkey sub.key -addext {extension}"));
            let folder = cluster.certs().client(name);
            let read = |name: &str| fs::read_to_string(dir.join(format!("{name}.crt"))).unwrap();
            fs::write(folder.join("ca.crt"), read("root")).unwrap();
            fs::write(folder.join("tls.crt"), read(name) + &read("sub")).unwrap();
            // Writes PKCS #1 or SEC 1. The other tests use PKCS #8.
            openssl(&dir, &format!("pkey -traditional -in {name}.key -out {}/tls.key", folder.display()))
                .unwrap();
        }
        wait_until_served(&cluster).await;
        assert_eq!(cluster.cli_as(0, "node").json("whoami")["roles"], json!(["admin"]));
        assert_eq!(cluster.cli_as(0, "gateway").json("whoami")["roles"], json!(["report"]));
    }
}
