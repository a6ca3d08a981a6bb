use serde_json::json;

use super::plain;

#[test]
fn terminal_line_keeps_every_value_and_quotes_text() {
    let fields = json!({
        "devices": [{ "ids": ["d1", "d2"] }], "error": null, "reason": "a\n\" b=1", "revision": 5
    });
    assert_eq!(plain(&fields), r#"(devices=(ids="d1","d2") reason="a\n\" b=1" revision=5)"#);
}
