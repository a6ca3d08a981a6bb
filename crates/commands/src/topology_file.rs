//! Parses a topology file in TOML, YAML or JSON: the desired stamps, hubs, scopes and routes.
//!
//! Omitted fields keep their values. Unknown keys are errors, so that typos are noticed.

use std::collections::BTreeMap;
use std::path::Path;

use berth_client::v1;
use serde::Deserialize;
use serde::de::{Deserializer, Error as _};

use crate::device_list::describe_json_error;
use crate::parse;
use crate::text::has_extension;

/// The whole file. `L` is the type of a label value; the YAML parser reads any scalar as a `String`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct TopologyFile<L> {
    #[serde(default = "Vec::new")]
    stamps: Vec<StampEntry<L>>,
    #[serde(default)]
    hubs: Vec<HubEntry>,
    #[serde(default)]
    scopes: Vec<ScopeEntry>,
    #[serde(default)]
    routes: Vec<RouteEntry>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct StampEntry<L> {
    name: String,
    #[serde(default, deserialize_with = "state")]
    state: Option<v1::AcceptState>,
    labels: Option<BTreeMap<String, L>>,
    capacity: Option<CapacityEntry>,
    app_endpoint: Option<String>,
    cost: Option<CostEntry>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct HubEntry {
    name: String,
    stamp: Option<String>,
    #[serde(default, deserialize_with = "state")]
    state: Option<v1::AcceptState>,
    capacity: Option<CapacityEntry>,
    #[serde(default, deserialize_with = "tier")]
    tier: Option<v1::HubTier>,
    units: Option<u32>,
    #[serde(default, deserialize_with = "routing")]
    routing: Option<v1::Routing>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ScopeEntry {
    name: String,
    service_host: Option<String>,
    credential_ref: Option<String>,
    linked_hubs: Option<Vec<String>>,
    budget_percent: Option<u32>,
    #[serde(default, deserialize_with = "repair")]
    repair: Option<v1::RepairRule>,
    read_through: Option<bool>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RouteEntry {
    key: String,
    stamp: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct CapacityEntry {
    soft: Option<LimitEntry>,
    hard: Option<LimitEntry>,
}

/// A number of devices, or the word `unlimited`.
#[derive(Debug, Clone, Copy)]
struct LimitEntry(Option<u64>);

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct CostEntry {
    // All three are required, because a cost is replaced as a whole.
    currency: String,
    // With `deserialize_with`, serde names a missing field instead of reporting an invalid amount.
    #[serde(deserialize_with = "Amount::deserialize")]
    fixed_per_month: Amount,
    #[serde(deserialize_with = "Amount::deserialize")]
    per_device_month: Amount,
}

/// An amount of money in millionths, written as a string or a number.
#[derive(Debug, Clone, Copy)]
struct Amount(u64);

/// The objects of a file, and the routing endpoints of the hubs that set them.
pub type Desired = (v1::DesiredTopology, BTreeMap<String, v1::Routing>);

/// Parses `text`. The file name `name` selects the format and appears in errors.
pub fn read(name: &str, text: &str) -> Result<Desired, String> {
    let path = Path::new(name);
    let is_yaml = has_extension(path, &["yaml", "yml"]);
    let topology = if is_yaml {
        from_yaml(text).map(desired)
    } else if text.trim_start().starts_with('{')
        || (has_extension(path, &["json"]) && !text.trim().is_empty())
    {
        from_json(text).map(desired)
    } else {
        from_toml(text).map(desired)
    };
    topology.map_err(|(line, problem)| match line {
        Some(line) => format!(
            "{name} line {line}: {problem}{}",
            paste_hint(text.lines().nth(line.saturating_sub(1)).unwrap_or_default(), is_yaml)
        ),
        None => format!("{name}: {problem}"),
    })
}

/// Names the copy-and-paste errors that parsers describe poorly.
fn paste_hint(line: &str, is_yaml: bool) -> &'static str {
    if line.starts_with("```") {
        "; remove the Markdown code fence"
    } else if line.contains('\u{a0}') {
        "; the line has a non-breaking space"
    } else if is_yaml && line.trim_start_matches(' ').starts_with('\t') {
        "; indent YAML with spaces, not tabs"
    } else {
        ""
    }
}

fn from_json(text: &str) -> Result<TopologyFile<LabelValue>, (Option<usize>, String)> {
    if text.trim_start().starts_with('[') {
        return Err((
            None,
            "expected a JSON object with stamps, hubs, scopes or routes, not an array".to_owned(),
        ));
    }
    serde_json::from_str(text).map_err(|error| {
        let message = match error.is_data() {
            true => error.to_string(),
            false => describe_json_error(&error, text.as_bytes()),
        };
        (
            Some(error.line()),
            clean_message(message.rsplit_once(" at line ").map_or(&message, |(start, _)| start)),
        )
    })
}

fn from_toml(text: &str) -> Result<TopologyFile<LabelValue>, (Option<usize>, String)> {
    toml::from_str(text).map_err(|error| {
        let line = error.span().map(|span| line_number(text, span.start));
        (line, clean_message(error.message()))
    })
}

fn from_yaml(text: &str) -> Result<TopologyFile<String>, (Option<usize>, String)> {
    if text.trim().is_empty() {
        return Ok(TopologyFile::default());
    }
    serde_yaml_ng::from_str(text).map_err(|error| {
        let line = error.location().map(|location| location.line());
        let message = error.to_string();
        let message = message.rsplit_once(" at line ").map_or(message.as_str(), |(message, _)| message);
        (line, clean_message(message))
    })
}

fn line_number(text: &str, offset: usize) -> usize {
    text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1
}

/// Puts a parser's message on one line. Replaces a message that quotes a connection string or signature.
fn clean_message(text: &str) -> String {
    let lower = text.to_ascii_lowercase();
    if ["accesskey=", "accountkey=", "sig="].iter().any(|marker| lower.contains(marker)) {
        return "the text contains a key; remove it, because the topology holds no secrets".to_owned();
    }
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn desired<L: Into<String>>(mut file: TopologyFile<L>) -> Desired {
    let routing =
        file.hubs.iter_mut().filter_map(|hub| Some((hub.name.clone(), hub.routing.take()?))).collect();
    let capacity = |entry: CapacityEntry| v1::DesiredCapacity {
        soft: entry.soft.map(|limit| v1::DesiredLimit { devices: limit.0 }),
        hard: entry.hard.map(|limit| v1::DesiredLimit { devices: limit.0 }),
    };
    let cost = |entry: CostEntry| v1::Cost {
        currency: entry.currency,
        fixed_micros_per_month: entry.fixed_per_month.0,
        device_micros_per_month: entry.per_device_month.0,
    };
    let stamp = |entry: StampEntry<L>| v1::DesiredStamp {
        name: entry.name,
        state: entry.state.map(i32::from),
        labels: entry.labels.map(|labels| v1::DesiredLabels {
            labels: labels.into_iter().map(|(key, value)| (key, value.into())).collect(),
        }),
        capacity: entry.capacity.map(capacity),
        app_endpoint: entry.app_endpoint,
        cost: entry.cost.map(cost),
    };
    let hub = |entry: HubEntry| v1::DesiredHub {
        name: entry.name,
        stamp: entry.stamp,
        state: entry.state.map(i32::from),
        capacity: entry.capacity.map(capacity),
        tier: entry.tier.map(i32::from),
        units: entry.units,
    };
    let scope = |entry: ScopeEntry| v1::DesiredScope {
        name: entry.name,
        service_host: entry.service_host,
        credential_ref: entry.credential_ref,
        linked_hubs: entry.linked_hubs.map(|hubs| v1::DesiredLinkedHubs { hubs }),
        budget_percent: entry.budget_percent,
        repair: entry.repair.map(i32::from),
        read_through: entry.read_through,
    };
    let route = |entry: RouteEntry| v1::Route { key: entry.key, stamp: entry.stamp, revision: 0 };
    let topology = v1::DesiredTopology {
        stamps: file.stamps.into_iter().map(stamp).collect(),
        hubs: file.hubs.into_iter().map(hub).collect(),
        scopes: file.scopes.into_iter().map(scope).collect(),
        routes: file.routes.into_iter().map(route).collect(),
    };
    (topology, routing)
}

/// Validates endpoints while parsing, so that a key is never sent to a node.
fn routing<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<v1::Routing>, D::Error> {
    // A type error from serde would quote the value.
    let endpoints = serde_json::from_value(serde_json::Value::deserialize(deserializer)?)
        .map_err(|_| D::Error::custom("routing must map names to URLs; use {} to remove all endpoints"))?;
    berth_core::check_routing(&endpoints).map_err(D::Error::custom)?;
    Ok(Some(v1::Routing { endpoints }))
}

fn state<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<v1::AcceptState>, D::Error> {
    parse::accept_state(&String::deserialize(deserializer)?).map(Some).map_err(D::Error::custom)
}

fn tier<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<v1::HubTier>, D::Error> {
    parse::tier(&String::deserialize(deserializer)?).map(Some).map_err(D::Error::custom)
}

fn repair<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<v1::RepairRule>, D::Error> {
    parse::repair(&String::deserialize(deserializer)?).map(Some).map_err(D::Error::custom)
}

/// A label value in TOML or JSON. Floats are refused, because `1.10` would become `1.1`.
#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "a label value must be a string, an integer or a boolean; put it in quotes")]
enum LabelValue {
    Text(String),
    Integer(i64),
    Boolean(bool),
}

impl From<LabelValue> for String {
    fn from(value: LabelValue) -> Self {
        match value {
            LabelValue::Text(text) => text,
            LabelValue::Integer(number) => number.to_string(),
            LabelValue::Boolean(flag) => flag.to_string(),
        }
    }
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Scalar {
    Integer(u64),
    Number(f64),
    Text(String),
}

impl<'de> Deserialize<'de> for LimitEntry {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let invalid =
            |value: String| D::Error::custom(format!("{value} is not a number of devices or \"unlimited\""));
        match Scalar::deserialize(deserializer).map_err(|_| invalid("the limit".to_owned()))? {
            Scalar::Integer(devices) => Ok(Self(Some(devices))),
            Scalar::Number(number) => Err(invalid(number.to_string())),
            Scalar::Text(text) => parse::limit(&text).map(|limit| Self(limit.0)).map_err(D::Error::custom),
        }
    }
}

impl<'de> Deserialize<'de> for Amount {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let scalar =
            Scalar::deserialize(deserializer).map_err(|_| D::Error::custom("the amount is not a number"))?;
        let text = match scalar {
            Scalar::Integer(integer) => integer.to_string(),
            // `to_string` gives the shortest decimal that round-trips, which matches the input.
            Scalar::Number(number) => number.to_string(),
            Scalar::Text(text) => text,
        };
        parse::micros(&text).map(Self).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = include_str!("../../../deploy/topology.toml");

    #[test]
    fn omitted_fields_stay_unset() {
        let (desired, _) = read("t.toml", FILE).unwrap();
        let names: Vec<_> = desired.hubs.iter().map(|hub| hub.name.as_str()).collect();
        assert_eq!(
            names,
            ["test-1.azure-devices.net", "prod-1.azure-devices.net", "prod-2.azure-devices.net"],
            "README.md uses these names"
        );
        assert_eq!(desired.stamps[0].state, None);
        let stamp = &desired.stamps[1];
        assert_eq!(stamp.state(), v1::AcceptState::Active);
        assert_eq!(stamp.cost.as_ref().unwrap().fixed_micros_per_month, 1_200_500_000);
        assert_eq!(stamp.cost.as_ref().unwrap().device_micros_per_month, 20_000);
        assert_eq!(desired.stamps[0].app_endpoint, None);
        let hub = &desired.hubs[1];
        assert_eq!(hub.state, None);
        let capacity = hub.capacity.unwrap();
        assert_eq!((capacity.soft, capacity.hard), (None, Some(v1::DesiredLimit { devices: None })));
        assert_eq!(desired.scopes[0].linked_hubs.as_ref().unwrap().hubs, names);
        assert_eq!(desired.routes[0].key, "contoso.example");
    }

    #[test]
    fn yaml_is_parsed() {
        let yaml = "
stamps:
  - name: prod-1
    state: cordoned
    capacity: { soft: 900, hard: unlimited }
    cost: { currency: EUR, fixed_per_month: 1200.5, per_device_month: 0 }
";
        let (desired, _) = read("t.yaml", yaml).unwrap();
        let capacity = desired.stamps[0].capacity.unwrap();
        assert_eq!(capacity.soft, Some(v1::DesiredLimit { devices: Some(900) }));
        assert_eq!(capacity.hard, Some(v1::DesiredLimit { devices: None }));
        assert_eq!(desired.stamps[0].cost.as_ref().unwrap().fixed_micros_per_month, 1_200_500_000);
    }

    #[test]
    fn errors_name_file_and_line() {
        let error = |name: &str, text: &str| read(name, text).unwrap_err();
        let unknown = error("t.toml", "[[stamps]]\nname = \"a\"\ncapcity = { soft = 1 }\n");
        assert!(unknown.starts_with("t.toml line 3: unknown field `capcity`"), "{unknown}");
        let state = error("t.toml", "[[hubs]]\nname = \"a\"\nstate = \"asleep\"\n");
        assert!(state.starts_with("t.toml line 3: `asleep` is not a state"), "{state}");
        let syntax = error("t.toml", "[[stamps]]\nname = \n");
        assert!(syntax.starts_with("t.toml line 2: "), "{syntax}");
        assert!(!syntax.contains('\n'));
        let nameless = error("t.toml", "[[stamps]]\nstate = \"active\"\n");
        assert!(nameless.contains("missing field `name`"), "{nameless}");
        let limit = error("t.toml", "[[hubs]]\nname = \"a\"\ncapacity = { hard = \"lots\" }\n");
        assert!(limit.contains("`lots` is not a number of devices"), "{limit}");
        let yaml = error("t.yaml", "stamps:\n  - name: a\n    stat: active\n");
        assert!(yaml.starts_with("t.yaml line "), "{yaml}");
        assert!(yaml.contains("unknown field `stat`"), "{yaml}");
    }

    #[test]
    fn formats_agree_on_scalar_labels() {
        let yaml = read("T.YAML", "stamps: [{name: a, labels: {ring: 1, live: true, v: 1.10}}]").unwrap();
        assert_eq!(yaml.0.stamps[0].labels.as_ref().unwrap().labels["v"], "1.10");
        let json = r#"{"stamps": [{"name": "a", "labels": {"ring": 1, "live": true, "v": "1.10"}}]}"#;
        let toml = "[[stamps]]\nname = 'a'\nlabels = { ring = 1, live = true, v = '1.10' }";
        for (name, text) in [("t.Json", json), ("-", json), ("T.TOML", toml)] {
            assert_eq!(read(name, text).unwrap(), yaml, "{name}");
        }
        assert!(read("t.toml", &toml.replace("'1.10'", "1.10")).unwrap_err().contains("put it in quotes"));
        assert!(read("t.json", "{\n\"stamp\": []}").unwrap_err().contains("line 2: unknown field `stamp`"));
        assert!(read("t.json", "[]").unwrap_err().contains("not an array"));
    }

    #[test]
    fn paste_errors_name_the_cause() {
        for (name, text, cause) in [
            ("t.toml", "```toml", "code fence"),
            ("t.toml", "hubs =\u{a0}[]", "non-breaking"),
            ("t.yml", "hubs:\n\t- name: a", "not tabs"),
        ] {
            assert!(read(name, text).unwrap_err().contains(cause), "{text}");
        }
    }

    #[test]
    fn empty_file_gives_empty_topology() {
        assert_eq!(read("t.toml", "").unwrap(), Desired::default());
        assert_eq!(read("t.yml", "\n").unwrap(), Desired::default());
    }
}
