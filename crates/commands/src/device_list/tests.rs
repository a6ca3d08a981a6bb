use std::io::Cursor;

use clap::Parser;

use super::*;

const KEY: &str = "Q0FOQVJZLWtleS10aGF0LW11c3QtbmV2ZXItYXBwZWFy";

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    list: IdListArgs,
}

/// Returns at most the given number of bytes per read.
struct ShortReads(Cursor<Vec<u8>>, usize);

impl Read for ShortReads {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = buffer.len().min(self.1);
        self.0.read(&mut buffer[..len])
    }
}

fn open(bytes: &[u8], purpose: Purpose, flags: &str, read_size: usize) -> io::Result<DeviceList> {
    let flags = Flags::parse_from(["test"].into_iter().chain(flags.split_whitespace()));
    let file = ShortReads(Cursor::new(bytes.to_vec()), read_size);
    DeviceList::open(Box::new(file), flags.list.options(purpose), Warnings::default())
}

/// Formats each entry as `LINE:ID` or `LINE!ERROR`.
fn ids(text: &str, purpose: Purpose, flags: &str) -> String {
    let mut list = match open(text.as_bytes(), purpose, flags, usize::MAX) {
        Ok(list) => list,
        Err(error) => return format!("refused: {error}"),
    };
    let entries = std::iter::from_fn(|| list.next_id().unwrap());
    let entries =
        entries.map(|(line, id)| id.map_or_else(|e| format!("{line}!{e}"), |id| format!("{line}:{id}")));
    entries.collect::<Vec<_>>().join(" ")
}

