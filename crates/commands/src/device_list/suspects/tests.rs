use std::io::Cursor;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::device_list::{DeviceList, FileFormat, ListArgs, Options, Purpose, Warnings};

/// Reads `text`, asserts that every ID is valid, and returns the warnings about IDs.
fn warnings(text: &str, purpose: Purpose, format: Option<FileFormat>) -> String {
    let (options, warnings) = (Options { purpose, format, args: ListArgs::default() }, Warnings::default());
    let mut list =
        DeviceList::open(Box::new(Cursor::new(text.to_owned())), options, warnings.clone()).unwrap();
    while let Some((_, id)) = list.next_id().unwrap() {
        id.unwrap();
    }
    warnings.messages().into_iter().filter(|message| message.starts_with("read an ID")).collect()
}

#[test]
fn suspects_are_quoted_in_every_layout() {
    for (problem, values) in [
        ("summary row", "Total Grand_Total: SUMME Totaal Razem **Toplam**"),
        ("missing value", "None nan NULL (blank) n.a. undefined"),
        ("spreadsheet error", "#REF! #BEZUG! #NAME? #NV Err:502 =SUM(A1:A9) -1.#IND"),
        ("header", "Serial-No DeviceName Result IMEI"),
        ("rule", "--- ======== - ? +--+"),
        ("quotes", "'000417 'fan' b'fan' ('fan',)"),
        (
            "number",
            "490154203237518.0 417.00 490,154,203,237,518 490.154.203.237.518 1'204 4.9015E14 $1,204.00",
        ),
        ("number", "490154000000000 89014103211118500000"),
    ] {
        for value in values.split(' ') {
            for text in [
                format!("\nfan-1\n{value}\nfan-2"),
                format!("device_id\thub\nfan-1\th.x\n{value}\th.x\nfan-2\th.x"),
                format!("[\n\"fan-1\",\n\"{value}\",\n\"fan-2\"]"),
                format!("\n{{\"id\":\"fan-1\"}}\n{{\"device_id\":\"{value}\"}}"),
            ] {
                // A rule on the second line marks a table for display.
                let text = text.replacen('\n', if text.starts_with("\nfan") { "fan-0\n" } else { "\n" }, 1);
                for purpose in [Purpose::Import, Purpose::DeviceIds] {
                    let found = warnings(&text, purpose, None);
                    assert!(
                        found.contains(problem) && found.contains(&format!("`{value}` (line 3)")),
                        "{text}: {found}"
                    );
                }
            }
            assert_eq!(warnings(&format!("fan-1\n{value}"), Purpose::Import, Some(FileFormat::Ids)), "");
        }
    }
}

#[test]
fn unknown_words_stand_out_by_their_place() {
    let fans = "fan-1\nfan-2\nfan-3\nfan-4\nfan-5";
    for (text, expected) in [
        ("Laite-Nro\nfan-1\nfan-2", "`Laite-Nro` (line 1)"),
        ("Laite-Nro\nfan-1\nLaite-Nro\nfan-2", "`Laite-Nro` (line 1), `Laite-Nro` (line 3)"),
        ("fan-1\nfan-2\nCyfanswm", "`Cyfanswm` (line 3)"),
        ("fan-1\nfan-2\nCyfanswm\nNULL", "`Cyfanswm` (line 3)"),
        ("fan-1\nfan-2\nrows=2", "`rows=2` (line 3)"),
        ("fan-1\nfan-2\n2", "`2` (line 3)"),
        ("0\n490154203237518\n490154203237526", "`0` (line 1)"),
        ("fan-1\n0\nfan-2", "`0` (line 2)"),
        (&format!("Sheet1\n{fans}\n2031-05-04"), "`2031-05-04` (line 7)"),
        (&format!("Laite-Nro\n{fans}\nCyfanswm"), "`Laite-Nro` (line 1), `Cyfanswm` (line 7)"),
        (
            "id,site,n\nfan-1,a,1\nIsgyfanswm,,1\nfan-2,b,2\nCyfanswm,,3",
            "`Isgyfanswm` (line 3), `Cyfanswm` (line 5)",
        ),
        ("device_id,Owner\nfan-1,a\nOWNER,b\nfan-2,c", "header: `OWNER` (line 3)"),
        ("deviceId,error\nfan-1,\nfan-2,throttled", "error: `fan-2` (line 3)"),
    ] {
        let found = warnings(text, Purpose::Import, None);
        assert!(found.contains(expected), "{text}: {found}");
    }
}

#[test]
fn ordinary_ids_cause_no_warning() {
    for text in [
        "total-1 Totalizer none-such nullable pump-total NaN-7 Result-2 o'brien #2 sum_of_parts",
        "total-meter fan-1 fan-2 fan-total",
        "fan-1 gateway fan-2 fan-3",
        "1.0 1.1 2.0",
        "490154203237518.0 490154203237518.1",
        "192.168.100.200",
        "3e14 1e10 deadbeef",
        "350000000000000 350000000000001",
        "123e4567-e89b-12d3-a456-426614174000 00:1B:44:11:3A:B7 fan-1 1.2.3 12345",
        r#"{"id":"Total","eTag":"MQ==","status":"enabled"}"#,
        "device_id,origin None,IMPORTED",
    ] {
        assert_eq!(warnings(&text.replace(' ', "\n"), Purpose::Import, None), "", "{text}");
    }
    let styles: [fn(usize, u64) -> String; 9] = [
        |n, _| n.to_string(),
        |n, _| format!("fan-{n}"),
        |n, _| format!("{}.{}", n / 10, n % 10),
        |n, _| format!("1.{}.{}", n / 10, n % 10),
        |_, random| format!("10.{}.{}.{}", random as u8, (random >> 8) as u8, (random >> 16) as u8),
        |_, random| format!("35{:013}", random % 10_u64.pow(13)),
        |_, random| format!("{:08x}", random as u32),
        |_, random| format!("{:08x}-0000-4000-8000-{:012x}", random as u32, random >> 16),
        |_, random| {
            random.to_be_bytes()[..6].iter().map(|byte| format!("{byte:02X}")).collect::<Vec<_>>().join(":")
        },
    ];
    let mut rng = StdRng::seed_from_u64(1);
    for round in 0..200 {
        let is_mixed = round % 2 == 0;
        let id = |n| styles[if is_mixed { n + round } else { round } % styles.len()](n, rng.random());
        let text = (0..30 + round).map(id).collect::<Vec<_>>().join("\n");
        assert_eq!(warnings(&text, Purpose::Import, None), "", "{text}");
    }
}

#[test]
fn warning_lists_a_bounded_number_of_values() {
    let text: String = (1_000..2_000).map(|n| format!("{n}.0\n")).collect();
    let found = warnings(&text, Purpose::Import, None);
    assert!(found.contains("`1009.0` (line 10) and 990 more;"), "{found}");
}
