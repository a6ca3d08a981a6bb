//! Parses a topology file in TOML, YAML or JSON: the desired stamps, hubs, scopes and routes.
//!
//! Omitted fields keep their values. Unknown keys are errors, so that typos are noticed.

mod entries;
mod json;
mod toml;
mod tree;
mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use berth_client::v1;

use self::tree::{BYTES_MAX, Parsed, Problem};
use crate::failure::Failure;
use crate::text::{self, has_extension, open};

/// The objects of a file, and the routing endpoints of the hubs that set them.
pub type Desired = (v1::DesiredTopology, BTreeMap<String, v1::Routing>);

/// The fields whose effect depends on the objects that the cluster has, by stamp or scope name.
#[derive(Default)]
pub(crate) struct Conditional {
    pub initial_labels: BTreeMap<String, v1::DesiredLabels>,
    pub initial_credentials: BTreeMap<String, String>,
    pub linked_if_present: BTreeMap<String, Vec<berth_core::HubName>>,
    pub keep_links: BTreeSet<String>,
}

/// Reads and parses a file. `-` is stdin.
pub(crate) fn read_file(path: &Path) -> Result<(Desired, Conditional), Failure> {
    let text = text::read_all(open(path)?, BYTES_MAX).map_err(|error| Failure::file("read", path, &error))?;
    read_all(&path.display().to_string(), &text).map_err(Failure::refused)
}

/// Parses `text`. The file name `name` selects the format and appears in errors.
pub fn read(name: &str, text: &str) -> Result<Desired, String> {
    Ok(read_all(name, text)?.0)
}

fn read_all(name: &str, text: &str) -> Result<(Desired, Conditional), String> {
    parse(Path::new(name), text).map_err(|Problem { line, message }| {
        // YAML notices a broken key only on the next line.
        let nearby = text.lines().take(line).skip(line.saturating_sub(2));
        let hint = nearby.map(paste_hint).find(|hint| !hint.is_empty()).unwrap_or_default();
        format!("{name} line {line}: {message}{hint}")
    })
}

fn parse(path: &Path, text: &str) -> Parsed<(Desired, Conditional)> {
    // The YAML parser would take this for the end of the file.
    if let Some(offset) = memchr::memchr(0, text.as_bytes()) {
        let line = tree::Lines::new(text).at(offset);
        return Err(tree::problem(line, "the line has a NUL byte; save the file as UTF-8 text"));
    }
    let documents = if has_extension(path, &["yaml", "yml"]) {
        yaml::parse(text)?
    } else if text.trim_start().starts_with('{')
        || (has_extension(path, &["json"]) && !text.trim().is_empty())
    {
        vec![json::parse(text)?]
    } else {
        vec![toml::parse(text)?]
    };
    let mut desired = Default::default();
    documents.iter().try_for_each(|document| entries::add(document, &mut desired))?;
    Ok(desired)
}

