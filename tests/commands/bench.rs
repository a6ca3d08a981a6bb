//! Runs small benchmarks and checks their results.

use serde_json::Value;

use super::{CommandBed, berth_at};

#[test]
fn load_benchmarks_report_results() {
    let bed = CommandBed::new();
    let load = ["--devices", "1000", "--seconds", "2", "--connections", "1", "--in-flight", "4"];
    let results = bed.json(&[["bench", "lookup"].as_slice(), &load].concat());
    assert!(results["per_second"].as_f64().unwrap() > 0.0 && results["errors"] == 0, "{results}");
    let results = bed.json(&[["bench", "batch", "--batch", "64"].as_slice(), &load].concat());
    let latency = |key: &str| results[key].as_u64().unwrap();
    assert!(latency("p50_us") > 0 && latency("p99_us") >= latency("p50_us"), "{results}");
    assert_eq!(results["errors"], 0, "{results}");
    let results = bed.json(&["bench", "resolve", "--devices", "1000", "--seconds", "2", "--callers", "64"]);
    assert!(results["devices_per_call"].as_f64().unwrap() > 1.0 && results["errors"] == 0, "{results}");
    assert!(results["alone_p50_us"].as_u64().unwrap() > 0, "{results}");
    let results = bed.json(&["bench", "assign", "--devices", "1000", "--batch", "100", "--seconds", "2"]);
    assert!(results["per_second"].as_f64().unwrap() > 0.0 && results["errors"] == 0, "{results}");
    let results = bed.json(&["bench", "import", "--devices", "3000"]);
    assert_eq!((&results["lines"], &results["errors"]), (&Value::from(3_000), &Value::from(0)), "{results}");
}

#[test]
fn cutover_benchmark_reports_each_size() {
    let unused_endpoint = "127.0.0.1:1";
    let small =
        ["--devices", "3000,200", "--flips", "4", "--turns", "1", "--quiet", "1", "--connections", "3"];
    let args = [["bench", "cutover"].as_slice(), &small, &["--in-flight", "2", "--output", "json"]].concat();
    let output = berth_at(unused_endpoint, &args);
    // On a busy machine, a lookup can time out waiting for a quorum. No other failure is allowed.
    let timed_out = output.err.contains("lookups failed; first error: Unavailable");
    assert!(output.code == 0 || timed_out, "{}: {}", output.code, output.err);
    let results: Value = serde_json::from_str(&output.out).unwrap();
    let sizes = results["sizes"].as_array().unwrap();
    let field = |index: usize, key: &str| sizes[index][key].as_u64().unwrap();
    assert_eq!([field(0, "devices"), field(1, "devices")], [200, 3_000], "by size: {results}");
    for index in [0, 1] {
        assert_eq!(
            (field(index, "flips"), sizes[index]["flips_us"].as_array().unwrap().len()),
            (4, 4),
            "{results}"
        );
        assert!(
            field(index, "flip_p50_us") > 0 && field(index, "flip_p99_us") <= field(index, "flip_max_us"),
            "{results}"
        );
        assert!(field(index, "staged_selected_per_second") > 0, "{results}");
        assert!(field(index, "staged_listed_per_second") > 0, "{results}");
    }
    assert!(results["flip_ratio"].as_f64().unwrap() > 0.0, "{results}");
    assert!(results["seed"].is_u64() && results["lookup_p99_ratio"].as_f64().unwrap() > 0.0, "{results}");
    let lookups = &results["lookups"];
    for phase in ["quiet", "staging", "settling", "folding"] {
        assert!(lookups[format!("{phase}_calls")].as_u64().unwrap() > 0, "{phase}: {results}");
    }
    assert_eq!(lookups["errors"].as_u64().unwrap() > 0, timed_out, "{results}");
    assert_eq!(lookups["flips_us"].as_array().unwrap().len(), 1, "{results}");
    assert_eq!(berth_at(unused_endpoint, &["bench", "cutover", "--devices", "10,0"]).code, 2);
    let sizes = berth_at(unused_endpoint, &["bench", "cutover", "--devices", "1,1,1,1,1,1,1,1,1"]);
    assert_eq!(sizes.code, 2);
    assert!(sizes.err.contains("9 sizes"), "{}", sizes.err);
}
