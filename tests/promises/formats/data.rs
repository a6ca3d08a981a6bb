//! Data directories of earlier versions open with all their contents. See `tests/formats`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use berth_server::config::Settings;
use berth_tests::node::{NodeBuilder, RunningNode};
use berth_tests::process::copy_dir;
use serde_json::Value;

async fn start(data_dir: &Path) -> RunningNode {
    let settings = Settings { data_dir: Some(data_dir.to_owned()), ..Settings::default() };
    NodeBuilder::with_settings(settings).start().await
}

/// Runs `berth` against the node. Returns stdout on success, and stderr on failure.
fn berth(node: &RunningNode, args: &str) -> Result<String, String> {
    let output = Command::new(env!("CARGO_BIN_EXE_berth_under_test"))
        .args(args.split(' '))
        .args(["--output", "jsonl"])
        .env("BERTH_ENDPOINTS", node.endpoint())
        .output()
        .unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

fn rows(text: &str) -> Value {
    text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()).collect()
}

/// Omits the rows that only name the current revision, which each new remark raises.
fn changes(history: &str) -> Value {
    let mut changes = rows(history);
    changes.as_array_mut().unwrap().retain(|row| row["type"] != "progress");
    changes
}

/// Compares stored values. A later version may add fields and suggest other next steps.
fn assert_preserved(old: &Value, new: &Value, path: &str) {
    match (old, new) {
        (Value::Object(fields), _) => {
            for (key, value) in fields.iter().filter(|(key, _)| *key != "next_steps") {
                assert_preserved(value, &new[key], &format!("{path}/{key}"));
            }
        }
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
            old.iter().zip(new).for_each(|(old, new)| assert_preserved(old, new, path));
        }
        _ => assert_eq!(old, new, "{path}"),
    }
}

/// Removes the remarks that the running leader has added to an open migration, such as one about a missing credential.
fn remove_new_remarks(old: &Value, new: &mut Value) {
    let Some(stored) = old["history"].as_array() else { return };
    let Some(history) = new["history"].as_array_mut() else { return };
    let added = history.get(stored.len()..).unwrap_or_default();
    if !added.is_empty() && added.iter().all(|row| row["actor"] == "berth" && row["phase"] == old["phase"]) {
        history.truncate(stored.len());
        new["revision"] = old["revision"].clone();
        new["since"] = old["since"].clone();
    }
}

fn fixture(format: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("formats").join(format)
}

/// Opens a copy of a fixture and compares its contents. Returns the copy.
async fn open_and_compare(format: &str) -> tempfile::TempDir {
    let fixture = fixture(format);
    let dir = tempfile::tempdir().unwrap();
    copy_dir(&fixture.join("data"), dir.path());
    fs::write(dir.path().join("MOVED"), "").unwrap();

    // The first start replays the old log. The second reads the checkpoint that this version wrote.
    for _ in 0..2 {
        let node = start(dir.path()).await;
        for kind in ["device", "migrate", "hub", "stamp", "scope", "route"] {
            let old = fs::read_to_string(fixture.join(format!("{kind}.jsonl"))).unwrap();
            // Earlier releases printed a wrong plural in `caveats`, which are not stored.
            let old = rows(&old.replace("1 of 1 members:", "1 of 1 member:"));
            let mut new = rows(&berth(&node, &format!("{kind} list")).unwrap());
            for (old, new) in old.as_array().unwrap().iter().zip(new.as_array_mut().unwrap()) {
                remove_new_remarks(old, new);
            }
            assert_preserved(&old, &new, kind);
        }
        node.directory().newest().recount().unwrap();
        node.shutdown().await;
    }
    assert!(!dir.path().join("quarantine-1").exists(), "the old checkpoint was treated as damaged");
    dir
}