/// Names the copy-and-paste errors that parsers describe poorly.
fn paste_hint(line: &str) -> &'static str {
    if line.starts_with("```") {
        "; remove the Markdown code fence"
    } else if line.contains('\u{a0}') {
        "; replace the non-breaking space"
    } else if line.contains(['\u{201c}', '\u{201d}']) {
        "; replace the typographic quotes"
    } else {
        ""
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
            "the manual uses these names"
        );
        assert_eq!(desired.stamps[0].state, None);
        let stamp = &desired.stamps[1];
        assert_eq!(stamp.state, None, "the example must not open an evacuated stamp");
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
    fn yaml_merges_keys_and_documents() {
        let merged = "---\n# empty\n---\nstamps:\n- &a {name: a, state: cordoned}\n- name: b\n  <<: [*a]\n---\n\
                      stamps: [{name: c}]\nhubs:\n---\n";
        let plain = "stamps: [{name: a, state: cordoned}, {name: b, state: cordoned}, {name: c}]";
        assert_eq!(read("t.yaml", merged).unwrap(), read("t.yaml", plain).unwrap());
    }

    #[test]
    fn yaml_brackets_need_no_indentation() {
        let loose = "scopes:\n  - name: a\n    linked_hubs: [\n    'b'\n    ]\n";
        assert_eq!(
            read("t.yaml", loose).unwrap(),
            read("t.yaml", "scopes: [{name: a, linked_hubs: [b]}]").unwrap()
        );
    }

    #[test]
    fn toml_spellings_agree() {
        let inline = read("t.toml", "stamps = [\n  {name = 'a', capacity = {soft = 1_000}}, # a\n]").unwrap();
        for text in ["capacity.soft = 1000", "[stamps.capacity]\n\"soft\" = 0x3e8\n"] {
            assert_eq!(read("t.toml", &format!("[[stamps]]\nname = 'a'\n{text}")).unwrap(), inline);
        }
    }

    #[test]
    fn whole_numbers_may_have_a_fraction_or_exponent() {
        let hub = |name, number: &str| {
            read(
                name,
                &format!(
                    r#"{{"hubs": [{{"name": "a", "units": {number}, "capacity": {{"hard": {number}}}}}]}}"#
                ),
            )
        };
        for name in ["t.json", "t.yaml"] {
            for number in ["100.0", "1e+02"] {
                assert_eq!(hub(name, number).unwrap(), hub(name, "100").unwrap());
            }
            assert!(hub(name, "1.5").unwrap_err().contains("`1.5` is not a number of devices"));
        }
        assert!(hub("t.yaml", "9.000").unwrap_err().contains("ambiguous"));
    }

    #[test]
    fn yaml_errors_name_the_cause() {
        for (stamp, cause) in [
            ("cost: {currency: , fixed_per_month: 1, per_device_month: 0}", "`currency` has no value"),
            ("labels: {ring: ~}", "`ring` has no value"),
            ("name: b", "duplicate key `name`"),
            ("state: *b", "names no anchor"),
            ("state: !Ref b", "tags such as"),
            ("state: {{ state }}", "placeholder"),
            ("state: a: b", "put the value in quotes"),
            ("state: 'active", "a quote is missing"),
        ] {
            let error = read("t.yaml", &format!("stamps:\n- name: a\n  {stamp}")).unwrap_err();
            assert!(error.starts_with("t.yaml line 3: ") && error.contains(cause), "{error}");
        }
    }

    #[test]
    fn errors_quote_no_secret() {
        for secret in ["SharedAccessKey=S3CRET", "S3CRETS3CRETS3CRETS3CRET=="] {
            for field in ["state: X", "units: X", "capacity: X", "capacity: {hard: X}", "X: 1", "routing: X"]
            {
                let text = format!("hubs: [{{name: a, {}}}]", field.replace('X', secret));
                let error = read("t.yaml", &text).unwrap_err();
                assert!(!error.contains("S3CRET"), "{error}");
            }
        }
    }

    #[test]
    fn limits_are_named() {
        let aliases = |anchor: String, count| format!("a: &a {anchor}\nb: [{}]", "*a,".repeat(count));
        for (name, text, limit) in [
            ("t.yaml", aliases(format!("[{}]", "a,".repeat(1_000)), 1_000), "1000000 values"),
            ("t.yaml", aliases("a".repeat(4_096), 41_000), "160 MiB of text"),
            ("t.yaml", format!("stamps: {}", "[".repeat(4_000)), "16 levels"),
            ("t.yaml", format!("{}a", "- ".repeat(17)), "16 levels"),
            ("t.json", "[".repeat(17), "16 levels"),
            ("t.toml", format!("a = {}", "[".repeat(17)), "16 levels"),
            ("t.toml", format!("{}a = 1", "a.".repeat(17)), "16 levels"),
            ("t.json", format!("[{}0]", "0,".repeat(100_000)), "100000 items"),
            ("t.toml", "[[scopes]]\n".repeat(1_001), "1000 scopes"),
            ("t.toml", (0..33).map(|key| format!("{key} = 1\n")).collect(), "32 keys"),
            ("t.toml", format!("a = '{}'", "a".repeat(4_097)), "4096 bytes"),
            ("t.json", format!("\"{}", "a".repeat(600_000)), "512 KiB"),
            ("t.yaml", "a".repeat(600_000), "512 KiB"),
        ] {
            let error = read(name, &text).unwrap_err();
            assert!(error.ends_with(&format!("the limit of {limit}")), "{error}");
        }
    }

    #[test]
    fn empty_file_gives_empty_topology() {
        assert_eq!(read("t.toml", "").unwrap(), Desired::default());
        assert_eq!(read("t.yml", "\n").unwrap(), Desired::default());
    }
}
