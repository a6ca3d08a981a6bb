//! Failures in the environment: ports and directories in use, corrupt files and full disks. Each must produce
//! one clear error and the right exit code, and lose no acknowledged write.

mod commands;
pub mod mount;
mod refusals;
mod space;

use std::fs::{self, File};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use berth_tests::process::WAIT_TIMEOUT;

use crate::common::binary;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

// The documented exit codes.
const REFUSED: i32 = 1;
const USAGE: i32 = 2;
const UNAVAILABLE: i32 = 4;

#[derive(Debug)]
pub struct CommandOutput {
    pub code: Option<i32>,
    pub out: String,
    pub err: String,
}

/// Runs `berth` to completion, or kills it on timeout.
pub fn berth<S: AsRef<std::ffi::OsStr>>(args: &[S]) -> CommandOutput {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (out, err) = (dir.path().join("out"), dir.path().join("err"));
    let file = |path| File::create(path).expect("cannot create the output file");
    let mut child = Command::new(binary())
        .args(args)
        .stdin(Stdio::null())
        .stdout(file(&out))
        .stderr(file(&err))
        .spawn()
        .expect("berth starts");
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let status = loop {
        match child.try_wait().expect("cannot poll the process") {
            Some(status) => break Some(status),
            None if Instant::now() > deadline => {
                child.kill().expect("cannot kill the process");
                child.wait().expect("cannot wait for the killed process");
                break None;
            }
            None => std::thread::sleep(POLL_INTERVAL),
        }
    };
    let read = |path| fs::read_to_string(path).expect("cannot read the output");
    CommandOutput { code: status.and_then(|status| status.code()), out: read(&out), err: read(&err) }
}

/// Asserts the exit code, and that stderr ends with a single error line that contains all `fragments`.
fn assert_fails(case: &str, code: i32, actual_code: Option<i32>, err: &str, fragments: &[&str]) {
    assert_eq!(actual_code, Some(code), "{case}: {err}");
    assert!(!err.contains("panicked"), "{case}: {err}");
    // A server reports its fatal error as a JSON log record.
    let message = |line: &str| {
        let record: serde_json::Value = serde_json::from_str(line).unwrap_or_default();
        record["fields"]["message"].as_str().unwrap_or(line).to_owned()
    };
    let err = err.lines().map(message).collect::<Vec<_>>().join("\n");
    let errors: Vec<&str> = err.lines().filter(|line| line.starts_with("berth: ")).collect();
    let [error] = errors[..] else { panic!("{case}: {} error lines: {err}", errors.len()) };
    assert_eq!(err.lines().next_back(), Some(error), "{case}: the error must be the last line");
    for fragment in fragments {
        assert!(error.contains(fragment), "{case}: `{fragment}` is missing from: {error}");
    }
}
