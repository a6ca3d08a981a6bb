//! Decodes the files that hold secrets, certificates and settings. Errors never quote the content.

use std::io::{self, Read};
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use encoding_rs::{DecoderResult, Encoding, UTF_8};
use zeroize::Zeroizing;

use crate::secret::{KEY_BYTES_MAX, KEY_BYTES_MIN, SECRET_BYTES_MAX, Secret};

/// Maximum size of a PEM file.
pub const PEM_BYTES_MAX: u64 = 1_024 * 1_024;

pub const CONNECTION_STRING: &str = "a connection string";
/// The error for a file that has zero bytes, and no byte order mark.
pub const ZERO_BYTES: &str =
    "it has zero bytes, so it is probably UTF-16 without a byte order mark; save it as UTF-8";
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Reads UTF-8, or UTF-16 with a byte order mark. The result has no such marks, and every line end is LF. Blocking.
pub fn read(input: &mut dyn Read, bytes_max: u64) -> io::Result<Secret> {
    let bytes = read_bytes(input, bytes_max)?;
    if Encoding::for_bom(&bytes).is_none() && bytes.contains(&0) {
        return Err(io::Error::other(ZERO_BYTES));
    }
    let mut decoder = UTF_8.new_decoder();
    let capacity = decoder.max_utf8_buffer_length(bytes.len()).ok_or(io::ErrorKind::OutOfMemory)?;
    // The decoder never grows this buffer, which would leave a copy of the secret in memory.
    let mut decoded = Zeroizing::new(String::with_capacity(capacity));
    let (result, _) = decoder.decode_to_string_without_replacement(&bytes, &mut decoded, true);
    let valid = decoded.split('\0').next().unwrap_or_default();
    let text = normalize(valid);
    if result != DecoderResult::InputEmpty || valid.len() < decoded.len() {
        let line = text.expose().matches('\n').count() + 1;
        return Err(io::Error::other(format!("line {line} is not UTF-8 or UTF-16 text; save it as UTF-8")));
    }
    Ok(text)
}

/// Reads PEM sections without their indentation. Blocking.
///
/// A bundle can join files of different encodings. PEM is ASCII, so this drops all other bytes and the zeros of UTF-16.
pub fn read_pem(input: &mut dyn Read) -> io::Result<Secret> {
    let bytes = read_bytes(input, PEM_BYTES_MAX)?;
    // An ASN.1 sequence with a long or indefinite length.
    if matches!(bytes.as_slice(), [0x30, 0x80..=0x83, ..]) {
        return Err(io::Error::other(
            "it is DER or PKCS #12; convert it to PEM with `openssl x509 -inform der`, `openssl pkey` or \
             `openssl pkcs12 -nodes`",
        ));
    }
    let mut pem = String::with_capacity(bytes.len());
    for &byte in bytes.iter().filter(|byte| matches!(byte, 1..=127)) {
        if !byte.is_ascii_whitespace() || !is_line_start(&pem) {
            pem.push(if byte == b'\r' { '\n' } else { byte.into() });
        }
    }
    Ok(Secret::new(pem))
}

fn read_bytes(input: &mut dyn Read, bytes_max: u64) -> io::Result<Zeroizing<Vec<u8>>> {
    // A reallocation would leave a copy of the secret in memory.
    let mut bytes = Zeroizing::new(Vec::with_capacity(SECRET_BYTES_MAX as usize + 1));
    if input.take(bytes_max + 1).read_to_end(&mut bytes)? as u64 > bytes_max {
        return Err(io::Error::other(format!("it has too many bytes; at most {bytes_max} are allowed")));
    }
    Ok(bytes)
}

fn normalize(decoded: &str) -> Secret {
    let mut text = String::with_capacity(decoded.len());
    let mut is_after_cr = false;
    for character in decoded.chars() {
        match character {
            // Each part of a concatenated file can have one.
            BYTE_ORDER_MARK if is_line_start(&text) => {}
            '\n' if is_after_cr => {}
            '\r' => text.push('\n'),
            other => text.push(other),
        }
        is_after_cr = character == '\r';
    }
    Secret::new(text)
}

fn is_line_start(text: &str) -> bool {
    text.is_empty() || text.ends_with('\n')
}

