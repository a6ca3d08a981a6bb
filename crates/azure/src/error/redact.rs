//! Removes secrets from text that goes into errors and logs.

/// Minimum length of a base64 run that is treated as a key. Tracking IDs have 32 characters, and device keys
/// 44 or more.
const KEY_CHARS_MIN: usize = 40;
/// Number of body bytes shown for an invalid response.
const PREFIX_BYTES: usize = 48;
/// Lowercase names whose value after `=` or `:` is always masked.
const SECRET_NAMES: [&str; 8] = [
    "sharedaccesskey",
    "authenticationkey",
    "primarykey",
    "secondarykey",
    "accesskey",
    "sig",
    "access_token",
    "client_secret",
];
/// Minimum length of a masked value after the word `key`: 16 bytes in base64.
const NAMED_KEY_CHARS_MIN: usize = 24;
/// Maximum number of separator characters between a name and its value.
const GAP_MAX: usize = 12;
const MASK: &str = "(masked)";

/// Masks anything that resembles a key, replaces control characters, and truncates the text to `chars_max`.
pub(crate) fn redact(text: &str, chars_max: usize) -> String {
    let bytes = text.as_bytes();
    let lower = text.to_ascii_lowercase();
    let mut out = String::new();
    let mut offset = 0;
    while offset < bytes.len() && out.len() <= chars_max * 4 {
        if let Some((from, length)) = find_named_secret(lower.as_bytes(), offset) {
            push(&mut out, text.get(offset..from));
            out.push_str(MASK);
            offset = from + length;
            continue;
        }
        let (length, chars) = key_run(bytes, offset);
        if chars >= KEY_CHARS_MIN {
            out.push_str(MASK);
            offset += length;
        } else {
            let character = text.get(offset..).and_then(|rest| rest.chars().next()).unwrap_or(' ');
            out.push(if character.is_control() { ' ' } else { character });
            offset += character.len_utf8();
        }
    }
    let mut truncated: String = out.chars().take(chars_max).collect();
    if truncated.len() < out.len() {
        truncated.push('…');
    }
    truncated.trim().to_owned()
}

/// Measures the base64 run at `from`, in bytes and in characters. A percent escape counts as one character.
fn key_run(bytes: &[u8], from: usize) -> (usize, usize) {
    let (mut offset, mut chars) = (from, 0);
    while let Some(byte) = bytes.get(offset) {
        let encoded = bytes.get(offset + 1..offset + 3).filter(|hex| hex.iter().all(u8::is_ascii_hexdigit));
        offset += match encoded {
            _ if is_key_char(*byte) => 1,
            Some(_) if *byte == b'%' => 3,
            _ => break,
        };
        chars += 1;
    }
    (offset - from, chars)
}

fn push(out: &mut String, piece: Option<&str>) {
    out.push_str(piece.unwrap_or_default());
}

/// If the name of a secret starts at `offset`, returns the position and length of its value.
fn find_named_secret(lower: &[u8], offset: usize) -> Option<(usize, usize)> {
    let starts_with = |word: &str| lower.get(offset..).is_some_and(|rest| rest.starts_with(word.as_bytes()));
    let value_after = |word: &str, min_length: usize, is_delimiter: fn(u8) -> bool| {
        if !starts_with(word) {
            return None;
        }
        let end = offset + word.len();
        let gap = run_length(lower, end, is_separator).min(GAP_MAX);
        let has_delimiter =
            lower.get(end..end + gap).is_some_and(|gap| gap.iter().any(|byte| is_delimiter(*byte)));
        let length = run_length(lower, end + gap, is_value_char);
        (has_delimiter && length >= min_length).then_some((end + gap, length))
    };
    let is_word_start =
        offset.checked_sub(1).and_then(|before| lower.get(before)).is_none_or(|b| !b.is_ascii_alphanumeric());
    SECRET_NAMES
        .iter()
        .find_map(|name| value_after(name, 1, |byte| b"=:".contains(&byte)))
        .or_else(|| value_after("bearer", 1, |byte| byte == b' '))
        // Match a webhook's `code=`, but not `errorcode=`.
        .or_else(|| if is_word_start { value_after("code", 1, |byte| byte == b'=') } else { None })
        .or_else(|| value_after("keys", NAMED_KEY_CHARS_MIN, is_separator))
        .or_else(|| value_after("key", NAMED_KEY_CHARS_MIN, is_separator))
}

