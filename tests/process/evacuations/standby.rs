//! `deploy/standby-copy` against a real node, with a stub for `az`.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::process::Command;

use berth_tests::process::{Cluster, ClusterOptions};

use crate::common::binary;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/standby-copy");
const CONTAINER: &str = "https://blobs.example/west";

/// Logs its calls, and serves blobs from its own folder. Each job runs for one poll, and then has the status in `status`.
const AZ: &str = r#"#!/bin/sh
cd "$(dirname "$0")"
echo "$*" >>calls
case "$*" in
"iot hub device-identity export "*) sh during-export >&2 && cp export devices.txt && touch running && echo job-1 ;;
"iot hub device-identity import "*) cp devices.txt imported && touch running && echo job-2 ;;
"iot hub job show "*) if rm running 2>/dev/null; then echo running; else cat status; fi ;;
"storage blob download "*) cp "${5##*/}" "$7" ;;
"storage blob upload "*) cp "$7" "${5##*/}" ;;
*) exit 2 ;;
esac
"#;

/// The lines that a hub can import. The script must pass them on unchanged.
const KEPT: &str = r#"{"id":"gate","status":"enabled","tags":{"moduleId":"$tag","big":4503599627370495,"x":1.0}}
{"id":"gate","moduleId":"filter","status":"enabled"}
"#;

struct StandbyBed {
    cluster: Cluster,
    dir: PathBuf,
}

impl StandbyBed {
    async fn start() -> Self {
        let cluster = Cluster::start(binary(), 1, ClusterOptions::default());
        cluster.wait_all_ready().await;
        let bed = Self { dir: cluster.path("bin"), cluster };
        fs::create_dir(&bed.dir).unwrap();
        symlink(binary(), bed.dir.join("berth")).unwrap();
        for (name, text) in [("az", AZ), ("sleep", "#!/bin/sh\n")] {
            bed.write(name, text);
            fs::set_permissions(bed.dir.join(name), fs::Permissions::from_mode(0o755)).unwrap();
        }
        bed.write(
            "export",
            &format!("Keys are excluded.\n{KEPT}{{\"id\":\"gate\",\"moduleId\":\"$edgeAgent\"}}\n"),
        );
        bed.write("status", "completed");
        bed.write("during-export", "");
        bed.write("importErrors.log", "");
        bed.berth("stamp create s");
        bed.berth("hub create west.example --stamp s");
        bed.berth("hub create east.example --stamp s --state offline");
        bed.berth("device assign gate --hub west.example");
        bed
    }

    fn berth(&self, line: &str) {
        self.cluster.cli(0).ok(line);
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.dir.join(name), text).unwrap();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dir.join(name)).unwrap_or_default()
    }

    /// Runs the script, and checks its exit code and that its output contains `text`.
    #[track_caller]
    fn copy(&self, standby: &str, container: &str, code: i32, text: &str) {
        self.write("calls", "");
        let output = Command::new(SCRIPT)
            .args(["west.example", standby, container])
            .env_clear()
            .env("PATH", format!("{}:{}", self.dir.display(), std::env::var("PATH").unwrap()))
            .env("BERTH_ENDPOINTS", self.cluster.endpoints()[0].to_string())
            .output()
            .unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.code() == Some(code) && printed.contains(text), "{}: {printed}", output.status);
    }

    #[track_caller]
    fn assert_no_import(&self, text: &str) {
        self.copy("east.example", CONTAINER, 1, text);
        assert!(!self.read("calls").contains("device-identity import"), "{}", self.read("calls"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_imports_filtered_export_and_reports_failures() {
    let bed = StandbyBed::start().await;
    bed.copy(
        "east.example",
        CONTAINER,
        0,
        "east.example has the identities and twins of west.example as of 2",
    );
    assert_eq!(bed.read("imported"), KEPT);
    let calls = bed.read("calls");
    assert!(
        calls.contains("export --hub-name west.example") && calls.contains("import --hub-name east.example")
    );
    assert!(!calls.contains("keys") && calls.matches("job show").count() == 4, "{calls}");

    bed.write("export", KEPT);
    bed.write("importErrors.log", r#"{"deviceId":"gate","errorCode":400004}"#);
    bed.copy("east.example", CONTAINER, 1, "read https://blobs.example/west/importErrors.log");
    assert_eq!(bed.read("imported"), KEPT);

    bed.write("export", &format!("Keys are excluded.\n{{\"id\":\n{KEPT}"));
    bed.assert_no_import("a line that is not JSON");
    bed.write("status", "failed");
    bed.assert_no_import("the export job has the status 'failed'");
    bed.copy("east.example", &format!("{CONTAINER}?sv=1"), 2, "has a query");
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_refuses_a_standby_that_may_be_in_use() {
    let mut bed = StandbyBed::start().await;
    bed.copy("other.example", CONTAINER, 1, "not in the topology");
    bed.write("during-export", "berth hub update east.example --state active");
    bed.assert_no_import("ACTIVE, devices: 0");
    assert!(bed.read("calls").contains("device-identity export"));
    bed.assert_no_import("ACTIVE, devices: 0");
    assert_eq!(bed.read("calls"), "");

    bed.berth("device assign pump --hub east.example");
    bed.berth("hub update east.example --state offline");
    bed.assert_no_import("OFFLINE, devices: 1, reserved: 0");

    bed.berth("device remove pump");
    bed.berth("hub update east.example --state active");
    bed.berth("migrate create gate --to east.example --cut-over");
    bed.berth("hub update east.example --state offline");
    bed.assert_no_import("OFFLINE, devices: 0, reserved: 1");

    bed.cluster.kill(0);
    bed.assert_no_import("Berth did not confirm");
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_omits_the_etags_of_the_source() {
    let bed = StandbyBed::start().await;
    let exported = r#"{"id":"a","eTag":"MA==","twinETag":"AAAAAAAAAAI=","tags":{"x":1.0,"eTag":"mine"}}
{"tags":{"x":1,"eTag":"mine"},"eTag":"MA==","twinETag":null,"id":"b"}
"#;
    let imported = r#"{"id":"a","tags":{"x":1.0,"eTag":"mine"}}
{"tags":{"x":1,"eTag":"mine"},"id":"b"}
"#;
    bed.write("export", exported);
    bed.copy("east.example", CONTAINER, 0, "has the identities and twins");
    assert_eq!(bed.read("imported"), imported);
}