/// Names the kind of secret in `text`, if it is a common one.
pub fn secret_kind(text: &str) -> Option<&'static str> {
    const MARKERS: [(&str, &str); 6] = [
        ("Endpoint=sb://", "an Event Hubs or Service Bus connection string"),
        ("AccountKey=", "a storage connection string"),
        ("SharedAccessSignature", "a shared access signature"),
        ("SharedAccessKey=", CONNECTION_STRING),
        ("-----BEGIN ", "a PEM certificate or key"),
        ("AGE-SECRET-KEY-", "a backup key"),
    ];
    let is_static_token =
        text.strip_prefix("berth_").is_some_and(|rest| rest.len() == 43 && !rest.contains('.'));
    match MARKERS.into_iter().find(|(marker, _)| text.contains(marker)) {
        Some((_, kind)) => Some(kind),
        // A JSON Web Token starts with the Base64 of `{"`.
        None if is_static_token || text.starts_with("eyJ") => Some("an access token"),
        // A path can be valid Base64, but does not end in padding.
        None => (text.ends_with('=') && is_key(text)).then_some("a key"),
    }
}

fn is_key(text: &str) -> bool {
    let key = BASE64_STANDARD.decode(text.trim()).map(Zeroizing::new);
    key.is_ok_and(|key| (KEY_BYTES_MIN..=KEY_BYTES_MAX).contains(&key.len()))
}

/// Returns a path or a variable's name for a message, unless it is a secret that was passed by mistake.
pub fn display_name(name: &Path) -> String {
    let name = name.to_string_lossy();
    secret_kind(&name).map_or_else(|| name.to_string(), |kind| format!("(not a name, but {kind})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encodings(text: &str) -> [Vec<u8>; 3] {
        let utf16 = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect();
        [text.into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
    }

    #[test]
    fn encodings_marks_and_line_ends_give_the_same_text() {
        for (mark, end) in
            ["", "\u{feff}"].into_iter().flat_map(|mark| ["\n", "\r\n", "\r"].map(|end| (mark, end)))
        {
            let files = encodings(&format!("{mark}one{end}{end}{mark}  twö🔑{end}"));
            for bytes in if mark.is_empty() { &files[..1] } else { &files } {
                assert_eq!(read(&mut bytes.as_slice(), 100).unwrap().expose(), "one\n\n  twö🔑\n");
            }
            let joined = encodings(&format!("{mark}  -----A B-----{end}")).concat();
            assert_eq!(read_pem(&mut joined.as_slice()).unwrap().expose(), "-----A B-----\n".repeat(3));
        }
    }

    #[test]
    fn utf16_without_a_mark_is_named_as_the_cause() {
        for bytes in &encodings("ключ = 1\n")[1..] {
            assert_eq!(read(&mut bytes.as_slice(), 100).unwrap_err().to_string(), ZERO_BYTES);
        }
    }

    #[test]
    fn utf16_that_grows_in_utf8_is_read_whole() {
        let text = "東京".repeat(1_000);
        for bytes in encodings(&format!("\u{feff}{text}")) {
            assert_eq!(read(&mut bytes.as_slice(), 10_000).unwrap().expose(), text);
        }
    }

    #[test]
    fn invalid_text_is_located_but_not_quoted() {
        let error = read(&mut &b"a\r\nb\rcaf\xe9"[..], 100).unwrap_err();
        assert_eq!(error.to_string(), "line 3 is not UTF-8 or UTF-16 text; save it as UTF-8");
    }

    #[test]
    fn other_content_is_refused() {
        for bytes in [&b"caf\xe9"[..], b"a\0", b"\xff\xfea", b"\xff\xfe\0\xd8", b"\xff\xfe\0\0a\0\0\0"] {
            assert!(
                read(&mut &*bytes, 100).unwrap_err().to_string().contains("save it as UTF-8"),
                "{bytes:?}"
            );
        }
        assert!(read_pem(&mut &b"\x30\x82\x01\x00"[..]).unwrap_err().to_string().contains("DER or PKCS #12"));
    }

    #[test]
    fn secret_in_place_of_a_name_is_hidden() {
        let key = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
        let (token, pem) = (format!("berth_{}", &key[..43]), format!("-----BEGIN PRIVATE KEY-----\n{key}"));
        for secret in [key, &token, &pem, &format!("HostName=h;SharedAccessKey={key}"), "eyJhbGci.AAEC.c"] {
            assert!(!display_name(secret.as_ref()).contains("AAEC"), "{secret}");
        }
        for name in ["/run/secrets/hub/credentials", "berth_token", "HUB_CONNECTION_STRING"] {
            assert_eq!(display_name(name.as_ref()), name);
        }
    }
}
