//! Golden tests that keep the wire and disk formats stable.
//!
//! Each case pairs a value with its encoding in hexadecimal. If an encoding changes, nodes of different
//! versions can no longer read each other's messages or their own files. Add a format or a field instead.

/// Defines one test per message, which checks both encoding and decoding against the golden bytes.
macro_rules! goldens {
    ($($name:ident: $message:expr => $hex:literal;)+) => {
        $(
            #[test]
            fn $name() {
                let message = $message;
                check(&[Golden::new(stringify!($name), message.encode_to_vec(), $hex)]);
                assert_round_trip(message, $hex);
            }
        )+
    };
}

mod disk;
mod errors;
mod files;
mod messages;
mod migrations;
mod peers;
mod plans;
mod shape;

use std::fmt::{Debug, Write};

use prost::Message;

/// A value's actual encoding (`bytes`) and its expected encoding (`hex`).
struct Golden {
    name: &'static str,
    bytes: Vec<u8>,
    hex: &'static str,
}

impl Golden {
    fn new(name: &'static str, bytes: impl Into<Vec<u8>>, hex: &'static str) -> Self {
        Self { name, bytes: bytes.into(), hex }
    }
}

/// Compares all cases and reports every mismatch together.
fn check(cases: &[Golden]) {
    let mut differences = String::new();
    for case in cases {
        let found = to_hex(&case.bytes);
        if found != case.hex.split_whitespace().collect::<String>() {
            writeln!(differences, "{}\n  actual   {found}\n  expected {}", case.name, case.hex).unwrap();
        }
    }
    assert!(differences.is_empty(), "bytes have changed:\n{differences}");
}

/// Asserts that `hex` decodes to `message` and re-encodes to the same bytes.
fn assert_round_trip<M: Message + Default + PartialEq + Debug>(message: M, hex: &str) {
    let bytes = from_hex(hex);
    let decoded = M::decode(bytes.as_slice()).unwrap();
    assert_eq!(decoded.encode_to_vec(), bytes);
    assert_eq!(decoded, message);
}

fn text(text: &str) -> String {
    text.to_owned()
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").unwrap();
        text
    })
}

fn from_hex(hex: &str) -> Vec<u8> {
    let digits: Vec<u32> = hex.chars().filter_map(|digit| digit.to_digit(16)).collect();
    digits.chunks(2).map(|pair| u8::try_from(pair[0] << 4 | pair[1]).unwrap()).collect()
}
