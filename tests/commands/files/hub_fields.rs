//! The names under which a JSON record gives its hub.

use serde_json::{Value, json};

use super::{fields, import};
use crate::CommandBed;

fn hub(bed: &CommandBed, id: &str) -> Value {
    fields(bed, id, &["hub"])[0].clone()
}

#[test]
fn cosmos_documents_keep_their_hubs_with_any_name_of_a_column() {
    for name in ["iotHubHostName", "IoTHubHostName", "iot_hub_name", "Hub Host Name"] {
        let bed = CommandBed::with_topology();
        for flags in [&[][..], &["--hub", "h1.example"]] {
            let id = |no| format!("lift-{}-{no}", flags.len());
            let records = json!([
                {"deviceId": id(1), name: "h1.example", "_etag": "1"},
                {"deviceId": id(2), name: "h2.example", "_etag": "2"},
            ]);
            import(&bed, &records, flags).assert_exit(0, &[]);
            assert_eq!([hub(&bed, &id(1)), hub(&bed, &id(2))], ["h1.example", "h2.example"], "{name}");
        }
    }
}

#[test]
fn cosmos_document_without_a_known_hub_field_warns() {
    let bed = CommandBed::with_topology();
    let records = json!([{"deviceId": "lift", "hubUrl": "h2.example", "_etag": "1"}]);
    import(&bed, &records, &["--hub", "h1.example"]).assert_exit(0, &["`hubUrl`"]);
}

#[test]
fn other_fields_of_a_cosmos_document_give_no_warning() {
    let bed = CommandBed::with_topology();
    let records = json!([{"id": "lift", "floor": 3, "_rid": "x", "_etag": "1", "_ts": 1}]);
    let output = import(&bed, &records, &["--hub", "h1.example"]);
    assert!(!output.err.contains("unknown fields"), "{}", output.err);
    assert_eq!(hub(&bed, "lift"), "h1.example");
}

#[test]
fn alias_is_ignored_beside_a_hub_field() {
    let bed = CommandBed::with_topology();
    for name in ["hub", "hubName", "iotHub", "assignedHub"] {
        let records =
            json!([{"deviceId": name, name: "h1.example", "iotHubHostName": "h2.example", "iotHubName": 7}]);
        import(&bed, &records, &[]).assert_exit(0, &["unknown fields: `iotHubHostName`, `iotHubName`"]);
        assert_eq!(hub(&bed, name), "h1.example");
    }
}

#[test]
fn empty_hub_field_hides_no_alias() {
    let bed = CommandBed::with_topology();
    for (id, empty) in [("null", Value::Null), ("blank", json!(""))] {
        let records = json!([{"deviceId": format!("fan-{id}"), "hub": empty, "hubHostName": "h2.example"}]);
        import(&bed, &records, &["--hub", "h1.example"]).assert_exit(0, &[]);
        assert_eq!(hub(&bed, &format!("fan-{id}")), "h2.example");
    }
}

#[test]
fn alias_is_ignored_in_an_enrollment() {
    let bed = CommandBed::with_topology();
    bed.json(&["scope", "create", "0ne1"]);
    bed.json(&["device", "assign", "fan", "--hub", "h1.example"]);
    let records = json!([
        {"provisioningStatus": "enabled", "registrationId": "fan", "iotHubHostName": "h2.example"},
    ]);
    import(&bed, &records, &["--scope", "0ne1"]).assert_exit(0, &[]);
    assert_eq!(hub(&bed, "fan"), "h1.example");
}

#[test]
fn host_name_beside_a_registration_id_counts_only_in_a_cosmos_document() {
    let bed = CommandBed::with_topology();
    bed.json(&["scope", "create", "0ne1"]);
    let records = json!([
        {"deviceId": "trimmed", "registrationId": "trimmed", "iotHubHostName": "h2.example"},
        {"deviceId": "document", "registrationId": "document", "iotHubHostName": "h2.example", "_etag": "1"},
    ]);
    let flags = ["--scope", "0ne1", "--hub", "h1.example"];
    import(&bed, &records, &flags).assert_exit(0, &["unknown fields: `iotHubHostName`"]);
    assert_eq!([hub(&bed, "trimmed"), hub(&bed, "document")], ["h1.example", "h2.example"]);
}

#[test]
fn empty_alias_leaves_the_default_hub() {
    let bed = CommandBed::with_topology();
    let records = json!([{"deviceId": "fan", "iotHubHostName": null, "iotHubName": " "}]);
    import(&bed, &records, &["--hub", "h2.example"]).assert_exit(0, &[]);
    assert_eq!(hub(&bed, "fan"), "h2.example");
}

#[test]
fn two_aliases_warn_only_if_they_name_different_hubs() {
    let bed = CommandBed::with_topology();
    for (short, is_conflict) in [("H2", false), ("h1", true)] {
        let records = json!([{"deviceId": short, "iotHubName": short, "iotHubHostName": "h2.example"}]);
        let output = import(&bed, &records, &[]);
        assert_eq!(output.err.contains("names two hubs"), is_conflict, "{}", output.err);
        assert_eq!(hub(&bed, short), "h2.example");
    }
}

#[test]
fn trimmed_enrollment_moves_no_device_in_any_spelling() {
    let bed = CommandBed::with_topology();
    bed.json(&["scope", "create", "0ne1"]);
    let records = json!([
        {"DeviceId": "pascal", "RegistrationId": "pascal", "IotHubHostName": "h2.example"},
        {"device_id": "snake", "registration_id": "snake", "iot_hub_host_name": "h2.example"},
    ]);
    import(&bed, &records, &["--scope", "0ne1", "--hub", "h1.example"]).assert_exit(0, &[]);
    assert_eq!([hub(&bed, "pascal"), hub(&bed, "snake")], ["h1.example", "h1.example"]);
}