/// Matches the characters between a name and its value. Of these, only `=` occurs in base64.
fn is_separator(byte: u8) -> bool {
    b"=: \"'\\([<`".contains(&byte)
}

/// Matches both base64 alphabets, token characters and percent escapes.
fn is_value_char(byte: u8) -> bool {
    is_key_char(byte) || b"-._~%".contains(&byte)
}

fn is_key_char(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"+/=".contains(&byte)
}

fn run_length(bytes: &[u8], from: usize, predicate: impl Fn(u8) -> bool) -> usize {
    bytes.get(from..).unwrap_or_default().iter().take_while(|byte| predicate(**byte)).count()
}

/// Shows the shape of a body without its content: letters become `x`, digits `0`, and non-ASCII bytes `?`.
pub(crate) fn masked_prefix(body: &[u8]) -> String {
    if body.is_empty() {
        return "empty".to_owned();
    }
    let output: String = body
        .iter()
        .take(PREFIX_BYTES)
        .map(|byte| match byte {
            b'a'..=b'z' | b'A'..=b'Z' => 'x',
            b'0'..=b'9' => '0',
            b' '..=b'~' => char::from(*byte),
            b'\n' | b'\r' | b'\t' => ' ',
            _ => '?',
        })
        .collect();
    format!("`{output}`, {} bytes in total", body.len())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

    #[test]
    fn only_keys_are_masked() {
        for text in [
            format!("bad SharedAccessKey={KEY};next"),
            format!("xsig=2E4gSZOA%2B{KEY}&se=1"),
            format!("{{\"primaryKey\":\"{KEY}\"}}"),
            format!("a key: {KEY}."),
            "Bearer abc.def".to_owned(),
            "got Bearer abc-def_ghi.abc~x".to_owned(),
            "https://f.example/api?code=abc-def_ghi.abc==&name=x".to_owned(),
            "sig=abc-._~abc&se=1".to_owned(),
            "{\\\"primaryKey\\\" : \\\"abc\\\"}".to_owned(),
            "{\"SecondaryKey\" : \"abc\"}".to_owned(),
            "SharedAccessKey = abc".to_owned(),
            // 16 bytes, the shortest key.
            "the key 'AAECAwQFBgcICQoLDA0ODw==' is wrong".to_owned(),
            "key: AAECAwQFBgcICQoLDA0ODw==".to_owned(),
            "symmetricKey=AAECAwQFBgcICQoLDA0ODw%3D%3D".to_owned(),
            // A percent-encoded signature without a name before it.
            "tracking ID AAEC7dabc%2BabcFN%2fabcvVwabcabcabcabcabcabcAAEC%3D".to_owned(),
        ] {
            let output = redact(&text, 512);
            assert!(
                !output.contains("AAEC") && !output.contains("2E4g") && !output.contains("abc"),
                "{output}"
            );
            assert!(output.contains(MASK), "{output}");
        }
        let plain = "Tracking ID:8ad0463c0d1b4b7f8ad0463c0d1b4b7f-G:0, device 'pump-1' is not registered.";
        assert_eq!(redact(plain, 512), plain);
        for plain in ["SharedAccessKeyName=service", "errorcode=404001", "the key is wrong", "bearer", "sig"]
        {
            assert_eq!(redact(plain, 512), plain);
        }
    }

    #[test]
    fn message_becomes_one_bounded_line() {
        assert_eq!(redact("a\r\nb\u{7}c", 512), "a  b c");
        let long = "é ".repeat(1_000);
        assert_eq!(redact(&long, 10).chars().count(), 11);
    }

    #[test]
    fn body_prefix_shows_only_structure() {
        assert_eq!(masked_prefix(b"<html>503"), "`<xxxx>000`, 9 bytes in total");
        assert_eq!(
            masked_prefix(b"{\"primaryKey\":\"AAEC\"}"),
            "`{\"xxxxxxxxxx\":\"xxxx\"}`, 21 bytes in total"
        );
        assert_eq!(masked_prefix(b""), "empty");
    }

    proptest! {
        #[test]
        fn output_length_is_bounded(text in "\\PC{0,300}", max in 1_usize..64) {
            prop_assert!(redact(&text, max).chars().count() <= max + 1);
        }

        #[test]
        fn key_is_masked_in_any_context(before in "[ a-z.,:;-]{0,40}", after in "[ .,;:]{0,10}") {
            let output = redact(&format!("{before} {KEY}{after}"), 512);
            prop_assert!(!output.contains("AAECAwQF"), "{}", output);
        }
    }
}
