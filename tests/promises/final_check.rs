//! The check that ends every test with a node notices the problems in a log and in its own process.

use berth_tests::final_check::{check_log, expect_errors};
use berth_tests::node::NodeBuilder;

const ERROR: &str =
    r#"{"level":"ERROR","fields":{"message":"the pages are lost"},"target":"berth_server::run"}"#;

#[test]
#[should_panic(expected = "the pages are lost")]
fn undeclared_error_fails() {
    let _expected = expect_errors(&["DISK_FULL"]);
    check_log(ERROR);
}

#[test]
#[should_panic(expected = "panicked at")]
fn panic_fails() {
    check_log("a thread panicked at crates/migrate/src/driver.rs:1:1: index out of bounds");
}

#[test]
fn declared_error_passes() {
    let _expected = expect_errors(&["pages are lost"]);
    check_log(ERROR);
}

/// Logs an error on a runtime that belongs to no node.
fn log_on_another_runtime() {
    let other = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
    other.block_on(other.spawn(async { log_error() })).unwrap();
}

fn log_error() {
    tracing::error!(target: "berth_tests", "an error of this test");
}

#[test]
#[should_panic(expected = "an error of this test")]
fn error_on_the_runtime_of_a_node_fails() {
    let node = NodeBuilder::default().start_blocking();
    node.runtime.block_on(node.runtime.spawn(async { log_error() })).unwrap();
}

#[test]
fn error_of_another_test_passes() {
    let _node = NodeBuilder::default().start_blocking();
    log_on_another_runtime();
}