async fn compare_with_history(format: &str) {
    let dir = open_and_compare(format).await;
    let node = start(dir.path()).await;
    let old = changes(&fs::read_to_string(fixture(format).join("history.jsonl")).unwrap());
    let new = changes(&berth(&node, "watch --from-oldest --stop-at-head").unwrap());
    assert_preserved(&old, &new, "history");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn format_8_opens_with_all_its_data() {
    compare_with_history("8").await;
    compare_with_history("8-memos").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn format_9_opens_with_all_its_data() {
    compare_with_history("9").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn format_10_opens_with_all_its_data() {
    compare_with_history("10").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_release_0_9_0_opens_whole() {
    compare_with_history("10-0.9.0").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn format_11_opens_with_all_its_data() {
    compare_with_history("11").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_release_0_10_0_opens_whole() {
    compare_with_history("11-0.10.0").await;
}

/// No listing shows a mark.
#[tokio::test(flavor = "multi_thread")]
async fn format_11_keeps_its_marks() {
    let dir = open_and_compare("11-marks").await;
    let node = start(dir.path()).await;
    let snapshot = node.directory().newest();
    let marked_hub = |id: &str| {
        let mark = snapshot.device(&id.parse().unwrap()).unwrap().unwrap().standing_mark()?;
        Some(snapshot.topology().hub(mark.hub?)?.name.as_str())
    };
    let other = Some("hub-b.azure-devices.net");
    assert_eq!(["unit-000000", "unit-000001", "unit-000002"].map(marked_hub), [other, None, other]);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn format_11_keeps_its_consent() {
    compare_with_history("11-consent").await;
}

/// No listing of migrations shows a twin.
#[tokio::test(flavor = "multi_thread")]
async fn format_11_keeps_its_restored_twins() {
    let dir = open_and_compare("11-twins").await;
    let node = start(dir.path()).await;
    let members = rows(&berth(&node, "migrate members 1").unwrap());
    let twins = Vec::from_iter(members.as_array().unwrap().iter().map(|member| &member["twin"]));
    assert_eq!(twins, ["RESTORED"; 3]);
    node.shutdown().await;
}

/// No listing counts retired members.
#[tokio::test(flavor = "multi_thread")]
async fn format_9_keeps_its_retired_members() {
    let dir = open_and_compare("9").await;
    let node = start(dir.path()).await;
    let counts =
        Vec::from_iter(node.directory().newest().migrations().iter().map(|migration| migration.retired()));
    assert_eq!(
        Vec::from_iter(counts.iter().map(|counts| (counts.total, counts.skipped))),
        [(2, 1), (1, 0), (1, 0), (1, 0)]
    );
    node.shutdown().await;
}

/// No listing shows a migration's memos.
#[tokio::test(flavor = "multi_thread")]
async fn format_8_keeps_its_canaries_and_groups() {
    let dir = open_and_compare("8-memos").await;
    let node = start(dir.path()).await;
    let snapshot = node.directory().newest();
    let canaries = snapshot.migrations().iter().flat_map(|migration| migration.canaries());
    let canaries = canaries.flat_map(|(_, canaries)| canaries);
    let canaries = Vec::from_iter(canaries.map(|canary| (canary.device.as_str(), canary.has_connected)));
    let expected =
        [("unit-000000", true), ("meter-000000", false), ("unit-000001", false), ("pump-000000", false)];
    assert_eq!(canaries, expected);
    let groups = Vec::from_iter(snapshot.migrations().iter().flat_map(|migration| migration.groups()));
    assert_eq!(Vec::from_iter(groups.iter().map(|group| &group.name)), ["meters", "pumps"]);
    assert!(groups.iter().all(|group| group.undo_command.contains("--iot-hubs prod-1.")), "{groups:?}");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn format_7_opens_with_all_its_data() {
    compare_with_history("7").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn format_6_opens_with_all_its_data() {
    compare_with_history("6").await;
    compare_with_history("6-lineage").await;
}

/// A version that hashed the log differently would report a fork during its rolling upgrade.
#[tokio::test(flavor = "multi_thread")]
async fn replayed_log_keeps_its_lineage() {
    let dir = open_and_compare("6-lineage").await;
    let node = start(dir.path()).await;
    assert_eq!(node.directory().newest().meta().branch_up_to(9).unwrap().hash, 2_992_241_523_975_890_209);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn format_5_opens_with_all_its_data() {
    compare_with_history("5").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn format_4_opens_with_all_its_data() {
    open_and_compare("4").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn format_3_opens_with_all_its_data() {
    let dir = open_and_compare("3").await;
    let node = start(dir.path()).await;
    let error = berth(&node, "reconcile resume --reason test").unwrap_err();
    assert!(error.contains("on hold permanently"), "the permanent Azure hold was lost: {error}");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn format_1_opens_with_all_its_data() {
    let dir = open_and_compare("1").await;
    let node = start(dir.path()).await;
    berth(&node, "migrate rollback 3").unwrap();
    assert!(berth(&node, "lookup meter-000005").unwrap().contains(r#""hub":"test-1.azure-devices.net""#));
    node.shutdown().await;
}
