//! Records what the verifier decides, one case to a line. A changed rule then shows as a diff of `verifications.snap`.
//!
//! `cases` crosses named situations with deviations, `azure` scripts their Azure, and `stage` runs them on a node.
//!
//! `worlds.snap` shows what callers are told while Azure changes. `world` has the truths, `play` runs them, and `oracle` judges them.

mod azure;
mod case;
mod cases;
#[path = "../../../../../tests/src/clock.rs"]
mod clock;
mod directory;
mod line;
mod oracle;
mod play;
mod stage;
mod world;

use self::stage::Stage;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verifications_match_their_record() {
    let stage = Stage::start().await;
    let mut lines = vec![line::LEGEND.to_owned()];
    for (name, case) in cases::all() {
        lines.push(format!("{name}: {}", stage.run(&case).await));
    }
    stage.stop().await;
    assert_record("verifications", &lines);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worlds_obey_the_oracle_and_match_their_record() {
    let stage = Stage::start().await;
    let mut lines = vec![play::LEGEND.to_owned()];
    let mut violations = Vec::new();
    for world in world::all() {
        let outcome = play::run(&stage, world).await;
        let line = format!("{world}: {outcome}");
        match oracle::judge(world, &outcome) {
            Ok(None) => lines.push(line),
            Ok(Some(limit)) => lines.push(format!("{line} | limit {limit:?}")),
            Err(violation) => violations.push(format!("VIOLATED {violation:?}: {line}")),
        }
    }
    stage.stop().await;
    assert!(violations.is_empty(), "{} worlds fail:\n{}", violations.len(), violations.join("\n"));
    assert_record("worlds", &lines);
}

fn assert_record(name: &str, lines: &[String]) {
    insta::with_settings!({ snapshot_path => "record", prepend_module_to_snapshot => false, omit_expression => true }, {
        insta::assert_snapshot!(name, lines.join("\n"));
    });
}