#[test]
fn every_layout_is_read_in_every_encoding() {
    let mut layouts = vec![
        (r#"{"device_id":"a,1;2","hub":"h.x","labels":{"site":"Genève"}}"#.to_owned(), 1),
        ("[\n{\"deviceId\":\"a,1;2\",\n\"Hub\":\" h.x \",\"labels\":{\"site\":\"Genève\"}}\n]".to_owned(), 2),
    ];
    for separator in [",", ";", "\t", "|"] {
        for title in ["", "sep=~\n", "Fleet report, May~~\n~~\n", "# Exported today\nID~4711\n\n"] {
            for header in ["device_id~hub~label.site~x", "\"Device ID\"~IoT Hub ~LABEL.SITE~Notes~"] {
                let text = format!("{title}{header}\n \n\"a,1;2\"~ h.x~Genève~\"two\nlines\"\n~~~\n");
                layouts.push((text.replace('~', separator), title.lines().count() as u64 + 3));
            }
        }
    }
    for (layout, line) in layouts {
        for (line_end, read_size) in [("\n", 4_096), ("\r\n", 1), ("\r\n", 4_096), ("\r", 3)] {
            let text = layout.replace('\n', line_end);
            let marked = format!("\u{feff}{text}");
            for (bytes, flags) in [
                (text.as_bytes().to_vec(), ""),
                (marked.as_bytes().to_vec(), ""),
                (marked.as_bytes().to_vec(), "--encoding windows-1251"),
                (marked.encode_utf16().flat_map(u16::to_le_bytes).collect(), ""),
                (marked.encode_utf16().flat_map(u16::to_be_bytes).collect(), ""),
                (text.encode_utf16().flat_map(u16::to_le_bytes).collect(), "--encoding utf-16le"),
                (encoding_rs::WINDOWS_1252.encode(&text).0.into_owned(), "--encoding windows-1252"),
            ] {
                let mut list = open(&bytes, Purpose::Import, flags, read_size).expect(&text);
                assert_eq!(list.advance().unwrap(), Some(line), "{text:?}");
                let Entry::Device(device) = list.entry().expect(&text) else { panic!("{text:?}") };
                assert_eq!((&*device.id, &*device.hub), ("a,1;2", "h.x"), "{text:?}");
                assert_eq!(device.labels.unwrap(), [("site".to_owned(), "Genève".to_owned())], "{text:?}");
                assert_eq!(list.advance().unwrap(), None, "{text:?}");
            }
        }
    }
}

/// Returns the IDs and the labels of the first entry, as an import reads them.
fn first_entry(bytes: &[u8], flags: &str) -> Result<String, String> {
    let mut list = open(bytes, Purpose::Import, flags, usize::MAX).map_err(|error| error.to_string())?;
    list.advance().unwrap();
    let Entry::Device(device) = list.entry()? else { panic!("skipped") };
    let labels = labels_text(device.labels.iter().flatten().map(|(key, value)| (key, value)));
    Ok(format!("{}|{}|{labels}", device.id, device.registration_id))
}

#[test]
fn known_column_with_undecodable_name_is_refused() {
    for name in ["hub\u{a0}", "status\u{a0}", "label.Größe"] {
        let text = format!("device_id,{name}\na,b");
        let error = first_entry(&encoding_rs::WINDOWS_1252.encode(&text).0, "").unwrap_err();
        assert!(error.contains("cannot be decoded") && error.contains("--encoding"), "{error}");
    }
}

#[test]
fn used_value_that_is_not_utf8_is_refused() {
    for text in [
        "device_id,label.city\na,Москва",
        "device_id,labels\na,city=Москва",
        "device_id,hub\na,Москва",
        "a1Москва\na2",
        r#"{"device_id":"a","labels":{"city":"Москва"}}"#,
        r#"[{"device_id":"a","labels":{"city":"Москва"}}]"#,
    ] {
        for flags in ["", "--encoding utf-8"] {
            let error = first_entry(&encoding_rs::WINDOWS_1251.encode(text).0, flags).unwrap_err();
            assert!(error.contains("is not UTF-8") && error.ends_with(entry::ENCODING_ADVICE), "{error}");
        }
    }
}

#[test]
fn unused_text_needs_no_encoding() {
    for text in [
        "Отчёт\ndevice_id,Город,label.k\n# Январь\ndevice_id,Город,label.k\na,Москва,v",
        r#"{"device_id":"a","note":"Москва","labels":{"k":"v"}}"#,
        r#"[{"device_id":"a","tags":{"city":"Москва"},"labels":{"k":"v"}}]"#,
    ] {
        assert_eq!(first_entry(&encoding_rs::WINDOWS_1251.encode(text).0, "").unwrap(), "a||k=v", "{text}");
    }
}

#[test]
fn list_of_ids_ignores_the_encoding_of_labels() {
    let file = b"{\"device_id\":\"a\",\"labels\":{\"city\":\"M\xfcnchen\"}}";
    let mut list = open(file, Purpose::DeviceIds, "", usize::MAX).unwrap();
    assert_eq!(list.next_id().unwrap(), Some((1, Ok("a".to_owned()))));
}

#[test]
fn value_that_is_invalid_in_the_named_encoding_is_refused() {
    let error = first_entry(b"device_id,label.city\na,M\xfc\xfc", "--encoding shift_jis").unwrap_err();
    assert!(error.contains("is not Shift_JIS"), "{error}");
}

#[test]
fn replacement_character_in_utf8_is_a_value() {
    assert_eq!(first_entry("device_id,labels\na,k=\u{fffd}".as_bytes(), "").unwrap(), "a||k=\u{fffd}");
}

#[test]
fn header_that_is_not_utf8_is_named_as_a_cause() {
    let error = first_entry(b"Ger\xe4t;Hub\na;h.x", "--id-column Gerät").unwrap_err();
    assert!(error.contains("line 1 also cannot be decoded") && error.contains("--encoding"), "{error}");
}

#[test]
fn utf16_without_a_mark_is_named_as_the_cause() {
    for text in ["device_id\na", "Отчёт\ndevice_id\na"] {
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            let error = first_entry(&Vec::from_iter(text.encode_utf16().flat_map(unit)), "").unwrap_err();
            assert!(
                error.contains("UTF-16 without a byte order mark") && error.contains("--encoding"),
                "{error}"
            );
        }
    }
}

