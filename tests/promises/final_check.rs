//! The check that ends every test with a node notices the problems in a log.

use berth_tests::final_check::{check_log, expect_errors};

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
