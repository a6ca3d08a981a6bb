//! Scheduled backups to a folder and to Azurite.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use base64::prelude::*;
use berth_azure::{Cloud, CredentialRef, Endpoints};
use berth_backup::target::{AzureAccess, BackupName, Location, Target};
use berth_tests::process::{Cluster, ClusterOptions, WAIT_TIMEOUT, eventually, files_below};
use tokio::task::block_in_place;

use crate::backups::rebuild::json_output;
use crate::common::{binary, rounds};
use crate::operations::environment::berth;

async fn start(nodes: usize, settings: &str) -> Cluster {
    let extra_config = format!("[backup]\nfull_every = '1s'\n{settings}");
    let options = ClusterOptions { extra_config, checkpoint_mib_per_second: 0, ..ClusterOptions::default() };
    let cluster = Cluster::start(binary(), nodes, options);
    cluster.wait_all_ready().await;
    cluster
}

/// Imports devices and returns the revision.
fn import(cluster: &Cluster, dir: &str, devices: u32) -> u64 {
    let ids: String = (0..devices).map(|no| format!("device-{no}\n")).collect();
    fs::write(format!("{dir}/ids.csv"), format!("device_id\n{ids}")).unwrap();
    json_output(cluster, &format!("import {dir}/ids.csv"))["revision"].as_u64().unwrap()
}

fn open(url: &str, credential: &str) -> Target {
    let credential = CredentialRef::parse(credential).unwrap();
    let access = AzureAccess { credential, cloud: Cloud::Public, endpoints: Endpoints::public() };
    Target::open(&Location::parse(url).unwrap(), &access).unwrap()
}

async fn wait_for(target: &Target, condition: impl Fn(&[BackupName]) -> bool) -> Vec<BackupName> {
    let list =
        || async { Some(block_in_place(|| target.backups().unwrap())).filter(|names| condition(names)) };
    eventually(list).await.expect("the expected backups did not appear")
}

/// Runs an offline command and returns all of its output.
fn run(code: i32, command: &str) -> String {
    let output = berth(&command.split(' ').collect::<Vec<_>>());
    assert_eq!(output.code, Some(code), "{command}: {}", output.err);
    output.out + &output.err
}