#[test]
fn escaped_ids_are_read_in_every_list() {
    for (text, flags, expected) in [
        ("' =2\n' +49\n' -a\n' @b\n'=2", "", "1:=2 2:+49 3:-a 4:@b 5:'=2"),
        ("' =2\n\"' +a,b\"", "--ids-format ids", "1:=2 2:+a,b"),
        ("' =2;\n' +49;", "", "1:=2 2:+49"),
        ("hub;Device ID\nh.x;' =2\nh.x;'=2", "", "2:=2 3:'=2"),
        ("serial,x\n' +49,1", "--id-column serial", "2:+49"),
        ("' +49,h.x", "--columns device_id,hub", "1:+49"),
    ] {
        for purpose in [Purpose::Import, Purpose::DeviceIds] {
            assert_eq!(ids(text, purpose, flags), expected, "{text:?}");
        }
    }
    assert!(ids("' a", Purpose::DeviceIds, "").starts_with("1!"));
    assert!(
        ids("' +49,h.x\ndevice_id,hub\nz1,h.x", Purpose::Import, "").contains("line 1 looks like a device")
    );
}

#[test]
fn only_columns_of_an_export_are_unescaped() {
    let text = b"labels,label.n,registration_id,device_id\n' -k=' =v,' =w,' -r,' -a";
    assert_eq!(first_entry(text, "").unwrap(), "-a|-r|-k=' =v;n=' =w");
}

#[test]
fn lists_yield_ids_and_line_numbers() {
    for (text, expected) in [
        ("\n a1 \n\n\"a2\"\n# comment\n#3", "2:a1 4:a2 6:#3"),
        ("a1\nid\na,2", "1:a1 2:id 3:a,2"),
        ("id\nid\n", "2:id"),
        ("a1;\na2;\n;\n", "1:a1 2:a2"),
        ("DeviceId\n--------\na1", "3:a1"),
        ("Result\n------\na1", "3:a1"),
        ("Result\n------\na1\nResult\n---\na2", "3:a1 6:a2"),
        ("DeviceId\n--------\na1\n\nDeviceId\n--------\na2", "3:a1 7:a2"),
        ("id,site\n1,Hall\n2,Yard", "2:1 3:2"),
        ("Device;Owner\na1;me", "2:a1"),
        ("device_id,hub\na1,h\n\u{feff}device_id,hub\na2,h", "2:a1 4:a2"),
        ("device_id,stamp\n\na,\"x\n\ny\"\nb,\n\nc,\"s\"", "3:a 6:b 8:c"),
        ("[\"a1\",\n\"a2\"]\n[[\"a3\"]]", "1:a1 2:a2 3:a3"),
        ("WARNING: preview\n[\n{\"deviceId\":\"a1\"},\n]", "3:a1"),
        ("{\n\"configurations\":{},\"deviceId\":\"a1\"\n}\n{\n\"Id\":\"a2\"\n}", "1:a1 4:a2"),
        ("{\"id\":\"a1\"},\n{\"id\":\"a1\",\"moduleId\":\"m\"}", "1:a1"),
        ("{\"arm\":{\"id\":\"x\"},\"devices\":{\n\"a1\":{\"identity\":{}}}}", "2:a1"),
        ("{\"count\":1,\"value\":[{\"deviceId\":\"a1\"}]}", "1:a1"),
        ("[]", ""),
    ] {
        for purpose in [Purpose::Import, Purpose::DeviceIds] {
            assert_eq!(ids(text, purpose, ""), expected, "{text:?}");
        }
    }
    assert_eq!(ids("a,1\nb,2", Purpose::DeviceIds, ""), "1:a,1 2:b,2");
    for text in ["\nr1", "id,Registration ID\na,r1", "\n{\"deviceId\":\"a\",\"registrationId\":\"r1\"}"] {
        assert_eq!(ids(text, Purpose::RegistrationIds, ""), "2:r1");
    }
}

