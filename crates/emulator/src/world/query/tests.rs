use super::*;
use crate::clock::SeededRandomness;

fn hub() -> Hub {
    let (random, now) = (SeededRandomness::new(1), Time::from_unix_seconds(5));
    let mut hub = Hub::new("h", Default::default(), 1, Default::default(), Default::default());
    for index in 0..5 {
        let body = json!({ "status": if index == 4 { "disabled" } else { "enabled" } });
        let id = format!("d-{index}");
        hub.put(&id, body.as_object().cloned().unwrap(), None, &random, now).unwrap();
        let twin = json!({ "tags": { "ring": index, "site": format!("s{}", index % 2) } });
        let target = IdentityRef { device: &id, module: None };
        hub.write_twin(target, twin.as_object().unwrap(), None, crate::world::TwinWrite::Patch, now).unwrap();
    }
    hub
}

fn ids(text: &str) -> Vec<String> {
    let page = hub().query(text, &PageRequest::default(), Time::from_unix_seconds(9)).unwrap();
    page.rows.iter().map(|row| row["deviceId"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn conditions_filter_devices() {
    assert_eq!(ids("SELECT * FROM devices").len(), 5);
    assert_eq!(ids("select * from devices where status = 'disabled'"), ["d-4"]);
    assert_eq!(ids("SELECT * FROM devices WHERE tags.ring >= 2 AND tags.site = 's0'"), ["d-2", "d-4"]);
    assert_eq!(ids("SELECT * FROM devices WHERE NOT (tags.ring < 3 OR deviceId = 'd-4')"), ["d-3"]);
    assert_eq!(ids("SELECT * FROM devices WHERE deviceId IN ['d-1', 'd-9']"), ["d-1"]);
    assert_eq!(
        ids("SELECT * FROM devices WHERE startswith(deviceId, 'd-') AND is_defined(tags.no)").len(),
        0
    );
    assert_eq!(ids("SELECT deviceId FROM devices WHERE tags.none != 1").len(), 0);
    assert_eq!(ids("SELECT * FROM devices WHERE NOT tags.none = 1").len(), 0);
    assert_eq!(ids("SELECT * FROM devices WHERE NOT (tags.none = 1 OR tags.ring = 9)").len(), 0);
    assert_eq!(ids("SELECT * FROM devices WHERE NOT (tags.none = 1 AND tags.ring = 9)").len(), 5);
    assert_eq!(ids("SELECT * FROM devices WHERE NOT is_defined(tags.none) OR tags.none = 1").len(), 5);
}

#[test]
fn term_limit_is_enforced() {
    let ids = |count: usize| (0..count).map(|index| format!("'d-{index}'")).collect::<Vec<_>>().join(",");
    let listed = |count| format!("SELECT * FROM devices WHERE deviceId IN [{}]", ids(count));
    assert!(Query::parse(&listed(TERMS_MAX)).is_some());
    assert!(Query::parse(&listed(TERMS_MAX + 1)).is_none());
    let either = vec!["a=1"; TERMS_MAX + 1].join(" OR ");
    assert!(Query::parse(&format!("SELECT * FROM devices WHERE {either}")).is_none());
    let columns = vec!["a"; TERMS_MAX + 1].join(",");
    assert!(Query::parse(&format!("SELECT {columns} FROM devices")).is_none());
}

#[test]
fn explicit_device_ids_avoid_full_scan() {
    for (text, expected) in [
        ("deviceId = 'd-1'", Some(vec!["d-1"])),
        ("tags.ring > 0 AND deviceId IN ['d-2', 'd-1', 5]", Some(vec!["d-1", "d-2"])),
        ("deviceId = 'd-1' OR deviceId = 'd-3'", Some(vec!["d-1", "d-3"])),
        ("deviceId = 'd-1' OR tags.ring = 2", None),
        ("deviceId != 'd-1'", None),
        ("NOT deviceId = 'd-1'", None),
    ] {
        let query = Query::parse(&format!("SELECT * FROM devices WHERE {text}")).unwrap();
        assert_eq!(query.device_ids().map(|ids| ids.into_iter().collect()), expected, "{text}");
    }
    assert_eq!(ids("SELECT * FROM devices WHERE tags.ring > 1 AND deviceId IN ['d-2', 'd-1']"), ["d-2"]);
    let (hub, now) = (hub(), Time::from_unix_seconds(9));
    let mut request = PageRequest { rows_max: Some(1), continuation: None };
    let text = "SELECT * FROM devices WHERE deviceId IN ['d-2', 'd-1', 'd-9']";
    let first = hub.query(text, &request, now).unwrap();
    request.continuation = first.continuation;
    let second = hub.query(text, &request, now).unwrap();
    assert_eq!((&first.rows[0]["deviceId"], &second.rows[0]["deviceId"]), (&json!("d-1"), &json!("d-2")));
    assert_eq!(second.continuation, None);
}

#[test]
fn projections_and_counts_are_raw() {
    let page = |text| hub().query(text, &PageRequest::default(), Time::from_unix_seconds(9)).unwrap();
    let projected = page("SELECT deviceId, tags.ring AS ring FROM devices");
    assert_eq!(projected.item_type, "Raw");
    assert_eq!(projected.rows[3], json!({ "deviceId": "d-3", "ring": 3 }));
    assert_eq!(page("SELECT COUNT() AS total FROM devices").rows, [json!({ "total": 5 })]);
}

#[test]
fn invalid_queries_are_rejected() {
    let deep = format!("SELECT * FROM devices WHERE {}a=1", "NOT ".repeat(100));
    for text in [
        "",
        "SELECT",
        "SELECT * FROM jobs",
        "SELECT * FROM devices WHERE",
        "x",
        "SELECT * FROM devices z",
        &deep,
    ] {
        assert!(Query::parse(text).is_none(), "{text}");
    }
}
