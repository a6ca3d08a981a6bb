use proptest::collection::vec;
use proptest::prelude::*;
use serde_amqp::Value;

use super::frames::*;
use super::{decode, seeded};
use crate::{Address, Message, guard};

fn scalar() -> impl Strategy<Value = Vec<u8>> {
    let fixed = [0x50, 0x51, 0x60, 0x61, 0x70, 0x71, 0x72, 0x74, 0x80, 0x81, 0x82, 0x83, 0x84, 0x94, 0x98u8];
    prop_oneof![
        (0x40..=0x44u8).prop_map(|code| vec![code]),
        (prop::sample::select(fixed.to_vec()), any::<[u8; 16]>()).prop_map(|(code, bytes)| [
            &[code],
            &bytes[..1 << ((code >> 4) - 5)]
        ]
        .concat()),
        "a{0,300}|[aé€]{0,3}".prop_map(|text| string(&text)),
        "[a-z]{0,9}".prop_map(|text| sized(0xb3, text.as_bytes())),
        vec(any::<u8>(), 0..300).prop_map(|bytes| sized(0xb0, &bytes)),
    ]
}

/// Generates valid encodings of nested values.
fn value() -> impl Strategy<Value = Vec<u8>> {
    let array = (scalar().prop_map(|item| if item.len() > 1 { item } else { uint(0) }), 0..3u8).prop_map(
        |(item, count)| {
            sized(0xf0, &[vec![0, 0, 0, count, item[0]], item[1..].repeat(count.into())].concat())
        },
    );
    prop_oneof![3 => scalar(), 1 => array].prop_recursive(4, 16, 4, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..4)
                .prop_map(|items| collection(0xd0, &items.iter().map(Vec::as_slice).collect::<Vec<_>>())),
            (scalar(), inner.clone()).prop_map(|(key, value)| collection(0xd1, &[&key, &value])),
            inner.prop_map(|value| described(1, &value)),
        ]
    })
}

fn is_unsupported(error: guard::Malformed) -> bool {
    error.0.contains("non-ASCII") || error.0.contains("map key")
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn address_round_trips(device in "[ -~é]{1,20}", module in prop::option::of("[ -~]{1,9}")) {
        let address = Address { device, module };
        prop_assert_eq!(Address::parse(&address.to_string()), Ok(address));
    }

    #[test]
    fn forwarding_keeps_all_sections(annotation in value(), property in scalar(), body in prop::option::of(value())) {
        let annotations = collection(0xd1, &[&sized(0xb3, b"key"), &annotation]);
        let data = described(0x75, &sized(0xb0, b"part")).repeat(2);
        let encoded = [
            composite(0x70, &[TRUE]),
            described(0x72, &annotations),
            composite(0x73, &[&[0x98; 17], NULL, &string("to"), NULL, NULL, NULL, NULL, NULL, &[0x83; 9], NULL, &string("group")]),
            described(0x74, &collection(0xd1, &[&string("key"), &property, &string("next"), &[0x55, 1]])),
            body.map_or(data, |body| described(0x77, &body)),
            described(0x78, &annotations),
        ].concat();
        if guard::check(&encoded).is_err_and(is_unsupported) {
            return Ok(());
        }
        let message = decode(&encoded);
        prop_assert!(message.sections().footer.is_some());
        let forwarded = decode(&message.encode().unwrap());
        prop_assert_eq!(forwarded.sections(), message.sections());
    }

    /// A decoder that stopped elsewhere would read unchecked bytes as structure.
    #[test]
    fn guard_and_decoder_agree_on_boundaries(mut value in value(), edits in vec(any::<(usize, u8)>(), 0..3)) {
        for (position, byte) in &edits {
            let position = position % value.len().min(40);
            value[position] = *byte;
        }
        match guard::decode_first::<Vec<Value>>(&collection(0xd0, &[&value, &uint(7), &string("end")])) {
            Ok((items, _)) => prop_assert_eq!(&items[2], &Value::from("end")),
            Err(error) => prop_assert!(!edits.is_empty() || is_unsupported(error), "{error}"),
        }
    }
}

#[test]
fn address_is_decoded_once() {
    for (raw, id) in
        [("a#%+:b", "a#%+:b"), ("a%23%25%2B%3Ab", "a#%+:b"), ("%2541", "%41"), ("50%ff", "50%ff")]
    {
        assert_eq!(Address::parse(&format!("/Devices/{raw}/messages/deviceBound")), Ok(Address::device(id)));
    }
    for to in ["/devices//messages/devicebound", "/devices/a/b/messages/devicebound", "/devices/a"] {
        assert!(Address::parse(to).is_err(), "{to}");
    }
    assert!(Message::new("body").to().is_err());
}
