//! `berth backup`, `berth backup verify` and `berth restore`.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use berth_backup::keys::Keys;
use berth_tests::final_check::expect_errors;
use berth_tests::load::Caller;
use berth_tests::process::{Cluster, ClusterOptions, Health, WAIT_TIMEOUT, eventually};
use serde_json::Value;

use crate::common::{binary, write};
use crate::operations::environment::{CommandOutput, berth};

const FORMATS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/formats");

/// Starts a cluster with two hubs and ten devices. It takes no periodic checkpoints.
pub async fn start(nodes: usize) -> (Cluster, Caller) {
    let options =
        ClusterOptions { checkpoint_seconds: 3_600, checkpoint_mib_per_second: 0, ..Default::default() };
    let cluster = Cluster::start(binary(), nodes, options);
    cluster.wait_all_ready().await;
    let caller = Caller::new(&cluster.endpoints());
    caller.create_hubs(2).await;
    write(&cluster, &caller, &(0..10).map(|device| (device, 0)).collect::<Vec<_>>()).await;
    (cluster, caller)
}

/// Returns the flags that send a command to one node.
pub fn at(cluster: &Cluster, index: usize) -> String {
    format!("--endpoints {} --timeout 2m", cluster.nodes()[index].client)
}

pub fn data_dir(cluster: &Cluster, index: usize) -> String {
    cluster.nodes()[index].data_dir.display().to_string()
}

fn run(line: &str) -> CommandOutput {
    berth(&line.split(' ').chain(["--output", "json"]).collect::<Vec<_>>())
}

#[track_caller]
pub fn succeed(line: &str) -> Value {
    let output = run(line);
    assert_eq!(output.code, Some(0), "{line}: {output:?}");
    serde_json::from_str(&output.out).unwrap()
}

#[track_caller]
pub fn refuse(line: &str, cause: &str) {
    let output = run(line);
    assert!(output.code == Some(1) && output.err.contains(cause), "{line}: expected `{cause}`: {output:?}");
}

/// Runs a command and kills it as soon as `marker` appears. The command may finish first.
fn kill_at(line: &str, marker: &Path) {
    // A marker from an earlier run must disappear first.
    let (mut is_stale, deadline) = (marker.exists(), Instant::now() + WAIT_TIMEOUT);
    let mut child = Command::new(binary()).args(line.split(' ')).stdout(Stdio::null()).spawn().unwrap();
    while child.try_wait().unwrap().is_none() && Instant::now() < deadline {
        match marker.exists() {
            true if !is_stale => break,
            exists => is_stale = exists,
        }
        std::thread::sleep(std::time::Duration::from_micros(50));
    }
    child.kill().unwrap();
    let status = child.wait().unwrap();
    assert!(status.code().is_none_or(|code| code == 0), "{line}: {status}");
}

/// Kills a restore or recovery at each step and repeats it until it completes. The node must not start in between.
pub fn complete_despite_kills(cluster: &mut Cluster, index: usize, line: &str) {
    let dir = cluster.nodes()[index].data_dir.clone();
    let steps = ["new", "new/pages-2/db", "new/CURRENT", "new/log", "new/IDENTITY", "moving", "old"];
    for step in steps {
        kill_at(line, &dir.join(format!(".berth-replace-{step}")));
        if !berth_store::disk::Replacement::is_unfinished(&dir) {
            println!("the command completed before the kill at {step}");
            return;
        }
        cluster.clear_log(index);
        cluster.spawn(index);
        assert_eq!(cluster.wait_for_exit(index).and_then(|status| status.code()), Some(1));
        assert!(cluster.log(index).contains("was interrupted"), "{step}");
    }
    succeed(line);
}

pub fn wipe(cluster: &mut Cluster, index: usize) {
    cluster.kill(index);
    fs::remove_dir_all(data_dir(cluster, index)).unwrap();
}

