//! Records what the verifier decides, one case to a line. A changed rule then shows as a diff of `verifications.snap`.
//!
//! `cases` crosses named situations with deviations, `azure` scripts their Azure, and `stage` runs them on a node.

mod azure;
mod case;
mod cases;
#[path = "../../../../../tests/src/clock.rs"]
mod clock;
mod directory;
mod line;
mod stage;

use self::stage::Stage;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verifications_match_their_record() {
    let stage = Stage::start().await;
    let mut lines = vec![line::LEGEND.to_owned()];
    for (name, case) in cases::all() {
        lines.push(format!("{name}: {}", stage.run(&case).await));
    }
    stage.stop().await;
    insta::with_settings!({ snapshot_path => "record", prepend_module_to_snapshot => false, omit_expression => true }, {
        insta::assert_snapshot!("verifications", lines.join("\n"));
    });
}
