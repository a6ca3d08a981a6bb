//! Escapes the characters that can move a terminal's cursor, break a line or reorder text.
//!
//! The escapes are those of JSON and TOML, so an escaped document keeps its values. Escaping twice changes nothing.

use std::borrow::Cow;
use std::fmt::Write;

/// Returns true for C0, DEL, C1, the line and paragraph separators, and the bidirectional controls.
pub(crate) fn is_control(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes all control characters, so the result is one line.
pub fn escape(text: &str) -> Cow<'_, str> {
    escape_except(text, &[])
}

/// Escapes all control characters except line feeds.
pub fn escape_lines(text: &str) -> Cow<'_, str> {
    escape_except(text, &['\n'])
}

/// Escapes all control characters except the white space of a web page.
pub fn escape_page(text: &str) -> Cow<'_, str> {
    escape_except(text, &['\n', '\r', '\t'])
}

fn escape_except<'a>(text: &'a str, kept: &[char]) -> Cow<'a, str> {
    // Without an early exit, the compiler vectorizes this loop.
    if text.bytes().fold(true, |is_plain, byte| is_plain & matches!(byte, b' '..=b'~')) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            _ if !is_control(character) || kept.contains(&character) => escaped.push(character),
            '\n' => escaped.push_str("\\n"),
            '\r' => escaped.push_str("\\r"),
            '\t' => escaped.push_str("\\t"),
            _ => {
                // Writing to a string cannot fail.
                let _ = write!(escaped, "\\u{:04x}", u32::from(character));
            }
        }
    }
    Cow::Owned(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_control_characters_are_escaped() {
        let text = "\0\t\r\n\u{1b}[2J\u{7f}\u{9b}\u{2028}\u{202e}\u{2066}\u{200f}";
        let escaped = r"\u0000\t\r\n\u001b[2J\u007f\u009b\u2028\u202e\u2066\u200f";
        assert_eq!(escape(text), escaped);
        assert_eq!(escape_lines(text), escaped.replace(r"\n", "\n"));
        for unchanged in [escaped, r"C:\new", "Zoë שלום 東京 👩\u{200d}🔧"] {
            assert_eq!(escape(unchanged), unchanged);
        }
    }
}