#[test]
fn ambiguity_names_the_flag_that_settles_it() {
    for (text, flags, expected) in [
        ("a1,h.x\na2,h.x", "--columns device_id,hub", "1:a1 2:a2"),
        ("a,1\na,2", "--ids-format ids", "1:a,1 2:a,2"),
        ("Asset\n17", "--id-column asset", "2:17"),
        ("gateway\npump-1", "--ids-format ids", "1:gateway 2:pump-1"),
        ("Serial;Hub\n17;h.x", "--id-column serial", "2:17"),
        ("device_id,id\na,7", "--id-column device_id", "2:a"),
        ("id,device\n1,fan\n2,pump\nTotal,2", "--id-column id", "2:1 3:2 4:Total"),
        ("ID;Laite\n1;a1\n0;a2", "--id-column laite", "2:a1 3:a2"),
        ("a1\ndevice_id", "--ids-format ids", "1:a1 2:device_id"),
        ("id;hub\n3,52099E+14;h.x", "--allow-scientific-ids", "2:3,52099E+14"),
        ("1E+15", "--allow-scientific-ids", "1:1E+15"),
    ] {
        let error = ids(text, Purpose::Import, "");
        assert!(
            error.contains(&flags.split(' ').next().unwrap().replace("--ids-", "--")),
            "{text:?}: {error}"
        );
        assert_eq!(ids(text, Purpose::Import, flags), expected);
    }
}