/// Replaces the other nodes with empty ones that join `first` and become voters.
pub async fn regrow(cluster: &mut Cluster, first: usize) {
    for index in (0..3).filter(|index| *index != first) {
        wipe(cluster, index);
        cluster.relocate(index, &format!("join = \"{}\"", cluster.nodes()[first].peer));
        cluster.spawn(index);
        cluster.wait_ready(index, Health::Read).await;
        let promote = format!("cluster promote {} {}", cluster.nodes()[index].name, at(cluster, first));
        eventually(|| async { (run(&promote).code == Some(0)).then_some(()) }).await.unwrap();
    }
    cluster.assert_equal_digests().await;
    cluster.recount(first).await;
}

fn list(cluster: &Cluster, kind: &str) -> Vec<Value> {
    serde_json::from_value(succeed(&format!("{kind} list {}", at(cluster, 0)))).unwrap()
}

fn epochs(cluster: &Cluster) -> impl Iterator<Item = u64> + use<> {
    list(cluster, "device").into_iter().map(|device| device["epoch"].as_u64().unwrap())
}

/// Compares everything that a restore preserves. Later versions may add fields.
fn assert_preserved(old: &Value, new: &Value) {
    match (old, new) {
        // A restore pauses each migration that could still move a member.
        _ if old["phase"] != new["phase"] => {
            let resumes_in = old["phase"].as_str().unwrap().replace("SETTLING", "MOVING");
            assert_eq!((&new["phase"], &new["paused_in"]), (&"PAUSED".into(), &resumes_in.into()));
            let mut resumed = new.clone();
            let pause = resumed["history"].as_array_mut().unwrap().pop().unwrap();
            assert!(pause["reason"].as_str().unwrap().contains("restored"), "{pause}");
            ["phase", "paused_in", "since"].iter().for_each(|key| resumed[key] = old[key].clone());
            assert_preserved(old, &resumed);
        }
        (Value::Object(fields), _) => {
            let changed = ["epoch", "revision", "next_steps", "blocked"];
            let fields = fields.iter().filter(|(key, _)| !changed.contains(&key.as_str()));
            fields.for_each(|(key, value)| assert_preserved(value, &new[key]));
        }
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
            old.iter().zip(new).for_each(|(old, new)| assert_preserved(old, new));
        }
        _ => assert_eq!(old, new),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_keeps_the_directory_and_epochs_never_fall() {
    let (mut cluster, caller) = start(3).await;
    let (n1, dir) = (at(&cluster, 0), data_dir(&cluster, 0));
    succeed(&format!("migrate create device-0001 device-0002 --to hub-1.example.net --cut-over {n1}"));
    succeed(&format!("migrate start 1 {n1}"));
    eventually(|| async { (list(&cluster, "migrate")[0]["phase"] == "SETTLING").then_some(()) })
        .await
        .unwrap();
    // The second backup must not reuse the first one's checkpoint.
    let follower = at(&cluster, (cluster.leader().await + 1) % 3);
    for device in [20, 21] {
        let revision = write(&cluster, &caller, &[(device, 0)]).await;
        assert!(
            succeed(&format!("backup --out {dir}.berth {follower}"))["revision"].as_u64() >= Some(revision)
        );
    }
    let contents = |cluster: &Cluster| {
        Value::from_iter(["device", "migrate", "hub", "stamp"].map(|kind| list(cluster, kind)))
    };
    let saved = contents(&cluster);

    let mut restore_epoch = 0;
    for _ in 0..2 {
        for hub in [1, 0, 1] {
            write(&cluster, &caller, &[(0, hub), (30, hub)]).await;
        }
        let highest = epochs(&cluster).max();
        (1..3).for_each(|index| cluster.kill(index));
        wipe(&mut cluster, 0);
        let restored = succeed(&format!("restore {dir}.berth --data-dir {dir} --node-name n1"));
        assert_eq!(restored["cluster_id"], restored["backup"]["cluster_id"]);
        assert!(restored["restore_epoch"].as_u64() > Some(restore_epoch));
        restore_epoch = restored["restore_epoch"].as_u64().unwrap();
        cluster.spawn(0);
        cluster.leader().await;
        assert_preserved(&saved, &contents(&cluster));
        assert!(epochs(&cluster).min() > highest);
        refuse(&format!("restore {dir}.berth --data-dir {dir}-other"), "already restored");
    }
    regrow(&mut cluster, 0).await;
    succeed(&format!("migrate rollback 1 {n1}"));
    assert!(list(&cluster, "device").iter().all(|device| device["hub"] == "hub-0.example.net"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_backup_or_unsafe_restore_is_refused() {
    let (cluster, _) = start(1).await;
    let (n1, dir) = (at(&cluster, 0), data_dir(&cluster, 0));
    let (file, key, target) = (format!("{dir}.berth"), format!("{dir}.key"), format!("{dir}-new"));
    let recipient = succeed(&format!("backup keygen --out {key}"))["recipient"].as_str().unwrap().to_owned();
    succeed(&format!("backup keygen --out {key}2"));
    refuse(&format!("backup keygen --out {key}"), "exists");
    let keys = Keys::parse(&fs::read_to_string(&key).unwrap()).unwrap();
    let restore = format!("restore {file} --data-dir {target}");

    // Decryption is slow in a debug build, so only some bytes of the encrypted file are tried.
    for (flags, stride) in [(String::new(), 1), (format!(" --recipient {recipient}"), 37)] {
        succeed(&format!("backup --out {file} {n1}{flags}"));
        let intact = fs::read(&file).unwrap();
        let flip = |at: usize| [&intact[..at], &[intact[at] ^ (1 << (at % 8))], &intact[at + 1..]].concat();
        for at in (0..intact.len()).step_by(stride) {
            for damaged in [&flip(at), &intact[..at]] {
                let error =
                    berth_backup::file::read(damaged, &keys).err().expect("damage was missed").to_string();
                assert!(error.contains(" byte "), "at {at}: {error}");
            }
        }
        let last = intact.len() - 1;
        for (damaged, cause) in
            [(flip(last), "damaged"), (intact[..last].to_vec(), "truncated"), (intact.repeat(2), "damaged")]
        {
            fs::write(&file, damaged).unwrap();
            refuse(&format!("backup verify {file} --identity {key}"), cause);
            refuse(&format!("{restore} --identity {key} --as-new-cluster"), cause);
        }
        fs::write(&file, intact).unwrap();
        assert_eq!(succeed(&format!("backup verify {file} --identity {key}"))["devices"], 10);
    }
    for path in [&file, &key] {
        assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o777, 0o600);
    }
    refuse(&restore, "is encrypted");
    refuse(&format!("{restore} --identity {key}2"), "key does not match");
    refuse(&format!("{restore} --identity {key}"), "cluster is running (n1)");
    refuse(&format!("restore {file} --data-dir {dir} --identity {key}"), "not empty");
    assert!(!Path::new(&target).exists(), "a refused restore wrote files");
    let copy = succeed(&format!("{restore} --identity {key} --as-new-cluster"));
    assert_ne!(copy["cluster_id"], copy["backup"]["cluster_id"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_backup_and_restore_can_be_repeated() {
    let _expected = expect_errors(&["was interrupted"]);
    let (mut cluster, _) = start(1).await;
    let dir = data_dir(&cluster, 0);
    let backup = format!("backup --out {dir}.berth {}", at(&cluster, 0));
    cluster.pause(0);
    kill_at(&backup, format!("{dir}.berth.unfinished").as_ref());
    cluster.resume(0);
    refuse(&format!("backup verify {dir}.berth"), "cannot open");
    refuse(&format!("backup verify {dir}.berth.unfinished"), "truncated");
    kill_at(&backup, &Path::new(&dir).with_extension("berth"));
    assert_eq!(succeed(&format!("backup verify {dir}.berth"))["devices"], 10);

    wipe(&mut cluster, 0);
    complete_despite_kills(&mut cluster, 0, &format!("restore {dir}.berth --data-dir {dir}"));
    cluster.spawn(0);
    cluster.wait_all_ready().await;
    assert_eq!(cluster.recount(0).await.devices, 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn format_1_restores_with_all_its_data() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = format!("{FORMATS}/backup-1.berth");
    let output =
        berth(&["restore", &fixture, "--as-new-cluster", "--data-dir", dir.path().to_str().unwrap()]);
    assert_eq!(output.code, Some(0), "{output:?}");
    let cluster = Cluster::start(
        binary(),
        1,
        ClusterOptions { data_dirs: vec![dir.path().into()], ..Default::default() },
    );
    cluster.wait_all_ready().await;
    for kind in ["device", "migrate", "hub", "stamp", "scope", "route"] {
        let old = fs::read_to_string(format!("{FORMATS}/1/{kind}.jsonl")).unwrap();
        let old = old.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()).collect();
        assert_preserved(&old, &list(&cluster, kind).into());
    }
}

#[tokio::test]
async fn stdout_under_any_name_gets_only_the_data() {
    let (cluster, _) = start(1).await;
    let (file, link) = (format!("{}.out", data_dir(&cluster, 0)), format!("{}.link", data_dir(&cluster, 0)));
    std::os::unix::fs::symlink("/dev/stdout", &link).unwrap();
    for command in ["backup", "export", "export --topology"] {
        let output = |out: &str, stdout: Stdio| {
            let line = format!("{command} --out {out} {}", at(&cluster, 0));
            let output = Command::new(binary()).args(line.split(' ')).stdout(stdout).output().unwrap();
            assert!(output.status.success(), "{line}: {output:?}");
            assert_eq!(String::from_utf8_lossy(&output.stderr).contains(&format!("to {out}")), out != "-");
            output.stdout
        };
        let lines = |bytes: &[u8]| bytes.split(|byte| *byte == b'\n').map(Vec::from).collect::<BTreeSet<_>>();
        let expected = output("-", Stdio::piped());
        for out in ["/dev/stdout", "/dev/fd/1", &link, &file] {
            if out == file {
                output(out, fs::File::create(&file).unwrap().into());
            } else {
                fs::write(&file, output(out, Stdio::piped())).unwrap();
            }
            if command == "backup" {
                assert_eq!(succeed(&format!("backup verify {file}"))["devices"], 10);
            } else {
                assert_eq!(lines(&fs::read(&file).unwrap()), lines(&expected), "{command} --out {out}");
            }
        }
    }
}

#[tokio::test]
async fn local_backup_reports_omitted_entries() {
    let (mut cluster, _) = start(3).await;
    let leader = cluster.leader().await;
    assert_eq!(cluster.cli(leader).json("backup --out /dev/null")["omitted_entries"], 0);
    // A node stores that an entry is committed only with the next entry.
    cluster.cli(leader).ok("stamp create last");
    (0..3).for_each(|offset| cluster.kill((leader + offset) % 3));
    cluster.spawn(leader);
    let has_log = || async { cluster.status(leader).await.filter(|status| status.applied_index > 0) };
    eventually(has_log).await.unwrap();

    let output = cluster.cli(leader).run("backup --consistency local --out /dev/null --json");
    let status = eventually(has_log).await.unwrap();
    let omitted = serde_json::from_str::<Value>(&output.out).unwrap()["omitted_entries"].clone();
    assert_eq!(omitted, status.last_log_index - status.applied_index, "{output:?}");
    assert!(
        output.err.contains(&format!("omits {omitted} log")) && output.err.contains("berth recover"),
        "{output:?}"
    );
}