fn has_upload(folder: &Path) -> bool {
    fs::read_dir(folder)
        .unwrap()
        .any(|entry| entry.unwrap().path().to_string_lossy().ends_with(".berth.partial"))
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_kills_leave_only_complete_backups() {
    let temp = tempfile::tempdir().unwrap();
    let folder = temp.path().join("backups");
    let url = format!("file://{}", folder.display());
    let mut cluster = start(3, &format!("to = '{url}'")).await;
    let revision = import(&cluster, temp.path().to_str().unwrap(), 20_000);
    let target = open(&url, "env:UNUSED");
    wait_for(&target, |names| names.iter().any(|name| name.revision >= revision)).await;

    let (mut interrupted, mut attempts) = (0, 0..10 * rounds());
    while interrupted < rounds() {
        attempts.next().expect("too few kills interrupted an upload");
        let (leader, began) = (cluster.leader().await, std::time::Instant::now());
        while !has_upload(&folder) {
            assert!(began.elapsed() < WAIT_TIMEOUT, "no upload began");
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        cluster.kill(leader);
        interrupted += u32::from(has_upload(&folder));
        let count = target.backups().unwrap().len();
        wait_for(&target, |names| names.len() > count).await;
        cluster.spawn(leader);
        cluster.wait_all_ready().await;
    }
    for node in 0..3 {
        eventually(|| async { cluster.metric(node, "berth_backup_age_seconds") }).await.unwrap();
    }
    let is_clean =
        || async { (files_below(&folder).len() == 2 * target.backups().unwrap().len()).then_some(()) };
    eventually(is_clean).await.expect("partial uploads remain");
    drop(cluster);

    let names = target.backups().unwrap();
    // A leader that loses an election while it commits can add one backup to an interval.
    assert!(names.windows(3).all(|run| run[2].created_ms - run[0].created_ms >= 990), "{names:?}");
    for name in &names {
        assert_eq!(fs::metadata(folder.join(name.to_string())).unwrap().permissions().mode() & 0o777, 0o600);
        run(0, &format!("backup verify {url}/{name}"));
    }
    assert!(run(0, &format!("backup verify {url} --json")).contains(&names.last().unwrap().to_string()));
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_schedule_is_reported_and_recovers() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("backups");
    fs::write(&path, "not a folder").unwrap();
    let cluster = start(1, &format!("to = {path:?}")).await;
    let status = |is_failing: bool| {
        let status = json_output(&cluster, "cluster status");
        std::future::ready((status.to_string().contains("BACKUP_FAILING") == is_failing).then_some(status))
    };
    assert!(eventually(|| status(true)).await.unwrap()["backup"]["age_seconds"].is_null());
    assert!(eventually(|| async { cluster.metric(0, "berth_backup_failures_total") }).await > Some(0));
    json_output(&cluster, "stamp create s");
    fs::remove_file(&path).unwrap();
    eventually(|| status(false)).await.unwrap();
    wait_for(&open(&path.display().to_string(), "managed-identity"), |names| !names.is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn first_backup_has_the_topology() {
    let temp = tempfile::tempdir().unwrap();
    let cluster = start(1, &format!("to = {:?}", temp.path())).await;
    eventually(|| async { cluster.log(0).contains("has no topology yet").then_some(()) }).await.unwrap();
    json_output(&cluster, "stamp create s");
    let names =
        wait_for(&open(&temp.path().display().to_string(), "managed-identity"), |names| !names.is_empty())
            .await;
    assert!(names.iter().all(|name| name.revision > 0), "{names:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_skips_the_target_of_its_original() {
    let temp = tempfile::tempdir().unwrap();
    let folder = temp.path().display().to_string();
    let mut cluster = start(1, &format!("to = {folder:?}")).await;
    json_output(&cluster, "stamp create s");
    wait_for(&open(&folder, "managed-identity"), |names| !names.is_empty()).await;
    super::restore::wipe(&mut cluster, 0);
    run(
        0,
        &format!("restore {folder} --as-new-cluster --data-dir {}", super::restore::data_dir(&cluster, 0)),
    );
    cluster.spawn(0);
    eventually(|| async { cluster.log(0).contains("this cluster is a copy, and").then_some(()) })
        .await
        .unwrap();
    run(0, &format!("backup verify {folder}"));
}

#[test]
fn keeping_backups_for_six_minutes_fails_the_check() {
    let temp = tempfile::tempdir().unwrap();
    let file = temp.path().join("berth.toml");
    fs::write(&file, format!("data_dir = {0:?}\n[backup]\nto = {0:?}\nkeep = '6m'", temp.path())).unwrap();
    assert!(run(1, &format!("server --check --config {}", file.display())).contains("write months as days"));
}

/// Creates the container `backups`. Returns the account SAS that it used.
fn create_container(address: &str, key: &str) -> String {
    let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &BASE64_STANDARD.decode(key).unwrap());
    let signature = ring::hmac::sign(&key, b"berth\nrwdlc\nb\nsco\n\n2999-01-01\n\n\n2019-12-12\n");
    let signature = BASE64_STANDARD.encode(signature).replace('+', "%2B").replace('=', "%3D");
    let sas = format!("sv=2019-12-12&ss=b&srt=sco&sp=rwdlc&se=2999-01-01&sig={signature}");
    let mut stream = std::net::TcpStream::connect(address).unwrap();
    let headers = format!("Host: {address}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
    write!(stream, "PUT /berth/backups?restype=container&{sas} HTTP/1.1\r\n{headers}").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 201"), "{response}");
    sas
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Azurite; run .ci/blob"]
async fn encrypted_blob_backup_is_verified_and_restored() {
    let [address, key] =
        ["BERTH_AZURITE_ADDRESS", "BERTH_AZURITE_KEY"].map(|name| std::env::var(name).unwrap());
    let sas = create_container(&address, &key);
    let temp = tempfile::tempdir().unwrap();
    let (dir, url) = (temp.path().to_str().unwrap(), "az://berth/backups/nightly");
    for (file, secret) in [
        ("key", format!("AccountName=berth;AccountKey={key}")),
        ("bad-key", format!("AccountKey=AAAA{key}")),
        ("sas", format!("SharedAccessSignature={sas}")),
        ("bad-sas", format!("SharedAccessSignature={}", sas.replace("2999", "2998"))),
    ] {
        fs::write(format!("{dir}/{file}"), format!("BlobEndpoint=http://{address}/berth;{secret}\n"))
            .unwrap();
    }
    let [pair, _] = ["right", "wrong"].map(|file| {
        let pair = berth_backup::keys::KeyPair::generate();
        fs::write(format!("{dir}/{file}"), &pair.identity_file).unwrap();
        pair
    });
    let credential = format!("file:{dir}/key");
    let settings = format!(
        "to = '{url}'\nkeep = '1s'\ncredential = '{credential}'\nrecipients = ['{}']",
        pair.recipient
    );
    let mut cluster = start(1, &settings).await;
    let target = open(url, &credential);
    cluster.cli(0).ok("stamp create s");
    wait_for(&target, |names| !names.is_empty()).await;
    let revision = import(&cluster, dir, 1_000);
    // Retention deletes the backups from before the import.
    wait_for(&target, |names| names[0].revision >= revision).await;
    cluster.kill(0);
    let newest = wait_for(&target, |_| true).await.pop().unwrap();

    let mut output = cluster.log(0);
    for (code, location, credential, identity, expected) in [
        (0, url, "key", "right", url),
        (0, &format!("{url}/{newest}"), "sas", "right", url),
        (1, url, "key", "wrong", "key does not match"),
        (1, url, "bad-key", "right", "403"),
        (1, url, "bad-sas", "right", "403"),
        (1, "az://berth/absent", "sas", "right", "create the container"),
        (1, "az://berth/backups/absent", "sas", "right", "no complete backup"),
    ] {
        let text = run(
            code,
            &format!(
                "backup verify {location} --credential file:{dir}/{credential} --identity {dir}/{identity}"
            ),
        );
        assert!(text.contains(expected), "{text}");
        output += &text;
    }
    assert!(!output.contains(&key) && !output.contains("sig="), "a secret leaked");
    println!("{output}");

    let data = cluster.nodes()[0].data_dir.display().to_string();
    fs::remove_dir_all(&data).unwrap();
    run(
        0,
        &format!(
            "restore {url} --credential {credential} --identity {dir}/right --data-dir {data} --node-name n1"
        ),
    );
    cluster.spawn(0);
    cluster.wait_all_ready().await;
    assert_eq!(json_output(&cluster, "cluster status")["devices"], 1_000);
    wait_for(&target, |names| names.iter().any(|name| name.restore_epoch > 0)).await;
    block_in_place(|| {
        assert_blocks_round_trip(&open("az://berth/backups", &format!("file:{dir}/sas")), &newest)
    });
}

/// Uploads an object of several blocks. The commit reads it back.
fn assert_blocks_round_trip(target: &Target, name: &BackupName) {
    let bytes = b"1234567".repeat(1_300_000);
    let digest = ring::digest::digest(&ring::digest::SHA256, &bytes);
    let mut upload = target.create(name).unwrap();
    upload.write_all(&bytes).unwrap();
    upload.finish().unwrap();
    target
        .commit(name, &digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect::<String>())
        .unwrap();
    assert_eq!(target.backups().unwrap(), std::slice::from_ref(name));
}
