//! Azure API version comparison.

/// Returns `true` if `text` has the form `YYYY-MM-DD[-preview]` and its date is `first` or later.
pub(crate) fn is_version_since(text: &str, first: &str) -> bool {
    let date = text.strip_suffix("-preview").unwrap_or(text).as_bytes();
    let is_date = date.len() == 10
        && date.iter().enumerate().all(|(index, byte)| match index {
            4 | 7 => *byte == b'-',
            _ => byte.is_ascii_digit(),
        });
    is_date && date >= first.as_bytes()
}
