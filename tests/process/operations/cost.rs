//! `berth cost` against a real node.

use berth_tests::process::{Cluster, ClusterOptions};
use serde_json::json;

use crate::common::binary;

const TOPOLOGY: &str = r#"
stamps = [
    { name = "eu", cost = { currency = "EUR", fixed_per_month = 100, per_device_month = 0.5 } },
    { name = "spare", cost = { currency = "EUR", fixed_per_month = 7, per_device_month = 1 } },
    { name = "us", cost = { currency = "USD", fixed_per_month = 10, per_device_month = 0 } },
    { name = "unpriced" },
]
hubs = [{ name = "a.example", stamp = "eu" }, { name = "b.example", stamp = "eu" }, { name = "c.example", stamp = "us" }]
"#;

const BY_CUSTOMER: &str = r#""'=1+1","GROUP","EUR",1,33.333334,0.5,33.833334,33.833334
"acme","GROUP","EUR",1,33.333333,0.5,33.833333,33.833333
"","UNLABELED","EUR",1,33.333333,0.5,33.833333,33.833333
"","IDLE","EUR",0,7,0,7,""
"'007","GROUP","USD",1,5,0,5,5
"acme","GROUP","USD",1,5,0,5,5
"#;

#[tokio::test(flavor = "multi_thread")]
async fn every_grouping_adds_up_in_each_currency() {
    let cluster = Cluster::start(binary(), 1, ClusterOptions::default());
    cluster.wait_all_ready().await;
    let (cli, file) = (cluster.cli(0), cluster.path("topology.toml"));
    std::fs::write(&file, TOPOLOGY).unwrap();
    cli.ok(&format!("apply -f {}", file.display()));
    let devices = [
        ("a", "customer=acme"),
        ("a", "customer==1+1"),
        ("b", "ring=1"),
        ("c", "customer=acme"),
        ("c", "customer=007"),
    ];
    for (no, (hub, label)) in devices.into_iter().enumerate() {
        cli.ok(&format!("device assign d{no} --hub {hub}.example --label {label}"));
    }

    assert_eq!(cli.ok("cost --by label:customer --format csv").split_once('\n').unwrap().1, BY_CUSTOMER);
    for (by, amounts) in [
        ("stamp", json!(["0", "101.5", "7", "10"])),
        ("hub", json!(["67.666667", "33.833333", "7", "10"])),
        ("label:absent", json!(["101.5", "7", "10"])),
    ] {
        let report = cli.json(&format!("cost --by {by}"));
        let column = |list: &str| -> Vec<_> {
            report[list].as_array().unwrap().iter().map(|row| row["total_per_month"].clone()).collect()
        };
        assert_eq!(json!(column("rows")), amounts, "{by}");
        assert!(column("totals").ends_with(&[json!("108.5"), json!("10")]), "{report}");
    }
    let table = cli.run("cost");
    assert!(table.out.contains("108.50") && table.err.contains("stamp `unpriced`"), "{table:?}");
    for by in ["customer", "label:"] {
        assert_eq!(cli.run(&format!("cost --by {by}")).code, Some(2), "{by}");
    }
}
