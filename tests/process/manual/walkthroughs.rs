//! Runs the `sh` blocks of a page in the manual and checks the output against its `text` blocks. Needs curl and jq.

mod hubs;

use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use berth_tests::process::copy_dir;
use rustix::process::{Pid, Signal, kill_process_group};

use crate::common::binary;
use crate::operations::dev::Dev;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const TIMEOUT: Duration = Duration::from_secs(240);
/// Printed after each `sh` block.
const SEPARATOR: &str = "=== end of block ===";
/// Each port that the pages use, and the variables that override it.
const PORTS: [(u16, &[&str]); 8] = [
    (5671, &["BERTH_GATEWAY_AMQP_LISTEN"]),
    (7400, &["BERTH_LISTEN", "BERTH_ENDPOINTS"]),
    (7401, &["BERTH_PEER_LISTEN"]),
    (7402, &["BERTH_HTTP_LISTEN"]),
    (7443, &["BERTH_GATEWAY_LISTEN"]),
    (7444, &["BERTH_GATEWAY_HTTP_LISTEN"]),
    (8080, &["BERTH_EMULATOR_CONTROL"]),
    (8443, &[]),
];

#[test]
fn getting_started_prints_documented_output() {
    // The page runs `berth dev` in a terminal of its own.
    let dev = Dev::start(&[]);
    let variables = format!(
        "export BERTH_ENDPOINTS={} BERTH_EMULATOR_CONTROL={}",
        dev.field("/endpoints/0"),
        dev.field("/emulator/http")
    );
    let page = read_page("getting-started.md")
        .replace("```sh\nberth dev\n", &format!("```sh\n{variables}\n"))
        .replace("127.0.0.1:7443", dev.field("/gateway/http"))
        .replace("127.0.0.1:7450", dev.field("/agent"));
    check_page(&page);
}

#[test]
fn app_follows_its_devices_to_production() {
    let dev = Dev::start(&[]);
    let page = read_page("migrations.md");
    let section = page.split("## From test to production").nth(1).unwrap().split("\n## ").next().unwrap();
    let set_up =
        format!("export BERTH_ENDPOINTS={} ARM={}", dev.field("/endpoints/0"), dev.field("/emulator/http"));
    check_page(&format!("```sh\n{set_up}\n```{section}{ENDPOINTS_IN_AZURE}"));
}

const ENDPOINTS_IN_AZURE: &str = r#"```sh
curl -fsS -H 'Host: management.azure.com' -H 'Authorization: Bearer dev' \
    "http://$ARM/subscriptions/dev/resourceGroups/apps/providers/Microsoft.Network/trafficManagerProfiles/portal?api-version=2022-04-01" |
    jq -r '.properties.endpoints[] | .name + " " + .properties.endpointStatus'
```
```text
stamp-1 Disabled
stamp-2 Enabled
```"#;

#[test]
fn fleet_page_prints_documented_output() {
    check_page(&fleet_steps());
}

#[test]
fn trial_with_reader_roles_attempts_no_write() {
    let page = read_page("fleet.md");
    let (trial, _) = page.split_once("## 6. Allow writes").unwrap();
    let calls = "berth emulator calls --json | jq -r 'to_entries[] | .key + \" x\" + (.value | tostring)'";
    let output = run(&format!("{}echo '{SEPARATOR}'\n{calls}\n", blocks(trial).concat()));
    for text in ["lacks access to enrollment keys", "DPS refuses to read", "dps.enrollment.attestation 403"] {
        assert!(output.contains(text), "`{text}` is missing from:\n{output}");
    }
    let mut calls = Vec::from_iter(output.split_once(SEPARATOR).unwrap().1.trim().lines());
    // The doctor tests RegistryWrite once at each hub, by deleting an identity that does not exist.
    let probes = Vec::from_iter(calls.extract_if(.., |call| call.starts_with("hub.identity.delete ")));
    assert_eq!(probes, ["hub.identity.delete 401 x2"], "{output}");
    for call in calls {
        // The simulated devices register themselves.
        let reads =
            [".get ", ".list ", ".query ", ".attestation ", ".statistics.", "arm.hub.", "entra.", "device."];
        assert!(reads.iter().any(|read| call.contains(read)), "{call} in:\n{output}");
    }
}

#[test]
fn placement_page_prints_documented_output() {
    let page = read_page("placement.md");
    check_page(page.split_once("## Rehearse on the emulator").unwrap().1);
}

#[test]
fn fleet_page_is_true_for_a_group() {
    let page = fleet_steps();
    let quoted = |start: &str| page.split('`').find(|text| text.starts_with(start)).unwrap();
    let set_up =
        format!("echo '{}' >>deploy/emulated/fleet.toml\nmkdir rehearsal", quoted("enrollment_group"));
    let point = format!("{}\nberth migrate run", quoted("berth emulator point-group"));
    check_page(&page.replace("mkdir rehearsal", &set_up).replace("berth migrate run", &point));
}

