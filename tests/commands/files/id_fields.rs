//! The field in which a JSON record gives its ID.

use serde_json::json;

use super::{fields, import};
use crate::CommandBed;

const SERIAL: [&str; 4] = ["--hub", "h1.example", "--id-column", "serial"];

fn exists(bed: &CommandBed, id: &str) -> bool {
    bed.berth(&["device", "get", id]).code == 0
}

#[test]
fn import_creates_the_device_in_the_named_field() {
    let bed = CommandBed::with_topology();
    let records =
        json!([{"id": "row-1", "Serial": "press-1"}, {"id": 2, "Serial": "press-2", "hub": "h2.example"}]);
    import(&bed, &records, &SERIAL).assert_exit(0, &[]);
    assert_eq!(fields(&bed, "press-2", &["hub"]), json!(["h2.example"]));
    assert!(exists(&bed, "press-1") && !exists(&bed, "row-1"));
}

#[test]
fn removal_takes_the_device_in_the_named_field() {
    let bed = CommandBed::with_topology();
    import(&bed, &json!(["new", "old"]), &SERIAL).assert_exit(0, &[]);
    let file = bed.file("swap.jsonl", r#"{"deviceId":"new","replacedDeviceId":"old"}"#);
    bed.json(&["device", "remove", "--ids-file", &file, "--id-column", "replacedDeviceId", "--yes"]);
    assert!(exists(&bed, "new") && !exists(&bed, "old"));
}

#[test]
fn record_without_the_named_field_stops_a_removal() {
    let bed = CommandBed::with_topology();
    import(&bed, &json!(["a", "b"]), &SERIAL).assert_exit(0, &[]);
    let file = bed.file("list.json", r#"[{"serial":"a"},{"deviceId":"b"}]"#);
    let remove = ["device", "remove", "--ids-file", &file, "--id-column", "serial", "--yes"];
    bed.berth(&remove).assert_exit(1, &["record 2", "`serial`"]);
    assert!(exists(&bed, "a") && exists(&bed, "b"));
}

#[test]
fn page_in_an_unknown_form_is_refused() {
    let bed = CommandBed::with_topology();
    for page in [
        json!({"content": [{"id": "a", "serial": "a"}], "total": 5}),
        json!({"content": [{"id": "a", "serial": "a"}], "id": "request-1"}),
        json!({"content": ["a", "b"], "id": "page-1"}),
        json!({"content": {"devices": [{"id": "a", "serial": "a"}]}}),
    ] {
        import(&bed, &page, &SERIAL[..2]).assert_exit(1, &["extract"]);
        import(&bed, &page, &SERIAL).assert_exit(1, &["extract"]);
    }
}