#[test]
fn named_field_alone_gives_the_id_of_a_json_record() {
    for (text, column, expected) in [
        (r#"{"deviceId":"x","Old_ID":"a"}"#, "old-id", "1:a"),
        (r#"{"deviceId":"x","id":"a","eventType":"t"}"#, "ID", "1:a"),
        (r#"{"id":7,"deviceId":7,"uuid":"a","content":{}}"#, "uuid", "1:a"),
        (r#"{"id":"x","moduleId":"a"}"#, "moduleId", "1:a"),
        (r#"{"registrationId":"a","registrationState":{"deviceId":"x"}}"#, "registrationId", "1:a"),
        (r#"{"serial":"a","items":[{"sku":"x"}]}"#, "serial", "1:a"),
        (r#"{"items":[{"id":"x","serial":"a"},"b"]}"#, "serial", "1:a 1:b"),
        (r#"{"devices":{"a":{"identity":{"deviceId":"a"}}}}"#, "device_id", "1:a"),
        (r#"[{"id":"rollout","content":{}},{"id":"a"}]"#, "id", "1:a"),
    ] {
        for purpose in [Purpose::Import, Purpose::DeviceIds, Purpose::RegistrationIds] {
            assert_eq!(ids(text, purpose, &format!("--id-column {column}")), expected, "{text}");
        }
    }
}

#[test]
fn record_without_one_id_in_the_named_field_is_refused() {
    for (text, expected) in [
        (r#"{"deviceId":"x","tags":{"serial":"x"}}"#, "no ID in a top-level field `serial`"),
        (r#"{"deviceId":"x","devices":[{"serial":"x"}]}"#, "no ID"),
        (r#"{"id":"x","content":{}}"#, "no ID"),
        (r#"{"registrationId":"x","attestation":{},"serial":null}"#, "no ID"),
        (r#"{"devices":{"x":{"serial":" "}}}"#, "no ID"),
        (r#"{"deviceId":"x","serial":7}"#, "must be a JSON string"),
        (r#"{"serial":"x","Serial":"y"}"#, "twice"),
        (r#"{"serial":"batch-9","devices":["a","b"]}"#, "may hold the IDs"),
        (r#"{"serial":"batch-9","items":[{"Serial":"a"}]}"#, "may hold the IDs"),
    ] {
        let found = ids(text, Purpose::DeviceIds, "--id-column serial");
        assert!(found.starts_with("1!") && found.contains(expected), "{text}: {found}");
    }
}

#[test]
fn errors_name_the_cause() {
    let long_line = "x".repeat(127) + "\n";
    for (text, expected) in [
        ("device_id,hub\na", "2!the line has 1 field where the header has 2, and starts with `a`"),
        ("device_id,hub\n,h.x", "2!device ID `` is empty"),
        ("device_id,stamp\na,s\n\nb,\"s\nc,s\n", "2:a 4!a quote is opened and never closed"),
        ("device_id,\"hub\na,h.x\n", "line 1: a quote"),
        ("a1,h.x\ndevice_id,hub\nz1,h.x", "line 1 looks like a device"),
        ("device_id\na1;h.azure-devices.net", "2!the line has a separator"),
        ("DeviceId  Status\n--------  ------\na1  enabled", "-o json"),
        ("{\"id\":\"a\n{\"id\":\"b\"}", "truncated 2:b"),
        ("[{\"id\":\"a\"},\n", "1:a 2!the JSON ends too early"),
        ("[{\"id\":\"a\",\n\"x\":NaN}]", "2!invalid JSON at column 5: NaN"),
        ("[\"a\",null]", "record 2: expected a JSON object"),
        ("{\"device_id\":7}", "must be a JSON string"),
        ("{\"device\":\"a\"}", "no `device_id`"),
        ("{\"id\":\"a\",\"Id\":\"b\"}", "twice"),
        ("{\"id\":\"a\",\"importMode\":\"remove\"}", "unknown importMode"),
        ("{\"id\":\"a\",\"importMode\":\"delete\"}", "import job"),
        ("{\"arm\":{}}", "no `devices`"),
        (&format!("id\n\"{}", long_line.repeat(LINE_BYTES_MAX / 64)), "2!a quote"),
    ] {
        let found = ids(text, Purpose::Import, "");
        assert!(found.contains(expected), "{text:.80}: {found}");
    }
}

#[test]
fn records_past_a_limit_are_refused() {
    let nested = |depth| format!(r#"{{"id":"a","y":"\"[","x":{}{}}}"#, "[".repeat(depth), "]".repeat(depth));
    assert_eq!(ids(&nested(127), Purpose::Import, ""), "1:a");
    let zeros = "0,".repeat(LINE_BYTES_MAX / 2);
    for (text, expected) in [
        (nested(128), "more than 128 levels"),
        (format!("[{}]", nested(128)), "more than 128 levels"),
        (format!(r#"[{{"id":"a","tags":{{"r":[{zeros}0]}}}}]"#), "`tags` is longer than 1048576 bytes"),
        (format!(r#"[{{"id":"a","{zeros} ":0}}]"#), "is longer than 1048576 bytes"),
        (format!(r#"{{{}"id":"a"}}"#, r#""x":0,"#.repeat(limits::FIELDS_MAX)), "more than 16384 fields"),
        (format!("id{}\na", ",x".repeat(limits::FIELDS_MAX)), "more than 16384 columns"),
    ] {
        let found = ids(&text, Purpose::Import, "");
        assert!(found.contains(expected), "{text:.80}: {found}");
    }
}

#[test]
fn long_document_is_independent_of_read_size() {
    let record = |n| format!("{{\"deviceId\":\"d{n}\",\n\"x\":-1.5e-3,\"y\":\"]}}\\\"é\"}}");
    let text = format!("[{}]", (0..300).map(record).collect::<Vec<_>>().join(",\n"));
    for read_size in 1..40 {
        let mut list = open(text.as_bytes(), Purpose::DeviceIds, "", read_size).unwrap();
        for n in 0..300 {
            assert_eq!(list.next_id().unwrap(), Some((2 * n + 1, Ok(format!("d{n}")))));
        }
        assert_eq!(list.next_id().unwrap(), None);
    }
}

#[test]
fn damaged_files_do_not_leak_keys() {
    assert!(ids(&format!("a,{KEY}="), Purpose::DeviceIds, "").starts_with("refused"));
    for text in [
        format!(r#"{{"id":"a","authentication":{{"symmetricKey":{{"primaryKey":"{KEY}"}}}}}}"#),
        format!(
            "[\n{{\n\"attestation\": {{\n\"primaryKey\": \"{KEY}\"\n}},\n\"registrationId\": \"a\"\n}}\n]"
        ),
        format!(r#"{{"id":{{"k":"{KEY}"}},"status":["{KEY}"]}}"#),
        format!(r#"{{"id":"a","labels":"{KEY}","type":{KEY}}}"#),
        format!("device_id,key\na,{KEY}\nb,{KEY}"),
        format!("HostName=h.azure-devices.net;DeviceId=a;SharedAccessKey={KEY}"),
    ] {
        for at in 0..text.len() {
            let tail = text[at..].split_once('\n').unwrap_or_default().1;
            for damaged in [&text[..=at], tail] {
                let found = ids(damaged, Purpose::Import, "");
                assert!(!found.contains(&KEY[..8]), "{damaged}: {found}");
            }
        }
    }
}