/// Runs the section once for each way home. Each time, the rehearsal of the fleet page first loses its hub.
#[test]
fn hub_returns_as_documented() {
    let set_up = load_fleet();
    let page = read_page("standby.md");
    let section = page.split("## When the hub returns").nth(1).unwrap().split("\n## ").next().unwrap();
    let [reopen, roll_back, hand_over, restore, check] = <[String; 5]>::try_from(blocks(section)).unwrap();
    let ways = [roll_back, hand_over].map(|way| {
        let steps = format!("{reopen}{way}{restore}{check}").replace("WEST", "prod-1");
        let script = format!("{set_up}{OUTAGE}{}{AT_HOME}", steps.replace("METHOD", "reprovision"));
        std::thread::spawn(move || run(&script))
    });
    for output in ways.map(|way| way.join().unwrap()) {
        for text in ["also on prod-1", "No drift is recorded", "20 twins are whole"] {
            assert!(output.contains(text), "`{text}` is missing from:\n{output}");
        }
    }
}

/// Tags the twins, evacuates the first hub and brings it back.
const OUTAGE: &str = r#"
hub() {
    token=$(curl -fsS -H "X-IDENTITY-HEADER: $IDENTITY_HEADER" "$IDENTITY_ENDPOINT?api-version=2019-08-01&resource=https://iothubs.azure.net" | jq -r .access_token)
    curl -fsS -H "Host: prod-1.azure-devices.net" -H "Authorization: Bearer $token" -H 'Content-Type: application/json' \
        -X "$1" -d "$3" "http://127.0.0.1:8080/$2?api-version=2021-04-12"
}
ids=$(berth device list --hub prod-1 --output jsonl | jq -r .device_id)
for id in $ids; do hub PATCH "twins/$id" '{"tags": {"site": "pier"}}' >/dev/null; done
berth emulator outage prod-1.azure-devices.net on
berth evacuate prod-1.azure-devices.net --to prod-2 --source-lost --reason outage --watch
berth emulator outage prod-1.azure-devices.net off
berth reconcile sweep --hub prod-1.azure-devices.net --watch || true
berth reconcile drift
"#;
const AT_HOME: &str = r#"
until berth emulator status | grep prod-1.azure-devices.net | grep -q connected=20; do sleep 0.5; done
echo "$(for id in $ids; do hub GET "twins/$id" '' | jq .tags.site; done | grep -c pier) twins are whole"
[ "$(berth device list --hub prod-1.azure-devices.net --output jsonl | wc -l)" -eq 20 ]
kill $SERVER $EMULATOR && wait
"#;

#[test]
fn group_moves_and_returns_without_the_hook() {
    let set_up = load_fleet();
    let selection = "--from prod-1 --to prod-2 --nudge reprovision";
    let output = run(&format!(
        "{GROUP}{set_up}berth migrate plan {selection} >plan 2>&1\npaste_advice plan\nberth migrate run {selection}\n{GROUP_RETURNS}"
    ));
    for text in ["redirects the whole group", "20 of 20 confirmed by Azure at the target", "ROLLED_BACK"] {
        assert!(output.contains(text), "`{text}` is missing from:\n{output}");
    }
}

/// Puts the devices in a group. `az` is replaced by the requests that it sends.
const GROUP: &str = r#"
sed -i 's/^devices = 20$/&\nenrollment_group = "meters"/' deploy/emulated/fleet.toml
az() {
    token=$(curl -fsS -H "X-IDENTITY-HEADER: $IDENTITY_HEADER" "$IDENTITY_ENDPOINT?api-version=2019-08-01&resource=https://azure-devices-provisioning.net" | jq -r .access_token)
    host=$6 url=http://127.0.0.1:8080/enrollmentGroups/$8 hub=${10}
    dps() { curl -fsS -H "Host: $host" -H "Authorization: Bearer $token" -H 'Content-Type: application/json' "$@"; }
    keys=$(dps -X POST "$url/attestationmechanism?api-version=2021-10-01")
    group=$(dps "$url?api-version=2021-10-01" | jq --argjson keys "$keys" --arg hub "$hub" '.attestation = $keys | .iotHubs = [$hub] | .allocationPolicy = "static"')
    dps -X PUT -H 'If-Match: *' -d "$group" -o /dev/null "$url?api-version=2021-10-01"
}
paste_advice() {
    cat "$1"
    eval "$(grep '^az iot dps enrollment-group ' "$1" | tail -n 1)"
}
"#;
const GROUP_RETURNS: &str = r#"
berth migrate rollback 1 >rollback 2>&1
paste_advice rollback
berth migrate watch 1 --rollback
until berth emulator status | grep prod-1.azure-devices.net | grep -q connected=20; do sleep 0.5; done
[ "$(berth device list --hub prod-1 --output jsonl | wc -l)" -eq 20 ]
kill $SERVER $EMULATOR && wait
"#;

/// Returns the fleet page up to the end of its rehearsal. The later commands have placeholders.
fn fleet_steps() -> String {
    read_page("fleet.md").split_once("## Production checklist").unwrap().0.to_owned()
}

/// Returns the commands of the fleet page that start its rehearsal and load its devices.
fn load_fleet() -> String {
    blocks(&read_page("fleet.md"))[..4].concat().replace("IDENTITY_HEADER=reader", "IDENTITY_HEADER=emulated")
}

/// Returns the `sh` blocks of a text.
fn blocks(text: &str) -> Vec<String> {
    text.split("```sh\n").skip(1).map(|block| block.split("```").next().unwrap().to_owned()).collect()
}

fn read_page(name: &str) -> String {
    fs::read_to_string(format!("{ROOT}/docs/{name}")).unwrap()
}

fn check_page(page: &str) {
    let (mut script, mut expected) = (String::new(), Vec::new());
    for block in page.split("```").skip(1).step_by(2) {
        match block.split_once('\n').unwrap() {
            ("sh", commands) => {
                script.push_str(&format!("{commands}echo '{SEPARATOR}'\n"));
                expected.push("");
            }
            ("text", output) => *expected.last_mut().unwrap() = output,
            (language, _) => panic!("unexpected block type `{language}`"),
        }
    }
    assert!(expected.iter().any(|output| !output.is_empty()));

    let output = run(&script);
    println!("{output}");
    assert_eq!(output.matches(SEPARATOR).count(), expected.len());
    for (actual, expected) in output.split(SEPARATOR).zip(expected) {
        let mut lines = actual.lines();
        for line in expected.lines().filter(|line| *line != "...") {
            assert!(lines.any(|actual| actual == line), "`{line}` is missing from:\n{actual}");
        }
    }
}

/// Runs the script on a copy of the example files, with free ports. Returns stdout and stderr.
fn run(script: &str) -> String {
    let temp = tempfile::tempdir().unwrap();
    let (dir, emulated) = (temp.path(), temp.path().join("deploy/emulated"));
    let listeners = PORTS.map(|_| TcpListener::bind("127.0.0.1:0").unwrap());
    let addresses = listeners.each_ref().map(|listener| listener.local_addr().unwrap().to_string());
    let with_free_ports = |text: &str| {
        let pairs = PORTS.iter().zip(&addresses);
        pairs.fold(text.to_owned(), |text, ((port, _), address)| {
            text.replace(&format!("127.0.0.1:{port}"), address)
        })
    };
    fs::create_dir_all(&emulated).unwrap();
    copy_dir(&Path::new(ROOT).join("deploy/emulated/keys"), &emulated.join("keys"));
    for file in [
        "topology.toml",
        "export.txt",
        "emulated/berth.toml",
        "emulated/emulator.toml",
        "emulated/fleet.toml",
        "emulated/gateway.toml",
        "emulated/tenants.toml",
    ] {
        let text = fs::read_to_string(format!("{ROOT}/deploy/{file}")).unwrap();
        fs::write(dir.join("deploy").join(file), with_free_ports(&text)).unwrap();
    }
    std::os::unix::fs::symlink(fs::canonicalize(binary()).unwrap(), dir.join("berth")).unwrap();

    let output = File::create(dir.join("output")).unwrap();
    let mut command = Command::new("sh");
    command.args(["-euc", &with_free_ports(script)]).current_dir(dir).process_group(0);
    command.stdin(Stdio::null()).stdout(output.try_clone().unwrap()).stderr(output);
    command.env_clear().env("PATH", format!("{}:{}", dir.display(), std::env::var("PATH").unwrap()));
    for ((_, variables), address) in PORTS.iter().zip(&addresses) {
        command.envs(variables.iter().map(|variable| (variable, address)));
    }
    drop(listeners);
    let mut shell = command.spawn().unwrap();
    let started = Instant::now();
    while shell.try_wait().unwrap().is_none() && started.elapsed() < TIMEOUT {
        std::thread::sleep(Duration::from_millis(50));
    }
    // Stops the services if the script failed. The group is empty otherwise.
    let _ = kill_process_group(Pid::from_raw(shell.id().try_into().unwrap()).unwrap(), Signal::KILL);
    let status = shell.wait().unwrap();
    let output = fs::read_to_string(dir.join("output")).unwrap();
    let logs = [emulated, dir.join("rehearsal")].map(|folder| {
        ["emulator.log", "server.log", "gateway.log"]
            .map(|log| fs::read_to_string(folder.join(log)).unwrap_or_default())
            .concat()
    });
    assert!(status.success(), "{status}\n{output}\n{}", logs.concat());
    output
}
